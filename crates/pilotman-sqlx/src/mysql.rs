//! Locks on your pool, and fenced writes in your transactions, on MySQL and MariaDB.

mod table;

use pilotman_core::{Error, Fence, Result};
use pilotman_session::fence::mysql as shared;
use sqlx::mysql::MySqlDatabaseError;
use sqlx::{Executor, MySql, MySqlConnection, MySqlPool, Transaction};

use crate::failure;

pub use table::{CREATE_LOCK_TABLE, table_backend, table_backend_named};

/// Creates the table `pilotman_fence` in the pool's database, unless it exists.
///
/// # Errors
///
/// `Misconfigured` if the user lacks permission to create tables, or the pool has no database. `Unavailable` if the
/// connection has failed.
pub async fn create_table(pool: &MySqlPool) -> Result<()> {
    pool.execute(shared::CREATE_TABLE).await.map(drop).map_err(|error| failure::convert(error).with_backend("mysql"))
}

/// Lets this transaction write, unless a newer holder of the lock has written in this database. Call it first in the
/// transaction, before the reads that the write depends on. The fence can come from any backend.
///
/// The call waits for open transactions that are fenced by the same lock, up to `innodb_lock_wait_timeout`.
///
/// # Errors
///
/// Roll back after any error. [`Stale`](pilotman_core::ErrorKind::Stale) if a newer holder has written.
/// `Misconfigured` if the table is missing: see [`create_table`]. `Deadlock` if the transaction must run again.
/// `Unavailable` if another transaction took too long, or the connection has failed. `InvalidName` if the lock's name
/// is longer than 512 bytes.
///
/// # Cancel safety
///
/// Not cancel safe: the statement continues, and its result is unknown. Drop the transaction too.
///
/// # Cost
///
/// Two round trips, and two more for the first call on a connection. No durable write beyond that of the commit.
pub async fn admit(transaction: &mut Transaction<'_, MySql>, fence: &Fence) -> Result<()> {
    admit_on(transaction, fence).await.map_err(|error| error.with_lock(fence.lock()))
}

async fn admit_on(connection: &mut MySqlConnection, fence: &Fence) -> Result<()> {
    shared::check(fence)?;
    let admit = sqlx::query(shared::ADMIT).bind(fence.lock()).bind(fence.source());
    admit.bind(fence.epoch()).bind(fence.token()).execute(&mut *connection).await.map_err(convert_error)?;
    let newest = sqlx::query_as(shared::NEWEST).bind(fence.lock()).bind(fence.source());
    shared::ensure_current(fence, newest.fetch_optional(connection).await.map_err(convert_error)?)
}

fn convert_error(error: sqlx::Error) -> Error {
    let refusal = error.as_database_error().and_then(|error| error.try_downcast_ref::<MySqlDatabaseError>());
    match refusal.and_then(|refusal| shared::error_for(refusal.number())) {
        Some(known) => failure::with_own_advice(known, "mysql"),
        None => failure::convert(error),
    }
}
