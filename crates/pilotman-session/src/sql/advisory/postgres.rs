//! Advisory locks on PostgreSQL.
//!
//! Most clients can't cancel a statement, and the server doesn't notice that a waiter's client has gone. So a wait is a
//! series of short *slices*. Each restores the settings itself, and ends without an error if it times out.

use std::time::{Duration, Instant};

use pilotman_core::backend::{BackendError, Cause, Effect};
use pilotman_core::{Error, Result};

use super::{last_row, read_attempt};
use crate::client::failure::unexpected_reply;
use crate::client::request::REQUIRE_TRANSACTION;
use crate::client::{Client, Failure, Request};
use crate::sql::server_state::{Sight, is_read_only};
use crate::table::POSTGRES;

/// A slice lasts this much longer than `deadlock_timeout`, after which the server looks for a deadlock.
const SLICE_MARGIN: Duration = Duration::from_secs(1);

/// A timeout at the moment of the grant can take effect after the block that catches it.
const LATE_TIMEOUT: Option<&str> = Some("55P03");

/// An expression that names a server whose advisory locks would give two holders: `standby` or `cockroach`. It is null
/// on any other server.
pub const SERVER_KIND: &str = "case when pg_catalog.pg_is_in_recovery() then 'standby' \
                               when pg_catalog.version() like 'CockroachDB%' then 'cockroach' end";

/// Begins a request that Pgpool-II must send to the primary. Without it, a lone `select` can go to a standby, which has
/// advisory locks of its own.
pub const ON_PRIMARY: &str = "/*NO LOAD BALANCE*/";

/// Returns the error for CockroachDB, whose `pg_try_advisory_lock` always returns true.
pub fn cockroach_error() -> Error {
    Error::misconfigured("the server is CockroachDB, which grants an advisory lock to every client at once")
        .with_advice("use another backend; the lock table (scope=lease) doesn't support CockroachDB either")
}

/// Returns an expression that names why the user's connection must get no lock: a [`SERVER_KIND`], `read-only`, or for
/// a lock that ends with the transaction, `repeatable read`. It is null otherwise.
pub fn connection_refusal(ends_with_transaction: bool) -> String {
    // The catalog would stay locked until the user's transaction ends.
    let is_read_only = is_read_only(Sight::Connection);
    let level = "when pg_catalog.current_setting('transaction_isolation')='repeatable read' then 'repeatable read' ";
    let level = if ends_with_transaction { level } else { "" };
    format!("coalesce({SERVER_KIND},case when {is_read_only} then 'read-only' {level}end)")
}

/// Returns the error for the user's connection to a read-only primary.
pub fn read_only_error() -> Error {
    Error::rejected("the server is read-only, so its locks may not exclude the clients of a new primary")
        .with_advice(
            "connect to the new primary; if there is none, set default_transaction_read_only=off for the connection",
        )
        .with_cause(Cause::ReadOnly)
}

/// Returns the error for a *repeatable read* transaction. `function` is the one that locks a connection.
pub fn repeatable_read_error(function: &str) -> Error {
    Error::misconfigured("a repeatable read transaction would miss the writes of the lock's previous holder")
        .with_advice(format!("use read committed, or call {function} before you begin the transaction"))
}

pub(super) struct Lock {
    /// One number, or two with a comma between them.
    pub(super) key: String,
    pub(super) is_shared: bool,
}

impl Lock {
    pub(super) async fn acquire_in(&self, client: &mut impl Client, limit: Duration) -> Result<bool> {
        let start = Instant::now();
        let try_lock = self.call("try_advisory_xact_lock");
        let is_own = self.is_held(if self.is_shared { " and mode<>'ShareLock'" } else { "" });
        let request = attempt(&connection_refusal(true), &is_own, &try_lock).after(REQUIRE_TRANSACTION);
        let [outcome, deadlock_millis, restore] = last_row(client, request).await.map_err(Failure::into_error)?;
        if outcome == "own" && limit.as_millis() == 0 {
            return Ok(false);
        }
        if let Some(locked) = read_attempt(&outcome) {
            return locked;
        }
        while let Some(wait) = self.slice(limit.saturating_sub(start.elapsed()), &deadlock_millis)? {
            // One text, so that a dropped future leaves neither the savepoint nor the settings behind.
            let wait = format!("savepoint pilotman_lock;{wait};select {restore};release savepoint pilotman_lock");
            // The attempt after the wait succeeds if the wait did.
            let failure = match last_row(client, select(&try_lock).after(&wait)).await {
                Ok([locked]) if locked == "1" => return confirm_wait(client).await,
                Ok(_) => continue,
                Err(failure) => failure,
            };
            match client.execute("rollback to savepoint pilotman_lock;release savepoint pilotman_lock").await {
                Ok(()) if failure.sqlstate() == LATE_TIMEOUT => {}
                Ok(()) => return Err(failure.into_error().with_effect(Effect::None)),
                Err(_) => return Err(failure.into_error()),
            }
        }
        Ok(false)
    }

    /// After an error, the session may have the lock.
    pub(super) async fn acquire_on(&self, client: &mut impl Client, limit: Duration) -> Result<bool> {
        let start = Instant::now();
        let try_lock = self.call("try_advisory_lock");
        let is_held = self.is_held("");
        // A stray transaction would keep the lock of a slice beyond the release.
        let request = POSTGRES.request(attempt(&connection_refusal(false), &is_held, &try_lock), true);
        let [outcome, deadlock_millis, _] = last_row(client, request).await.map_err(Failure::into_error)?;
        if let Some(locked) = read_attempt(&outcome) {
            return locked;
        }
        while let Some(wait) = self.slice(limit.saturating_sub(start.elapsed()), &deadlock_millis)? {
            // The text is one transaction. The session takes over its lock before it ends.
            let mut row = last_row(client, select(&is_held).after(&format!("{wait};select {try_lock}::text"))).await;
            if row.as_ref().is_err_and(|failure| failure.sqlstate() == LATE_TIMEOUT) {
                row = last_row::<1>(client, select(&is_held)).await;
            }
            if row.map_err(Failure::into_error)? == ["1"] {
                return confirm_wait(client).await;
            }
        }
        Ok(false)
    }

    pub(super) fn unlock(&self) -> Request {
        select(&self.call("advisory_unlock"))
    }

    fn function(&self, name: &str) -> String {
        format!("pg_catalog.pg_{name}{}", if self.is_shared { "_shared" } else { "" })
    }

    fn call(&self, name: &str) -> String {
        format!("{}({})", self.function(name), self.key)
    }

    /// Returns the condition that this session holds the key. `and` narrows it.
    fn is_held(&self, and: &str) -> String {
        format!(
            "exists(select from pg_catalog.pg_locks where locktype='advisory' and granted{and} \
             and pid=pg_catalog.pg_backend_pid() and '{}'=case objsubid when 1 \
             then ((classid::int8<<32)|objid::int8)::text else classid::int4::text||','||objid::int4::text end)",
            self.key
        )
    }

    /// Returns the statements that wait for the lock in the current transaction, or `None` if no time is left.
    fn slice(&self, remaining: Duration, deadlock_millis: &str) -> Result<Option<String>> {
        let slice = Duration::from_millis(deadlock_millis.parse().map_err(|_| unexpected_reply())?) + SLICE_MARGIN;
        let millis = remaining.min(slice).as_millis().min(i32::MAX as u128);
        let key = &self.key;
        let lock = self.function("advisory_xact_lock");
        // A key in the block's text would add an entry to `pg_stat_statements` for each lock.
        let sql = format!(
            "select pg_catalog.set_config('pilotman.key','{key}',true),\
             pg_catalog.set_config('lock_timeout','{millis}',true),pg_catalog.set_config('statement_timeout','0',true);\
             do $$declare k int8[]:=pg_catalog.string_to_array(pg_catalog.current_setting('pilotman.key'),',');\
             begin if k[2] is null then perform {lock}(k[1]);else perform {lock}(k[1]::int4,k[2]::int4);end if;\
             exception when lock_not_available then null;end$$"
        );
        // The server takes a `lock_timeout` of zero as no limit.
        Ok((millis > 0).then_some(sql))
    }
}

/// Fails if the server has become read-only during a wait. A session adopts a new configuration only between two
/// requests, so this takes one of its own.
async fn confirm_wait(client: &mut impl Client) -> Result<bool> {
    match last_row(client, select(&is_read_only(Sight::Connection))).await.map_err(Failure::into_error)? {
        [is_read_only] if is_read_only == "1" => Err(read_only_error().with_effect(Effect::Unknown)),
        _ => Ok(true),
    }
}

/// Reads a condition as 1 or 0.
fn select(condition: &str) -> Request {
    Request::query(format!("{ON_PRIMARY}select ({condition})::int4::text"))
}

/// Yields the outcome, `deadlock_timeout` in milliseconds, and expressions that restore the caller's timeouts.
fn attempt(refusal: &str, is_own: &str, try_lock: &str) -> Request {
    // The server would grant the lock again to a connection that holds it.
    Request::query(format!(
        "{ON_PRIMARY}select coalesce({refusal},case when {is_own} then 'own' else {try_lock}::int4::text end),\
         (extract(epoch from pg_catalog.current_setting('deadlock_timeout')::interval)*1000)::int8::text,\
         pg_catalog.format('pg_catalog.set_config(''lock_timeout'',%L,true),\
         pg_catalog.set_config(''statement_timeout'',%L,true)',\
         pg_catalog.current_setting('lock_timeout'),pg_catalog.current_setting('statement_timeout'))"
    ))
}
