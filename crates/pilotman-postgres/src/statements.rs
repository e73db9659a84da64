//! The statements, and how their answers are read.

use std::time::Duration;

use tokio_postgres::{SimpleQueryMessage, SimpleQueryRow};

use crate::key::{PERMITS, PostgresKey};
use crate::options::Scope;
use crate::request::Mode;

pub(crate) const VERSION_17: i32 = 170_000;

/// How long one wait keeps its snapshot, in milliseconds. Less than the server's `deadlock_timeout`, after which it logs waits.
pub(crate) const SLICE: u32 = 900;

/// The server says nothing before the first wait has ended.
pub(crate) const FIRST_SILENCE: Duration = Duration::from_millis(SLICE as u64);

/// So a wait says, with the time in milliseconds, for how long it may say nothing now.
pub(crate) const SPEAKS: &str = "pilotman waits ";

/// Reads that.
pub(crate) fn silence_in(message: &str) -> Option<Duration> {
    message.strip_prefix(SPEAKS)?.parse().ok().map(Duration::from_millis)
}

/// So many more are looked at.
const NEXT_PERMITS: u32 = 31;

/// What begins a transaction that holds a lock. The settings end with it, so that a pooler's other clients don't see them.
pub(crate) fn begin(version: i32) -> String {
    let newer = if version >= VERSION_17 { ";set local transaction_timeout=0" } else { "" };
    format!(
        "begin isolation level read committed read write;set local lock_timeout=0;set local statement_timeout=0;\
         set local idle_in_transaction_session_timeout=0{newer}"
    )
}

fn function(name: &str, scope: Scope, mode: Mode) -> String {
    let scope = match scope {
        Scope::Session => "",
        Scope::Transaction => "_xact",
    };
    let shared = if mode == Mode::Shared { "_shared" } else { "" };
    format!("pg_catalog.{}{scope}_lock{shared}", name)
}

/// An attempt that doesn't wait, as an expression.
pub(crate) fn attempt(key: PostgresKey, scope: Scope, mode: Mode) -> String {
    format!("{}({})", function("pg_try_advisory", scope, mode), key.arguments())
}

/// A wait, as an expression.
pub(crate) fn wait(key: PostgresKey, scope: Scope, mode: Mode) -> String {
    format!("{}({})", function("pg_advisory", scope, mode), key.arguments())
}

/// Releasing, as an expression.
pub(crate) fn unlock(key: PostgresKey, mode: Mode) -> String {
    let shared = if mode == Mode::Shared { "_shared" } else { "" };
    format!("pg_catalog.pg_advisory_unlock{shared}({})", key.arguments())
}

/// Whether nobody waits for a lock that this session shares already: the server would let it in once more, past a waiting
/// writer.
pub(crate) fn nobody_waits(key: PostgresKey) -> String {
    format!("not exists(select from pg_catalog.pg_locks where not granted and {})", key.rows(1))
}

/// The number of a permit that could be had, the lowest of `permits` that is free, without `held`; an expression that is null if
/// there is none.
pub(crate) fn any_permit(gate: PostgresKey, permits: u32, held: &[u32], scope: Scope) -> String {
    let PostgresKey::Big(gate) = gate else { return "null".to_owned() };
    let name = function("pg_try_advisory", scope, Mode::Exclusive);
    // Each is a call with an effect: the server may order conditions by what they cost, but not what is in a `case`; and of
    // a series among the columns it makes no more than are taken.
    let attempt = format!("{name}('{gate}'::int8+1+i)");
    let attempt = match held {
        [] => attempt,
        held => {
            let held: Vec<_> = held.iter().map(ToString::to_string).collect();
            format!("case when i in({}) then false else {attempt} end", held.join(","))
        }
    };
    format!(
        "(select i from (select pg_catalog.generate_series(0::int8,{}) as i offset 0) s where {attempt} limit 1)",
        permits - 1
    )
}

/// How many permits of the semaphore with this gate are held, as a statement; 0 where none is beyond `permits`, of which there can't
/// be too many then.
///
/// To count them, the server looks through all of its locks. The lowest permits are held first, so that a look at the next few
/// shows whether somebody has asked for more of them. Those in `held` are this session's own, which it doesn't see so.
pub(crate) fn held_permits(gate: PostgresKey, permits: u32, held: &[u32]) -> String {
    let all = format!("(select count(*) from pg_catalog.pg_locks where granted and {})", gate.permit(0).rows(PERMITS));
    let PostgresKey::Big(first) = gate else { return format!("select {all}") };
    if held.iter().any(|number| *number >= permits) {
        return format!("select {all}");
    }
    let permit = format!("'{first}'::int8+1+i");
    format!(
        "select case when exists(select from (select pg_catalog.generate_series({permits}::int8,{}) as i offset 0) s \
         where case when pg_catalog.pg_try_advisory_lock_shared({permit}) \
         then not pg_catalog.pg_advisory_unlock_shared({permit}) else true end) then {all} else 0 end",
        permits.saturating_add(NEXT_PERMITS)
    )
}

/// The channel that those who wait for a permit listen on.
pub(crate) fn channel(gate: PostgresKey) -> String {
    format!("pilotman_{gate}")
}

/// Releases a permit, and tells whoever waits, if somebody does: it has the gate then.
pub(crate) fn unlock_permit(gate: PostgresKey, number: u32) -> String {
    let permit = gate.permit(number);
    format!(
        "{}, case when {} then {} else pg_catalog.pg_notify('{}','') is null end",
        unlock(permit, Mode::Exclusive),
        attempt(gate, Scope::Session, Mode::Shared),
        unlock(gate, Mode::Shared),
        channel(gate),
    )
}

/// The first row of an answer.
pub(crate) fn first_row(messages: &[SimpleQueryMessage]) -> Option<&SimpleQueryRow> {
    rows(messages).next()
}

/// All rows of an answer, of all its statements.
pub(crate) fn rows(messages: &[SimpleQueryMessage]) -> impl Iterator<Item = &SimpleQueryRow> {
    messages.iter().filter_map(|message| match message {
        SimpleQueryMessage::Row(row) => Some(row),
        _ => None,
    })
}
