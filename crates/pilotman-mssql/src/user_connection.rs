//! Locking on caller-supplied connections and transactions. These locks have no guard: they end with the connection or
//! transaction.

use futures_util::{AsyncRead, AsyncWrite};
use pilotman_core::{Error, ErrorKind, Result};
use pilotman_session::Wait;
use tiberius::Client;

use crate::driver::{Row, Value};
use crate::failure::{self, Failure};
use crate::statements::{GET, TRANSACTION_STATE, release_all};
use crate::wire;

/// Returns the value for `@LockTimeout`.
fn timeout_millis(wait: Wait) -> Result<i32> {
    match wait {
        Wait::No => Ok(0),
        Wait::Forever => Ok(-1),
        Wait::For(limit) => i32::try_from(limit.as_millis()).map_err(|_| {
            Error::misconfigured(format!("{limit:?} is longer than SQL Server can wait"))
                .with_advice("use Wait::Forever")
        }),
    }
}

/// The scope whose end releases a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Owner {
    Transaction,
    Session,
}

impl Owner {
    fn name(self) -> &'static str {
        match self {
            Self::Transaction => "Transaction",
            Self::Session => "Session",
        }
    }
}

/// Acquires an exclusive lock that lasts until the connection's transaction commits or rolls back. Returns whether the
/// lock was acquired.
///
/// `resource` is SQL Server's name for the lock. [`resource_name`](crate::resource_name) derives it from a lock name.
/// The lock excludes a [`Mutex`](pilotman_core::Mutex) with the same resource name. The
/// [`command_timeout`](tiberius::Config::command_timeout) of the connection must be longer than the wait, or unset.
///
/// # Errors
///
/// `Misconfigured` if the connection has no transaction, or one that can only be rolled back. `Deadlock` if the server
/// detected a deadlock, or if this connection already has the lock and would wait for itself. `Unavailable` if the
/// connection failed.
///
/// # Cancel safety
///
/// Not cancel safe: dropping the future leaves the connection in the middle of a statement. Close the connection,
/// which rolls the transaction back.
///
/// # Cost
///
/// Two round trips, and the wait. No durable write.
pub async fn lock_in<S>(client: &mut Client<S>, resource: &str, wait: Wait) -> Result<bool>
where
    S: AsyncRead + AsyncWrite + Unpin + Send,
{
    acquire(client, resource, wait, Owner::Transaction).await.map_err(|error| with_context(error, resource))
}

/// Acquires an exclusive lock that lasts until [`unlock_on`] or the end of the connection. Returns whether the lock was
/// acquired. Unlike [`lock_in`], it needs no transaction, and ending a transaction doesn't release the lock.
///
/// # Errors
///
/// Returns the errors of [`lock_in`], except those about transactions.
///
/// # Cancel safety
///
/// Not cancel safe: dropping the future leaves the connection in the middle of a statement, which may still acquire the
/// lock. Close the connection.
///
/// # Cost
///
/// Two round trips, and the wait. No durable write.
pub async fn lock_on<S>(client: &mut Client<S>, resource: &str, wait: Wait) -> Result<bool>
where
    S: AsyncRead + AsyncWrite + Unpin + Send,
{
    acquire(client, resource, wait, Owner::Session).await.map_err(|error| with_context(error, resource))
}

/// Releases a lock acquired with [`lock_on`]. Returns whether it was held.
///
/// # Errors
///
/// `Unavailable` if the connection failed. The lock ends with the connection.
///
/// # Cancel safety
///
/// Not cancel safe: dropping the future leaves the connection in the middle of a statement. Close the connection.
///
/// # Cost
///
/// One round trip, no durable write.
pub async fn unlock_on<S>(client: &mut Client<S>, resource: &str) -> Result<bool>
where
    S: AsyncRead + AsyncWrite + Unpin + Send,
{
    // Use `release_all`, which first checks that the lock is held. Releasing a lock that isn't held is an error, which
    // can roll back the user's transaction (`XACT_ABORT`).
    let rows = wire::rows(client, &release_all(1), &[resource.into()]).await.map_err(Failure::from);
    let rows = rows.map_err(|failure| with_context(failure::statement_error(failure), resource))?;
    match rows.first().and_then(|row| row.first()).and_then(Value::text) {
        Some("1") => Ok(true),
        Some("0") => Ok(false),
        _ => Err(with_context(Error::unavailable("the server didn't report whether the lock was released"), resource)),
    }
}

fn with_context(error: Error, resource: &str) -> Error {
    error.with_lock(resource).with_backend("mssql")
}

async fn acquire<S>(client: &mut Client<S>, resource: &str, wait: Wait, owner: Owner) -> Result<bool>
where
    S: AsyncRead + AsyncWrite + Unpin + Send,
{
    let millis = timeout_millis(wait)?;
    let units = resource.encode_utf16().count();
    if !(1..=255).contains(&units) {
        return Err(Error::invalid_name(format!(
            "a SQL Server resource name must have 1 to 255 characters (UTF-16), not {units}"
        ))
        .with_advice("map the name with resource_name"));
    }
    let rows = wire::rows(client, TRANSACTION_STATE, &[resource.into()]).await.map_err(Failure::from);
    let rows = rows.map_err(failure::statement_error)?;
    let row: &[Value] = rows.first().map_or(&[], Row::as_slice);
    if owner == Owner::Transaction {
        let misconfigured =
            |what: &str, advice: &'static str| Err(Error::misconfigured(what.to_owned()).with_advice(advice));
        match row.first().and_then(Value::number) {
            Some(1) => {}
            Some(-1) => {
                return misconfigured("the transaction can't be committed, so it can't acquire locks", "roll it back");
            }
            _ => {
                return misconfigured(
                    "this connection has no transaction: none was begun, or it has ended",
                    "begin one, or use lock_on to hold the lock as long as the connection lasts",
                );
            }
        }
    }
    // The server's locks are re-entrant and pilotman's are not, so refuse a lock that this connection holds.
    // Columns 1 and 2 contain the modes in which the session and the transaction hold it.
    let is_held =
        [1, 2].iter().any(|column| row.get(*column).and_then(Value::text).is_some_and(|mode| mode != "NoLock"));
    if is_held {
        return match millis {
            0 => Ok(false),
            _ => Err(Error::new(ErrorKind::Deadlock, "this connection already has the lock and would wait for itself")
                .retryable(false)),
        };
    }
    let arguments = [
        ("@Resource", resource.into()),
        ("@LockMode", "Exclusive".into()),
        ("@LockOwner", owner.name().into()),
        ("@LockTimeout", Value::Int(millis)),
    ];
    match wire::call(client, GET, &arguments).await.map_err(Failure::from).map_err(failure::statement_error)? {
        -1 => Ok(false),
        code if code >= 0 => Ok(true),
        code => Err(failure::status_error(code)),
    }
}
