//! Fenced writes: SQL Server rejects a write once a newer lock holder has written.
//!
//! Call [`admit`] first in the transaction that writes. It compares the lock's [`Fence`], which contains its fencing
//! token, with the newest fence recorded in this database's `pilotman_fence` table.
//!
//! ```no_run
//! use futures_util::{AsyncRead, AsyncWrite};
//! use pilotman_core::Fence;
//! use pilotman_mssql::{fence, tiberius::Client};
//!
//! async fn pay<S>(client: &mut Client<S>, fence: &Fence) -> Result<(), Box<dyn std::error::Error + Send + Sync>>
//! where
//!     S: AsyncRead + AsyncWrite + Unpin + Send,
//! {
//!     client.begin_transaction().await?;
//!     fence::admit(client, fence).await?; // if it fails, roll back
//!     client.execute("UPDATE invoices SET paid = 1 WHERE id = 42", &[]).await?;
//!     client.commit_transaction().await?;
//!     Ok(())
//! }
//! ```
//!
//! **Call `admit` before you read the data that the write depends on.** `admit` waits for open transactions of earlier
//! holders, so anything read before the call may be stale.
//!
//! **All writers must use the same table.** SQL Server looks for `pilotman_fence` in the user's default schema first,
//! and then in `dbo`. If the writers have different default schemas, create the table in `dbo` only. Otherwise each
//! schema gets its own table, and a stale writer is admitted.
//!
//! **Unverified against a real server.** To test fenced writes on your server, run
//! `PILOTMAN_TEST_MSSQL_URL=mssql://user:password@host/database cargo test -p pilotman --all-features --test fencing mssql`.
//!
//! # Rows that contain the token
//!
//! A row that is only written under one lock doesn't need `pilotman_fence`. Add two columns to the row's own table:
//!
//! ```sql
//! ALTER TABLE invoices ADD
//!     fence_epoch bigint NOT NULL DEFAULT 0,
//!     fence_token bigint NOT NULL DEFAULT 0;
//! ```
//!
//! [`SET_ROW`] and [`ROW_IS_NOT_NEWER`] then go into the `UPDATE`. If it changes no row, either a newer holder has
//! written or the row is missing:
//!
//! ```
//! use pilotman_mssql::fence::{ROW_IS_NOT_NEWER, SET_ROW};
//!
//! let sql = format!("UPDATE invoices SET paid = 1, {SET_ROW} WHERE id = @P3 AND {ROW_IS_NOT_NEWER}");
//! assert_eq!(
//!     sql,
//!     "UPDATE invoices SET paid = 1, fence_epoch = @P1, fence_token = @P2 \
//!      WHERE id = @P3 AND (fence_epoch < @P1 OR fence_epoch = @P1 AND fence_token <= @P2)"
//! );
//! ```

use futures_util::{AsyncRead, AsyncWrite};
use pilotman_core::backend::{BackendError, Effect};
use pilotman_core::{Error, ErrorKind, Fence, Result};
use pilotman_session::fence::{check_length, missing_table, signed_token};
use tiberius::Client;

use crate::driver::Value;
use crate::failure::{self, Failure};
use crate::wire;

/// The longest lock name that fits the table's index, in UTF-16 units.
const MAX_LOCK_NAME_UNITS: usize = 350;
const NO_TRANSACTION_ERROR: u32 = 50_042;
/// The server aborted a `SNAPSHOT` transaction, because another transaction has changed the row.
const SNAPSHOT_CONFLICT: u32 = 3960;

/// Creates the table `pilotman_fence`, unless it exists. The table has one row for each pair of lock name and
/// [`source`](Fence::source) that a fenced write has used.
pub const CREATE_TABLE: &str = "\
IF OBJECT_ID(N'pilotman_fence', N'U') IS NULL
CREATE TABLE pilotman_fence (
    lock_name nvarchar(350) COLLATE Latin1_General_100_BIN2 NOT NULL,
    source nvarchar(64) COLLATE Latin1_General_100_BIN2 NOT NULL,
    epoch bigint NOT NULL,
    token bigint NOT NULL,
    PRIMARY KEY (lock_name, source)
)";

/// Stores a fence, unless a newer one is stored, and blocks other writers until the transaction ends. Run it first in
/// the transaction.
///
/// Parameters: [`lock`](Fence::lock) and [`source`](Fence::source) as `nvarchar`, [`epoch`](Fence::epoch) and
/// [`token`](Fence::token) as `bigint`. It returns a row with the epoch and token of the newest fence. If they differ
/// from those of the transaction's own fence, a newer holder has written, and you must roll back.
/// [`Fence::ensure_current`] compares them.
// The table hints also lock the key of a missing row, so that two concurrent writers can't both insert it. The last
// read needs them too: in a `SNAPSHOT` transaction, it would otherwise miss a fence committed during the wait.
pub const ADMIT: &str = "\
IF @@TRANCOUNT = 0 THROW 50042, N'pilotman: there is no transaction', 1;
UPDATE pilotman_fence WITH (UPDLOCK, SERIALIZABLE) SET epoch = @P3, token = @P4
WHERE lock_name = @P1 AND source = @P2 AND (epoch < @P3 OR epoch = @P3 AND token <= @P4);
IF @@ROWCOUNT = 0
    INSERT INTO pilotman_fence (lock_name, source, epoch, token)
    SELECT @P1, @P2, @P3, @P4
    WHERE NOT EXISTS (
        SELECT 1 FROM pilotman_fence WITH (UPDLOCK, SERIALIZABLE) WHERE lock_name = @P1 AND source = @P2
    );
SELECT epoch, token FROM pilotman_fence WITH (UPDLOCK, SERIALIZABLE) WHERE lock_name = @P1 AND source = @P2;";

/// The part of an `UPDATE` that stores the fence in the row. Parameters: epoch and token, as `bigint`.
pub const SET_ROW: &str = "fence_epoch = @P1, fence_token = @P2";

/// The condition to use with [`SET_ROW`]: no newer holder has written the row. It takes the same parameters.
pub const ROW_IS_NOT_NEWER: &str = "(fence_epoch < @P1 OR fence_epoch = @P1 AND fence_token <= @P2)";

/// Creates the table `pilotman_fence` with [`CREATE_TABLE`], in the default schema of the user.
///
/// # Errors
///
/// `Misconfigured` if the login lacks permission to create tables. `Unavailable` if the connection failed.
///
/// # Cancel safety
///
/// Not cancel safe: dropping the future leaves the connection in the middle of a statement. Close it.
///
/// # Cost
///
/// One round trip.
pub async fn create_table<S>(client: &mut Client<S>) -> Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin + Send,
{
    match wire::rows(client, CREATE_TABLE, &[]).await.map_err(Failure::from) {
        // Another client has just created it.
        Err(failure) if failure.is_duplicate_object() => Ok(()),
        result => result.map(drop).map_err(|failure| convert_error(failure).with_backend("mssql")),
    }
}

/// Checks that no newer holder of the lock has written in this database, and records the fence. Call it first in the
/// transaction, before the reads that the write depends on.
///
/// The call waits for open transactions that are fenced by the same lock, for as long as `SET LOCK_TIMEOUT` allows.
///
/// # Errors
///
/// [`Stale`](ErrorKind::Stale) if a newer holder has written: roll back. `Misconfigured` if the
/// connection has no transaction, or the table is missing: see [`create_table`]. `Deadlock` if the server rolled the
/// transaction back, after a deadlock or a `SNAPSHOT` update conflict: run it again. `Unavailable` if the connection
/// failed. `InvalidName` if the name of the lock is longer than 350 UTF-16 units, or ends with a space, which SQL
/// Server ignores.
///
/// # Cancel safety
///
/// Not cancel safe: dropping the future leaves the connection in the middle of a statement. Close it, which rolls the
/// transaction back.
///
/// # Cost
///
/// One round trip, and no durable write beyond that of the commit.
pub async fn admit<S>(client: &mut Client<S>, fence: &Fence) -> Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin + Send,
{
    check_and_store(client, fence).await.map_err(|error| error.with_lock(fence.lock()))
}

async fn check_and_store<S>(client: &mut Client<S>, fence: &Fence) -> Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin + Send,
{
    check_length(fence.lock().encode_utf16().count(), MAX_LOCK_NAME_UNITS, "characters")?;
    if fence.lock().ends_with(' ') {
        return Err(Error::invalid_name("the name ends with a space, which SQL Server ignores"));
    }
    let token = signed_token(fence)?;
    let values =
        [fence.lock().into(), fence.source().into(), Value::BigInt(fence.epoch().into()), Value::BigInt(token)];
    let rows = wire::rows(client, ADMIT, &values).await.map_err(|error| convert_error(error.into()))?;
    let number = |column: usize| rows.last().and_then(|row| row.get(column)).and_then(Value::number);
    let newest =
        number(0).and_then(|epoch| epoch.try_into().ok()).zip(number(1).and_then(|token| token.try_into().ok()));
    let (epoch, token) = newest
        .ok_or_else(|| Error::unavailable("the server didn't return the newest fence").with_effect(Effect::Unknown))?;
    fence.ensure_current(epoch, token)
}

fn convert_error(failure: Failure) -> Error {
    match failure.number() {
        Some(NO_TRANSACTION_ERROR) => Error::misconfigured("this connection has no transaction")
            .with_advice("begin one, admit the fence first, write, and commit"),
        Some(SNAPSHOT_CONFLICT) => {
            Error::new(ErrorKind::Deadlock, "another transaction has written the fence since this one began")
                .with_advice("run the transaction again")
                .with_effect(Effect::None)
        }
        _ if failure.is_missing_object() => missing_table("mssql"),
        _ => failure::statement_error(failure),
    }
}
