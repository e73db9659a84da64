//! Fenced writes.

use pilotman_core::{Error, Fence, Result};
use pilotman_session::fence::postgres as shared;
use sqlx::{Executor, PgConnection, PgPool, Postgres, Transaction};

use crate::failure;

/// Creates the table `pilotman_fence` in the first schema of the pool's `search_path`, unless it exists. Several
/// processes can call this at once.
///
/// # Errors
///
/// `Misconfigured` if the role lacks permission to create tables. `Unavailable` if the connection has failed.
pub async fn create_table(pool: &PgPool) -> Result<()> {
    let Err(error) = pool.execute(shared::CREATE_TABLE).await else { return Ok(()) };
    match failure::sqlstate(&error).as_deref() {
        // Another client has just created it.
        Some("23505" | "42P07" | "42710") => Ok(()),
        _ => Err(failure::convert(error).with_backend("postgres")),
    }
}

/// Lets this transaction write, unless a newer holder of the lock has written in this database. Call it first in the
/// transaction, before the reads that the write depends on. The fence can come from any backend.
///
/// The call waits for open transactions that are fenced by the same lock, up to your `lock_timeout`.
///
/// # Errors
///
/// Roll back after any error. [`Stale`](pilotman_core::ErrorKind::Stale) if a newer holder has written.
/// `Misconfigured` if the table is missing: see [`create_table`]. `Unavailable` if the connection has failed, or if the
/// transaction is *repeatable read* or *serializable* and must run again. `InvalidName` if the lock's name is longer
/// than 2 KiB.
///
/// # Cancel safety
///
/// Not cancel safe: the statement continues, and its result is unknown. Drop the transaction too.
///
/// # Cost
///
/// One round trip, and one more for the first call on a connection. No durable write beyond that of the commit.
pub async fn admit(transaction: &mut Transaction<'_, Postgres>, fence: &Fence) -> Result<()> {
    admit_on(transaction, fence).await.map_err(|error| error.with_lock(fence.lock()))
}

async fn admit_on(connection: &mut PgConnection, fence: &Fence) -> Result<()> {
    let (epoch, token) = shared::parameters(fence)?;
    let admit = sqlx::query(shared::ADMIT).bind(fence.lock()).bind(fence.source()).bind(epoch).bind(token);
    if admit.execute(&mut *connection).await.map_err(convert_error)?.rows_affected() > 0 {
        return Ok(());
    }
    let newest = sqlx::query_as(shared::NEWEST).bind(fence.lock()).bind(fence.source());
    shared::ensure_current(fence, newest.fetch_optional(connection).await.map_err(convert_error)?)
}

fn convert_error(error: sqlx::Error) -> Error {
    match failure::sqlstate(&error).as_deref().and_then(shared::error_for) {
        Some(known) => failure::with_own_advice(known, "postgres"),
        None => failure::convert(error),
    }
}
