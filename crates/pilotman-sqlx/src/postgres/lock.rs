//! An advisory lock that ends with the caller's transaction.
//!
//! sqlx can't cancel a statement, and has no way to queue a clean-up for a dropped future. So a wait is a series of
//! short *slices*. Each is one request that restores the settings itself, and ends without an error if it times out.

use std::time::{Duration, Instant};

use pilotman_core::{Error, ErrorKind, Locks, Primitive, Result};
use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, Executor, PgConnection, Postgres, Row, Transaction};

use crate::failure;

/// A slice lasts this much longer than `deadlock_timeout`, after which the server looks for a deadlock.
const SLICE_MARGIN: Duration = Duration::from_secs(1);

/// Waits for the key in the setting `pilotman.key`. A key in the text would add an entry to `pg_stat_statements` for
/// each lock.
const WAIT: &str = "do $$declare k int8[]:=pg_catalog.string_to_array(pg_catalog.current_setting('pilotman.key'),',');\
                    begin if k[2] is null then perform pg_catalog.pg_advisory_xact_lock(k[1]);\
                    else perform pg_catalog.pg_advisory_xact_lock(k[1]::int4,k[2]::int4);end if;\
                    exception when lock_not_available then null;end$$";

/// How long [`lock_in`] waits for a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// Don't wait.
    No,
    /// Wait at most this long, rounded down to milliseconds.
    For(Duration),
    /// Wait without a limit.
    Forever,
}

/// Acquires the lock of `locks.mutex(name)` until this transaction ends. Returns `false` if others hold it. The lock
/// is not re-entrant: with [`Wait::No`], a connection that has it already gets `false` too.
///
/// `locks` only maps the name to a key, and opens no connection. It must use the transaction's database.
///
/// `wait` overrides the transaction's `lock_timeout` and `statement_timeout`, which have their old values afterwards. A
/// *repeatable read* or *serializable* transaction sees the data from before it got the lock, so use *read committed*.
///
/// # Errors
///
/// `Misconfigured` if `locks` has another backend than PostgreSQL. `InvalidName`. `Deadlock` if the server detected
/// one, or if this connection already holds the lock and would wait for itself. `Unavailable` if the connection has
/// failed, the transaction is aborted, or the server is a standby. The transaction survives a deadlock or a
/// cancellation of the wait.
///
/// # Cancel safety
///
/// After the future is dropped, the connection waits for at most `deadlock_timeout` plus a second (2 s by default).
/// The transaction may get the lock meanwhile, so drop it too. To continue the transaction after a timeout, use
/// [`Wait::For`].
///
/// # Cost
///
/// One round trip, which reads `pg_locks`, and one more for every 2 s of waiting. No durable write.
pub async fn lock_in(
    transaction: &mut Transaction<'_, Postgres>,
    locks: &Locks,
    name: &str,
    wait: Wait,
) -> Result<bool> {
    let limit = match wait {
        Wait::No => Duration::ZERO,
        Wait::For(limit) => limit,
        Wait::Forever => Duration::MAX,
    };
    let key = key_of(locks, name).map_err(|error| error.with_lock(name))?;
    acquire(transaction, &key, limit).await.map_err(|error| error.with_lock(name).with_backend("postgres"))
}

/// Returns the key as the server's functions take it: one number, or two with a comma between them.
fn key_of(locks: &Locks, name: &str) -> Result<String> {
    let (kind, key) = (locks.backend_kind(), locks.physical_name(name, Primitive::Mutex)?);
    // The key becomes a part of the SQL, and any third-party backend can choose its kind.
    if kind == "postgres" && key.split(',').all(|number| number.parse::<i64>().is_ok()) {
        return Ok(key);
    }
    Err(Error::misconfigured(format!("a lock in a PostgreSQL transaction doesn't exclude locks on {kind}"))
        .with_advice("pass a Locks on the transaction's database, or use a fenced mutex and admit its fence"))
}

async fn acquire(connection: &mut PgConnection, key: &str, limit: Duration) -> Result<bool> {
    let start = Instant::now();
    // The server would grant the lock again to a connection that holds it.
    let sql = format!(
        "select case when pg_catalog.pg_is_in_recovery() then 'standby' \
         when exists(select from pg_catalog.pg_locks where locktype='advisory' and granted \
         and pid=pg_catalog.pg_backend_pid() and '{key}'=case objsubid \
         when 1 then ((classid::int8<<32)|objid::int8)::text else classid::int4::text||','||objid::int4::text end) \
         then 'own' when pg_catalog.pg_try_advisory_xact_lock({key}) then 'granted' else 'contended' end,\
         pg_catalog.format('pg_catalog.set_config(''lock_timeout'',%L,true),\
         pg_catalog.set_config(''statement_timeout'',%L,true)',\
         pg_catalog.current_setting('lock_timeout'),pg_catalog.current_setting('statement_timeout')),\
         (extract(epoch from pg_catalog.current_setting('deadlock_timeout')::interval)*1000)::int8"
    );
    let row = last_row(connection, sql).await.map_err(failure::convert)?;
    let (outcome, restore, deadlock_millis): (String, String, i64) =
        sqlx::FromRow::from_row(&row).map_err(failure::convert)?;
    match outcome.as_str() {
        "granted" => return Ok(true),
        "standby" => {
            return Err(Error::unavailable(
                "the server is a standby, whose locks don't exclude clients of the primary",
            )
            .with_advice("begin the transaction on the primary")
            .no_effect(true));
        }
        "own" if limit.as_millis() > 0 => {
            let message = "this connection has the lock already, and would wait for itself";
            return Err(Error::new(ErrorKind::Deadlock, message).retryable(false));
        }
        _ => {}
    }
    let slice = Duration::from_millis(deadlock_millis.unsigned_abs()) + SLICE_MARGIN;
    loop {
        // The server takes a `lock_timeout` of zero as no limit.
        match limit.saturating_sub(start.elapsed()).min(slice).as_millis().min(i32::MAX as u128) {
            0 => return Ok(false),
            millis if wait_one_slice(connection, key, millis, &restore).await? => return Ok(true),
            _ => {}
        }
    }
}

/// Waits up to `millis`, and returns whether the transaction has the lock. `restore` is a list of expressions that
/// restore the caller's timeouts.
async fn wait_one_slice(connection: &mut PgConnection, key: &str, millis: u128, restore: &str) -> Result<bool> {
    // The savepoint is not a nested transaction of sqlx: dropping its `begin` rolls back the outer transaction too.
    // The attempt after the wait succeeds if the wait did.
    let sql = format!(
        "savepoint pilotman_lock;\
         select pg_catalog.set_config('pilotman.key','{key}',true),\
         pg_catalog.set_config('lock_timeout','{millis}',true),pg_catalog.set_config('statement_timeout','0',true);\
         {WAIT};select pg_catalog.pg_try_advisory_xact_lock({key}),{restore};release savepoint pilotman_lock"
    );
    let error = match last_row(connection, sql).await {
        Ok(row) => return row.try_get(0).map_err(failure::convert),
        Err(error) => error,
    };
    let undone = connection.execute("rollback to savepoint pilotman_lock;release savepoint pilotman_lock").await;
    match (undone, failure::sqlstate(&error).as_deref()) {
        // A timeout at the moment of the grant can take effect after the block has ended.
        (Ok(_), Some("55P03")) => Ok(false),
        (Ok(_), _) => Err(failure::convert(error).no_effect(true)),
        (Err(_), _) => Err(failure::convert(error)),
    }
}

/// Runs statements without preparing them, and returns the last row.
async fn last_row(connection: &mut PgConnection, sql: String) -> sqlx::Result<PgRow> {
    connection.fetch_all(sqlx::raw_sql(AssertSqlSafe(sql))).await?.pop().ok_or(sqlx::Error::RowNotFound)
}
