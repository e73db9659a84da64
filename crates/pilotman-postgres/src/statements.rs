//! The SQL statements, and how their results are read.
//!
//! PostgreSQL's manual describes advisory locks under [Explicit Locking].
//!
//! [Explicit Locking]: https://www.postgresql.org/docs/15/explicit-locking.html#ADVISORY-LOCKS

use std::borrow::Cow;
use std::time::Duration;

use pilotman_session::SessionOptions;
use pilotman_session::unstable::SilenceTimes;
use pilotman_session::unstable::{ON_PRIMARY, SessionOptionsExt};
use tokio_postgres::{SimpleQueryMessage, SimpleQueryRow};

use crate::key::{PERMIT_KEYS, PostgresKey};
use crate::options::Scope;
use crate::request::Mode;
use crate::session::PostgresSession;

pub(crate) const VERSION_14: i32 = 140_000;
pub(crate) const VERSION_17: i32 = 170_000;

/// A wait runs in short *slices*, each with a new snapshot. This is the usual length of a slice, in milliseconds.
/// It is below the default `deadlock_timeout`, after which the server logs waits.
pub(crate) const SLICE_MILLIS: u32 = 900;

/// The time until the first notice of a wait: the server sends none before the first slice has ended.
pub(crate) const FIRST_NOTICE_DELAY: Duration = Duration::from_millis(SLICE_MILLIS as u64);

/// The prefix of the notices that the server sends during a wait, as a sign of life. It is followed by the milliseconds
/// until the next notice.
pub(crate) const NOTICE_PREFIX: &str = "pilotman waits ";

/// Parses a notice, and returns the time until the next one.
pub(crate) fn parse_notice_interval(message: &str) -> Option<Duration> {
    message.strip_prefix(NOTICE_PREFIX)?.parse().ok().map(Duration::from_millis)
}

/// How many permits beyond the caller's limit to check for holders.
const PERMIT_LOOKAHEAD: u32 = 32;

/// Puts [`ON_PRIMARY`] before a request that could be mistaken for a read.
pub(crate) fn on_primary(sql: &str) -> Cow<'_, str> {
    if sql.starts_with("select") { [ON_PRIMARY, sql].concat().into() } else { sql.into() }
}

/// Returns the call that ends a session. It must be in a request with one statement, and its argument must be a
/// literal. Otherwise Pgpool-II mistakes the session's end for a shutdown, and drops the server for all its clients.
pub(crate) fn terminate(process: i32) -> String {
    format!("pg_catalog.pg_terminate_backend({process})")
}

/// Returns the statements that let the server detect a dead client, each after a semicolon. `set` is their command.
///
/// TCP sends no keepalives while data, such as a notice sent during a wait, is unacknowledged. `tcp_user_timeout`
/// detects a dead client in that case.
pub(crate) fn keepalives(set: &str, sessions: &SessionOptions) -> String {
    let times = sessions.silence_times();
    let timeout_millis = times.server_timeout().as_millis().min(i32::MAX as u128);
    let idle = SilenceTimes::KEEPALIVE.as_secs();
    let interval = times.server_probe_interval().as_secs();
    let count = SilenceTimes::SERVER_PROBES;
    format!(
        ";{set} tcp_keepalives_idle={idle};{set} tcp_keepalives_interval={interval};\
         {set} tcp_keepalives_count={count};{set} tcp_user_timeout={timeout_millis}"
    )
}

/// Returns the SQL that begins the transaction of a hold.
pub(crate) fn begin(session: &PostgresSession) -> String {
    format!("begin isolation level read committed read write;{}", hold_settings(session))
}

/// Returns the SQL that commits the transaction of a hold, and continues the hold in a new one.
///
/// The session holds the lock in between. The server grants a lock at once to a session that has it, even if others
/// wait. A pooler can't give the session to another client meanwhile, because the session is always in a transaction.
pub(crate) fn move_to_new_transaction(session: &PostgresSession, key: PostgresKey, mode: Mode) -> String {
    format!(
        "select {};commit and chain;{};select {};select {}",
        wait(key, Scope::Session, mode),
        hold_settings(session),
        wait(key, Scope::Transaction, mode),
        unlock(key, mode)
    )
}

/// Returns the settings for the transaction of a hold. They are local, so that a pooler's other clients don't see them.
fn hold_settings(session: &PostgresSession) -> String {
    let PostgresSession { identity, connector, .. } = session;
    let settings_17 = if identity.version >= VERSION_17 { ";set local transaction_timeout=0" } else { "" };
    // The pooler's machine can vanish too. Without a pooler, the session already has these settings.
    let keepalives =
        if identity.is_pooled() { keepalives("set local", &connector.postgres.sessions) } else { String::new() };
    format!(
        "set local lock_timeout=0;set local statement_timeout=0;\
         set local idle_in_transaction_session_timeout=0{settings_17}{keepalives}"
    )
}

fn lock_function(name: &str, scope: Scope, mode: Mode) -> String {
    let scope = match scope {
        Scope::Session => "",
        _ => "_xact",
    };
    let shared = if mode == Mode::Shared { "_shared" } else { "" };
    format!("pg_catalog.{name}{scope}_lock{shared}")
}

/// Returns the expression for an attempt that doesn't wait.
pub(crate) fn attempt(key: PostgresKey, scope: Scope, mode: Mode) -> String {
    format!("{}({})", lock_function("pg_try_advisory", scope, mode), key.arguments())
}

/// Returns the expression for a wait.
pub(crate) fn wait(key: PostgresKey, scope: Scope, mode: Mode) -> String {
    format!("{}({})", lock_function("pg_advisory", scope, mode), key.arguments())
}

/// Returns the expression for a release.
pub(crate) fn unlock(key: PostgresKey, mode: Mode) -> String {
    let shared = if mode == Mode::Shared { "_shared" } else { "" };
    format!("pg_catalog.pg_advisory_unlock{shared}({})", key.arguments())
}

/// Returns an expression that is true if the lock has no waiters. The check is needed because the server lets a session
/// that already holds a read lock overtake a waiting writer.
pub(crate) fn nobody_waits(key: PostgresKey) -> String {
    format!("not exists(select from pg_catalog.pg_locks where not granted and {})", key.pg_locks_condition(1))
}

/// Returns an expression that acquires the lowest `count` free permits that are not in `held`. Its value is an array of
/// their numbers. `gate` is the semaphore's first key, at which waiters queue; the keys of the permits follow it.
pub(crate) fn try_permits(gate: PostgresKey, permits: u32, count: usize, held: &[u32], scope: Scope) -> String {
    let PostgresKey::Big(gate) = gate else { return "null".to_owned() };
    let name = lock_function("pg_try_advisory", scope, Mode::Exclusive);
    // Each call can acquire a permit, so the order and number of calls matter. The planner can reorder conditions, but
    // not the branches of a `case`. And the server evaluates a series in the select list only as far as needed.
    let attempt = format!("{name}('{gate}'::int8+1+i)");
    let attempt = match held {
        [] => attempt,
        held => {
            let held: Vec<_> = held.iter().map(ToString::to_string).collect();
            format!("case when i in({}) then false else {attempt} end", held.join(","))
        }
    };
    format!(
        "array(select i from (select pg_catalog.generate_series(0::int8,{}) as i offset 0) s \
         where {attempt} limit {count})",
        permits - 1
    )
}

/// Returns a statement that releases what a failed attempt has left: the gate, and any permit that is not in `held`.
pub(crate) fn undo_permit(gate: PostgresKey, permits: u32, held: &[u32]) -> String {
    let kept: Vec<_> = held.iter().map(|number| gate.permit(*number).decimal()).collect();
    format!(
        "select case when mode='ShareLock' then pg_catalog.pg_advisory_unlock_shared(k) \
         else pg_catalog.pg_advisory_unlock(k) end \
         from (select mode,classid::int8<<32|objid::int8 as k from pg_catalog.pg_locks where {}) s \
         where k<>all('{{{}}}'::int8[])",
        gate.own_lock_condition(permits.saturating_add(1)),
        kept.join(",")
    )
}

/// Returns a statement that counts the holders of a semaphore. `permits` is the caller's limit. The result is 0 if no
/// permit above that limit is held, because then there can't be too many holders.
///
/// Counting scans all locks of the server. Clients take the lowest permits first, so the statement counts only if one
/// of the first few permits above the limit is held. That check can't see this session's own permits, so `held` lists
/// them.
pub(crate) fn count_holders(gate: PostgresKey, permits: u32, held: &[u32]) -> String {
    let count_all = format!(
        "(select count(*) from pg_catalog.pg_locks where granted and mode='ExclusiveLock' and {})",
        gate.permit(0).pg_locks_condition(PERMIT_KEYS)
    );
    let PostgresKey::Big(first) = gate else { return format!("select {count_all}") };
    if held.iter().any(|number| *number >= permits) {
        return format!("select {count_all}");
    }
    let permit = format!("'{first}'::int8+1+i");
    format!(
        "select case when exists(select from (select pg_catalog.generate_series({permits}::int8,{}) as i offset 0) s \
         where case when pg_catalog.pg_try_advisory_lock_shared({permit}) \
         then not pg_catalog.pg_advisory_unlock_shared({permit}) else true end) then {count_all} else 0 end",
        permits.saturating_add(PERMIT_LOOKAHEAD - 1)
    )
}

/// Returns the channel on which waiters for a permit listen.
pub(crate) fn channel(gate: PostgresKey) -> String {
    format!("pilotman_{gate}")
}

/// Returns a statement that notifies the first waiter for a permit, if there is one. That waiter holds the gate, so a
/// failed attempt to lock the gate shows that there is a waiter.
pub(crate) fn notify_waiter(gate: PostgresKey) -> String {
    format!(
        "select case when {} then {} else pg_catalog.pg_notify('{}','') is null end;",
        attempt(gate, Scope::Session, Mode::Shared),
        unlock(gate, Mode::Shared),
        channel(gate),
    )
}

/// Returns the first row of a response.
pub(crate) fn first_row(messages: &[SimpleQueryMessage]) -> Option<&SimpleQueryRow> {
    rows(messages).next()
}

/// Returns the rows of all statements of a response.
pub(crate) fn rows(messages: &[SimpleQueryMessage]) -> impl Iterator<Item = &SimpleQueryRow> {
    messages.iter().filter_map(|message| match message {
        SimpleQueryMessage::Row(row) => Some(row),
        _ => None,
    })
}
