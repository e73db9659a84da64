//! Fenced writes: PostgreSQL rejects a write once a newer lock holder has written.
//!
//! Call [`admit`] first in the transaction that writes. It compares the lock's [`Fence`] with the newest fence recorded
//! in this database's `pilotman_fence` table.
//!
//! ```no_run
//! use pilotman_core::Fence;
//! use pilotman_postgres::{fence, tokio_postgres::Client};
//!
//! async fn pay(client: &mut Client, fence: &Fence) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
//!     let transaction = client.transaction().await?;
//!     fence::admit(&transaction, fence).await?;
//!     transaction.execute("UPDATE invoices SET paid = true WHERE id = 42", &[]).await?;
//!     transaction.commit().await?;
//!     Ok(())
//! }
//! ```
//!
//! **Call `admit` before you read what the write depends on.** `admit` waits for open transactions of earlier holders,
//! so anything read before the call may be stale.
//!
//! # Other database libraries
//!
//! For sqlx, use the crate [`pilotman-sqlx`](https://docs.rs/pilotman-sqlx), and for Diesel
//! [`pilotman-diesel`](https://docs.rs/pilotman-diesel). With other libraries, run [`ADMIT`] first in the transaction.
//!
//! # Rows that hold the token themselves
//!
//! A row that is always written under the same lock doesn't need `pilotman_fence`. Add two columns to the row's own
//! table instead:
//!
//! ```sql
//! ALTER TABLE invoices
//!     ADD COLUMN fence_epoch bigint NOT NULL DEFAULT 0,
//!     ADD COLUMN fence_token bigint NOT NULL DEFAULT 0;
//! ```
//!
//! Add [`SET_ROW`] and [`ROW_IS_NOT_NEWER`] to the `UPDATE`. If it changes no row, a newer holder has written, or the
//! row is missing:
//!
//! ```
//! use pilotman_postgres::fence::{ROW_IS_NOT_NEWER, SET_ROW};
//!
//! let sql = format!("UPDATE invoices SET paid = true, {SET_ROW} WHERE id = $3 AND {ROW_IS_NOT_NEWER}");
//! assert_eq!(
//!     sql,
//!     "UPDATE invoices SET paid = true, fence_epoch = $1, fence_token = $2 \
//!      WHERE id = $3 AND (fence_epoch, fence_token) <= ($1, $2)"
//! );
//! ```

use pilotman_core::{Error, Fence, Result};
use pilotman_session::unstable::postgres_fence as shared;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Transaction};

use crate::{failure, user_connection};

/// Creates the table `pilotman_fence`, unless it exists. It has one row for each combination of lock and token
/// [`source`](Fence::source) that a write has used.
pub const CREATE_TABLE: &str = shared::CREATE_TABLE;

/// Stores a fence, unless a newer one is stored. Run it first in the transaction.
///
/// Parameters: [`lock`](Fence::lock) and [`source`](Fence::source) as text, [`epoch`](Fence::epoch) and
/// [`token`](Fence::token) as `bigint`. The statement affects one row if the transaction is allowed to write, and none
/// if the transaction must be rolled back.
pub const ADMIT: &str = shared::ADMIT;

/// The part of an `UPDATE` that stores the fence in the row. Parameters: epoch and token, as `bigint`.
pub const SET_ROW: &str = "fence_epoch = $1, fence_token = $2";

/// The condition that goes with [`SET_ROW`]: no newer holder has written the row. It has the same parameters.
pub const ROW_IS_NOT_NEWER: &str = "(fence_epoch, fence_token) <= ($1, $2)";

/// Creates the table `pilotman_fence` with [`CREATE_TABLE`], in the first schema of the connection's `search_path`.
///
/// # Errors
///
/// `Misconfigured` if the role lacks permission to create tables. `Unavailable` if the connection has failed.
///
/// # Cancel safety
///
/// The server runs the statement even if the future is dropped.
///
/// # Cost
///
/// One round trip.
pub async fn create_table(client: &Client) -> Result<()> {
    match client.batch_execute(CREATE_TABLE).await {
        // Another client has just created it.
        Err(error) if failure::is_duplicate(&error) => Ok(()),
        Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => {
            Err(convert_error(error).with_advice("grant create on the schema to this role"))
        }
        result => result.map_err(convert_error),
    }
    .map_err(|error| error.with_backend("postgres"))
}

/// Lets this transaction write, unless a newer holder of the lock has written in this database before. Call it first in
/// the transaction, before the reads that the write depends on.
///
/// This function waits for open transactions that are fenced by the same lock. So a process that is paused in the
/// middle of its transaction blocks the others. To limit that delay, set `idle_in_transaction_session_timeout` for the
/// writers.
///
/// # Errors
///
/// [`Stale`](pilotman_core::ErrorKind::Stale) if a newer holder has written: roll back. `Misconfigured` if the table is
/// missing: see [`create_table`]. `Unavailable` if the connection has failed, or if the transaction is *repeatable
/// read* or *serializable* and must run again. `InvalidName` if the name of the lock is longer than 2 KiB.
///
/// # Cancel safety
///
/// Not cancel safe: dropping the future leaves the transaction in the middle of a statement. Roll it back.
///
/// # Cost
///
/// One round trip, and no durable write beyond that of the commit.
pub async fn admit(transaction: &Transaction<'_>, fence: &Fence) -> Result<()> {
    admit_in(transaction.client(), fence).await.map_err(|error| error.with_lock(fence.lock()))
}

async fn admit_in(client: &Client, fence: &Fence) -> Result<()> {
    let lock = fence.lock();
    let source = fence.source();
    let (epoch, token) = shared::parameters(fence)?;
    let values: [(&(dyn tokio_postgres::types::ToSql + Sync), Type); 4] =
        [(&lock, Type::TEXT), (&source, Type::TEXT), (&epoch, Type::INT8), (&token, Type::INT8)];
    if client.execute_typed(ADMIT, &values).await.map_err(convert_error)? > 0 {
        return Ok(());
    }
    let stored = client.query_typed(shared::NEWEST, &values[..2]).await.map_err(convert_error)?;
    shared::ensure_current(fence, stored.first().and_then(|row| row.try_get(0).ok().zip(row.try_get(1).ok())))
}

fn convert_error(error: tokio_postgres::Error) -> Error {
    let known = error.code().and_then(|code| shared::error_for(code.code()));
    known.unwrap_or_else(|| user_connection::convert_error(error))
}
