//! Locking on caller-supplied connections and transactions. These locks have no guard: the caller releases them.

use pilotman_core::backend::{BackendError, Cause};
use pilotman_core::{Error, ErrorKind, Result};
use pilotman_session::Wait;
use pilotman_session::unstable::server_state::{Sight, is_read_only};
use pilotman_session::unstable::{connection_refusal, read_only_error, repeatable_read_error};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Transaction};

use crate::failure;
use crate::key::PostgresKey;
use crate::options::Scope;
use crate::request::Mode;
use crate::statements;

const SAVEPOINT: &str = "pilotman_lock";

/// Returns the value for `lock_timeout`, or `None` for an attempt that doesn't wait.
fn timeout_millis(wait: Wait) -> Result<Option<u32>> {
    match wait {
        Wait::No => Ok(None),
        Wait::Forever => Ok(Some(0)),
        Wait::For(limit) => match u32::try_from(limit.as_millis()) {
            Ok(0) => Ok(None),
            Ok(millis) if i32::try_from(millis).is_ok() => Ok(Some(millis)),
            _ => Err(Error::misconfigured(format!("{limit:?} is longer than PostgreSQL can wait"))
                .with_advice("use Wait::Forever")
                .with_backend("postgres")),
        },
    }
}

/// Acquires an exclusive lock that ends with this transaction. Returns `false` if others hold it. The lock conflicts
/// with a [`Mutex`](pilotman_core::Mutex) of the same key; [`PostgresKey::of_name`] returns the key of a name.
///
/// A wait changes the transaction's timeout settings, and restores them afterwards.
///
/// Use *read committed*. At a higher level, the transaction sees the data from before it got the lock. So *repeatable
/// read* is refused, and *serializable* is safe only if the other holders use it too.
///
/// # Errors
///
/// `Deadlock` if the server detected one, or if this connection already holds the lock and would wait for itself.
/// `Unavailable` if the connection failed, the transaction is aborted, or the server is a standby or read-only.
/// `Misconfigured` under *repeatable read*, or on CockroachDB. The transaction survives any error that ends the wait,
/// but is aborted by a statement that fails before the wait. If the server has become read-only during the wait, the
/// lock is not kept.
///
/// # Cancel safety
///
/// Not cancel safe: dropping the future leaves the transaction in the middle of a statement. Roll it back.
///
/// # Cost
///
/// Two round trips with [`Wait::No`], six with a wait. No durable write.
pub async fn lock_in(transaction: &Transaction<'_>, key: PostgresKey, wait: Wait) -> Result<bool> {
    let with_context = |error: Error| error.with_lock(&key.to_string()).with_backend("postgres");
    let client = transaction.client();
    let limit = timeout_millis(wait)?;
    if check_connection(client, key, Scope::Transaction).await.map_err(with_context)? {
        return refuse_reentry(limit).map_err(with_context);
    }
    match limit {
        None => attempt(client, key, Scope::Transaction).await,
        Some(millis) => wait_in_new_savepoint(client, key, Scope::Transaction, millis).await,
    }
    .map_err(with_context)
}

/// Acquires an exclusive lock that lasts until [`unlock_on`] or the end of this connection. Returns `false` if others
/// hold it. The lock conflicts with a [`Mutex`](pilotman_core::Mutex) of the same key. A wait changes the connection's
/// timeout settings, and restores them afterwards.
///
/// # Errors
///
/// `Deadlock` if the server detected one, or if this connection already holds the lock and would wait for itself.
/// `Unavailable` if the connection failed, its transaction is aborted, or the server is a standby or read-only.
/// `Misconfigured` on CockroachDB.
///
/// # Cancel safety
///
/// Not cancel safe: the statement continues, and may acquire the lock. Close the connection.
///
/// # Cost
///
/// Two round trips with [`Wait::No`], up to seven with a wait. No durable write.
pub async fn lock_on(client: &Client, key: PostgresKey, wait: Wait) -> Result<bool> {
    let with_context = |error: Error| error.with_lock(&key.to_string()).with_backend("postgres");
    let limit = timeout_millis(wait)?;
    if check_connection(client, key, Scope::Session).await.map_err(with_context)? {
        return refuse_reentry(limit).map_err(with_context);
    }
    let locked = match limit {
        None => attempt(client, key, Scope::Session).await,
        // A savepoint is possible, and needed, only in a transaction.
        Some(millis) => match client.batch_execute(&format!("savepoint {SAVEPOINT}")).await {
            Ok(()) => wait_in_open_savepoint(client, key, Scope::Session, millis).await,
            Err(error) if error.code() == Some(&SqlState::NO_ACTIVE_SQL_TRANSACTION) => {
                wait_outside_transaction(client, key, millis).await
            }
            Err(error) => Err(convert_error(error)),
        },
    };
    locked.map_err(with_context)
}

/// Releases a lock acquired with [`lock_on`]. Returns whether it was held.
///
/// # Errors
///
/// `Unavailable` if the connection has failed: then the lock ends with it.
///
/// # Cancel safety
///
/// The server runs the statement even if the future is dropped.
///
/// # Cost
///
/// One round trip, no durable write.
pub async fn unlock_on(client: &Client, key: PostgresKey) -> Result<bool> {
    let sql = format!("select {}", statements::unlock(key, Mode::Exclusive));
    query_bool(client, &sql).await.map_err(|error| error.with_lock(&key.to_string()).with_backend("postgres"))
}

pub(crate) fn convert_error(error: tokio_postgres::Error) -> Error {
    if error.code() == Some(&SqlState::IN_FAILED_SQL_TRANSACTION) {
        return Error::rejected("the transaction is aborted, so it can't acquire locks")
            .with_advice("roll it back and begin a new one")
            .retryable(false);
    }
    if let Some(db) = error.as_db_error() {
        // The caller may have begun a read-only transaction, which no retry changes.
        if *db.code() == SqlState::READ_ONLY_SQL_TRANSACTION {
            let what = format!("the server is read-only: {} ({})", db.message(), db.code().code());
            return Error::misconfigured(what).with_advice("connect to the primary").with_cause(Cause::ReadOnly);
        }
        return failure::statement_error(error);
    }
    if error.is_closed() {
        Error::unsent("the connection is closed").with_source(error).retryable(false)
    } else {
        failure::connection_error(error)
    }
}

async fn query_bool(client: &Client, sql: &str) -> Result<bool> {
    let messages = client.simple_query(&statements::on_primary(sql)).await.map_err(convert_error)?;
    Ok(statements::first_row(&messages).and_then(|row| row.get(0)) == Some("t"))
}

/// Returns the condition that this connection holds the lock.
fn is_held(key: PostgresKey) -> String {
    format!("exists(select from pg_catalog.pg_locks where granted and {})", key.own_lock_condition(1))
}

/// Fails if a lock on this connection would protect nothing. Returns whether the connection holds the lock, because the
/// server would simply grant it again.
async fn check_connection(client: &Client, key: PostgresKey, scope: Scope) -> Result<bool> {
    let sql = format!("select {}, {}", connection_refusal(scope == Scope::Transaction), is_held(key));
    let messages = client.simple_query(&statements::on_primary(&sql)).await.map_err(convert_error)?;
    let column = |index: usize| statements::first_row(&messages).and_then(|row| row.get(index)).unwrap_or_default();
    match column(0) {
        "read-only" => Err(read_only_error()),
        "repeatable read" => Err(repeatable_read_error("lock_on")),
        kind => failure::check_server_kind(kind, "the server").map(|()| column(1) == "t"),
    }
}

/// Fails if the server has become read-only during a wait.
async fn confirm_wait(client: &Client) -> Result<()> {
    if query_bool(client, &format!("select {}", is_read_only(Sight::Connection))).await? {
        return Err(read_only_error());
    }
    Ok(())
}

/// Returns the result for a connection that already holds the lock. `limit` is `None` for an attempt that doesn't wait.
fn refuse_reentry(limit: Option<u32>) -> Result<bool> {
    match limit {
        None => Ok(false),
        Some(_) => {
            Err(Error::new(ErrorKind::Deadlock, "this connection has the lock already, and would wait for itself")
                .retryable(false))
        }
    }
}

async fn attempt(client: &Client, key: PostgresKey, scope: Scope) -> Result<bool> {
    query_bool(client, &format!("select {}", statements::attempt(key, scope, Mode::Exclusive))).await
}

async fn wait_in_new_savepoint(client: &Client, key: PostgresKey, scope: Scope, millis: u32) -> Result<bool> {
    client.batch_execute(&format!("savepoint {SAVEPOINT}")).await.map_err(convert_error)?;
    wait_in_open_savepoint(client, key, scope, millis).await
}

/// Returns the lock and statement timeouts, in milliseconds.
async fn read_timeouts(client: &Client) -> Result<[String; 2]> {
    let sql = "select (select setting from pg_catalog.pg_settings where name='lock_timeout'), \
               (select setting from pg_catalog.pg_settings where name='statement_timeout')";
    let messages = client.simple_query(&statements::on_primary(sql)).await.map_err(convert_error)?;
    let row = statements::first_row(&messages);
    Ok([0, 1].map(|index| row.and_then(|row| row.get(index)).unwrap_or("0").to_owned()))
}

/// Waits inside a savepoint, and restores the settings afterwards.
async fn wait_in_open_savepoint(client: &Client, key: PostgresKey, scope: Scope, millis: u32) -> Result<bool> {
    let locked = async {
        let [lock_timeout, statement_timeout] = read_timeouts(client).await?;
        let wait = statements::wait(key, scope, Mode::Exclusive);
        let sql = format!("set local lock_timeout={millis};set local statement_timeout=0;select {wait}");
        client.simple_query(&sql).await.map_err(WaitError::Statement)?;
        confirm_wait(client).await?;
        // A rollback to the savepoint would restore the settings, but also release the lock.
        let sql = format!(
            "set local lock_timeout={lock_timeout};set local statement_timeout={statement_timeout};\
             release savepoint {SAVEPOINT}"
        );
        client.batch_execute(&sql).await.map_err(WaitError::Statement)
    };
    let Err(wait_error) = locked.await else { return Ok(true) };
    client
        .batch_execute(&format!("rollback to savepoint {SAVEPOINT};release savepoint {SAVEPOINT}"))
        .await
        .map_err(convert_error)?;
    handle_failed_wait(client, key, scope, wait_error).await
}

/// Waits outside of a transaction.
async fn wait_outside_transaction(client: &Client, key: PostgresKey, millis: u32) -> Result<bool> {
    let [lock_timeout, statement_timeout] = read_timeouts(client).await?;
    client.batch_execute(&format!("set lock_timeout={millis};set statement_timeout=0")).await.map_err(convert_error)?;
    let wait = statements::wait(key, Scope::Session, Mode::Exclusive);
    let locked = client.simple_query(&statements::on_primary(&format!("select {wait}"))).await;
    let restored = client
        .batch_execute(&format!("set lock_timeout={lock_timeout};set statement_timeout={statement_timeout}"))
        .await;
    let wait_error = match (locked, restored) {
        (Ok(_), Ok(())) => match confirm_wait(client).await {
            Ok(()) => return Ok(true),
            Err(error) => WaitError::Other(error),
        },
        (Err(error), _) | (_, Err(error)) => WaitError::Statement(error),
    };
    handle_failed_wait(client, key, Scope::Session, wait_error).await
}

/// Why a wait failed.
enum WaitError {
    Statement(tokio_postgres::Error),
    Other(Error),
}

impl From<Error> for WaitError {
    fn from(error: Error) -> Self {
        Self::Other(error)
    }
}

/// Handles a failed wait, during which the lock may still have been granted. Such a lock is kept after a timeout, and
/// released after any other error.
async fn handle_failed_wait(client: &Client, key: PostgresKey, scope: Scope, wait_error: WaitError) -> Result<bool> {
    let timed_out =
        matches!(&wait_error, WaitError::Statement(error) if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE));
    let is_held = scope == Scope::Session && query_bool(client, &format!("select {}", is_held(key))).await?;
    if timed_out {
        return Ok(is_held);
    }
    if is_held {
        query_bool(client, &format!("select {}", statements::unlock(key, Mode::Exclusive))).await?;
    }
    match wait_error {
        WaitError::Statement(error) => Err(convert_error(error)),
        WaitError::Other(error) => Err(error),
    }
}
