//! Fenced writes: MySQL and MariaDB reject a write once a newer lock holder has written.
//!
//! Call [`admit`] first in the transaction that writes. It compares the lock's [`Fence`] with the newest fence recorded
//! in this database's `pilotman_fence` table.
//!
//! ```no_run
//! use pilotman_core::Fence;
//! use pilotman_mysql::fence;
//! use pilotman_mysql::mysql_async::{Conn, TxOpts, prelude::Queryable};
//!
//! async fn pay(connection: &mut Conn, fence: &Fence) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
//!     let mut transaction = connection.start_transaction(TxOpts::default()).await?;
//!     fence::admit(&mut transaction, fence).await?;
//!     transaction.query_drop("UPDATE invoices SET paid = true WHERE id = 42").await?;
//!     transaction.commit().await?;
//!     Ok(())
//! }
//! ```
//!
//! **Call `admit` before you read what the write depends on.** `admit` waits for open transactions of earlier holders,
//! so anything read before the call may be stale. By default (*repeatable read*), the first read also fixes the
//! snapshot that all later reads see.
//!
//! The database user needs `SELECT`, `INSERT` and `UPDATE` on `pilotman_fence`. [`create_table`] also needs `CREATE`.
//!
//! # Other database libraries
//!
//! For sqlx, use the crate [`pilotman-sqlx`](https://docs.rs/pilotman-sqlx), and for Diesel
//! [`pilotman-diesel`](https://docs.rs/pilotman-diesel). With other libraries, run [`ADMIT`] first in the transaction,
//! then [`NEWEST`]. Ignore the number of affected rows: MySQL doesn't count rows that stay the same.
//!
//! # Rows that contain the token
//!
//! A row that is always written under the same lock doesn't need `pilotman_fence`. Add two columns to its own table:
//!
//! ```sql
//! ALTER TABLE invoices
//!     ADD COLUMN fence_epoch INT UNSIGNED NOT NULL DEFAULT 0,
//!     ADD COLUMN fence_token BIGINT UNSIGNED NOT NULL DEFAULT 0;
//! ```
//!
//! Add [`SET_ROW`] and [`ROW_IS_NOT_NEWER`] to the `UPDATE`. If no row matches, a newer holder has written, or the row
//! is missing. The connection must count matching rows, not changed ones: `OptsBuilder::client_found_rows(true)`. sqlx
//! does so.
//!
//! ```
//! use pilotman_mysql::fence::{ROW_IS_NOT_NEWER, SET_ROW};
//!
//! let sql = format!("UPDATE invoices SET paid = true, {SET_ROW} WHERE id = ? AND {ROW_IS_NOT_NEWER}");
//! assert_eq!(
//!     sql,
//!     "UPDATE invoices SET paid = true, fence_epoch = ?, fence_token = ? \
//!      WHERE id = ? AND (fence_epoch, fence_token) <= (?, ?)"
//! );
//! ```

use mysql_async::Transaction;
use mysql_async::prelude::Queryable;
use pilotman_core::{Error, Fence, Result};
use pilotman_session::unstable::mysql_fence as shared;

use crate::failure;

/// Creates the table `pilotman_fence`, unless it exists. It has a row for each combination of lock and
/// [`source`](Fence::source) that a write has used.
pub const CREATE_TABLE: &str = shared::CREATE_TABLE;

/// Stores a fence, unless a newer one is stored, and blocks other writers until the transaction ends. Run it first in
/// the transaction, before [`NEWEST`].
///
/// Parameters: [`lock`](Fence::lock) and [`source`](Fence::source) as text, [`epoch`](Fence::epoch) and
/// [`token`](Fence::token) as unsigned numbers.
pub const ADMIT: &str = shared::ADMIT;

/// Returns the epoch and token of the newest fence. Parameters: [`lock`](Fence::lock) and [`source`](Fence::source) as
/// text.
///
/// If the result differs from the transaction's own fence, a newer holder has written, and you must roll back.
/// [`Fence::ensure_current`] compares the two.
pub const NEWEST: &str = shared::NEWEST;

/// The part of an `UPDATE` that stores the fence in the row. Parameters: epoch and token, as unsigned numbers.
pub const SET_ROW: &str = "fence_epoch = ?, fence_token = ?";

/// The condition to use with [`SET_ROW`]: no newer holder has written the row. It takes the same parameters again.
pub const ROW_IS_NOT_NEWER: &str = "(fence_epoch, fence_token) <= (?, ?)";

/// Creates the table `pilotman_fence` with [`CREATE_TABLE`], in the connection's database.
///
/// # Errors
///
/// `Misconfigured` if the user lacks permission to create tables, or the connection has no database. `Unavailable` if
/// the connection failed.
///
/// # Cancel safety
///
/// The server runs the statement even if the future is dropped.
///
/// # Cost
///
/// One round trip.
pub async fn create_table(connection: &mut mysql_async::Conn) -> Result<()> {
    connection.query_drop(CREATE_TABLE).await.map_err(|error| convert_error(error).with_backend("mysql"))
}

/// Lets this transaction write, unless a newer holder of the lock has written in this database. Call it first in the
/// transaction, before the reads that the write depends on.
///
/// The call waits for open transactions that are fenced by the same lock, up to `innodb_lock_wait_timeout`. A process
/// that is stopped in its transaction blocks others until the server ends its connection.
///
/// # Errors
///
/// [`Stale`](pilotman_core::ErrorKind::Stale) if a newer holder has written: roll back. `Misconfigured` if the table is
/// missing: see [`create_table`]. `Deadlock` if the server rolled the transaction back, after a deadlock or a
/// conflict under MariaDB's `innodb_snapshot_isolation`: run the transaction again. `Unavailable` if another
/// transaction took too long, or the connection failed. `InvalidName` if the lock's name is longer than 512 bytes.
///
/// # Cancel safety
///
/// Not cancel safe: dropping the future leaves the transaction in the middle of a statement. Roll it back.
///
/// # Cost
///
/// Two round trips, and two more for the first call on a connection. No durable write beyond that of the commit.
pub async fn admit(transaction: &mut Transaction<'_>, fence: &Fence) -> Result<()> {
    admit_in(transaction, fence).await.map_err(|error| error.with_lock(fence.lock()))
}

async fn admit_in(transaction: &mut Transaction<'_>, fence: &Fence) -> Result<()> {
    shared::check(fence)?;
    let key = (fence.lock(), fence.source());
    transaction.exec_drop(ADMIT, (key.0, key.1, fence.epoch(), fence.token())).await.map_err(convert_error)?;
    shared::ensure_current(fence, transaction.exec_first(NEWEST, key).await.map_err(convert_error)?)
}

fn convert_error(error: mysql_async::Error) -> Error {
    match failure::code(&error).and_then(shared::error_for) {
        Some(known) => known.with_source(error),
        None => failure::statement_error(error),
    }
}
