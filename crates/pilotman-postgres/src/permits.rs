//! Semaphores: one key for each permit, and one more advisory lock, the *gate*, at which waiters queue.
//!
//! An attempt that doesn't wait takes the gate in shared mode. The first waiter holds the gate exclusively, so nobody
//! overtakes it. A release notifies that waiter on a channel. The waiter also polls, to pick up a dead process's permit
//! within about a second.
//!
//! Clients may configure different limits for the same semaphore. A caller gets a permit only while the number of
//! holders is below its own limit.

use std::time::Duration;

use pilotman_core::Result;
use pilotman_session::Stop;
use tokio_postgres::SimpleQueryMessage;

use crate::key::{PERMIT_KEYS, PostgresKey};
use crate::options::Scope;
use crate::request::Mode;
use crate::session::{Cookie, PostgresSession};
use crate::{statements, waiting};

/// Without a notification, a waiter polls after a random delay of 1 to 1.5 times this interval.
const POLL_INTERVAL: Duration = Duration::from_millis(700);

/// The permits that a statement has acquired.
pub(crate) struct Acquired {
    pub(crate) granted: Vec<Cookie>,
    /// With these, the semaphore has more holders than the caller allows.
    excess: Vec<Cookie>,
}

/// Parses the result of an attempt: the numbers of the acquired permits, and the holder count.
pub(crate) fn parse_outcome(messages: &[SimpleQueryMessage], mode: Mode) -> Acquired {
    let mut rows = statements::rows(messages).map(|row| row.get(0).unwrap_or_default());
    let numbers = rows.next().unwrap_or_default().trim_matches(['{', '}']);
    let mut granted: Vec<Cookie> = numbers.split(',').filter_map(|number| number.parse().ok()).collect();
    let too_many = match (rows.next().and_then(|holders| holders.parse::<u32>().ok()), mode) {
        (Some(holders), Mode::Permit(permits)) => holders.saturating_sub(permits),
        _ => 0,
    };
    let excess = granted.split_off(granted.len().saturating_sub(too_many as usize));
    Acquired { granted, excess }
}

/// Releases the permits that are too many, and returns the others.
async fn release_excess(session: &PostgresSession, gate: PostgresKey, acquired: Acquired) -> Result<Vec<Cookie>> {
    if !acquired.excess.is_empty() {
        let unlock = |number: &Cookie| format!("select {};", statements::unlock(gate.permit(*number), Mode::Exclusive));
        session.query_in_wait(&acquired.excess.iter().map(unlock).collect::<String>()).await?;
    }
    Ok(acquired.granted)
}

/// Tries to acquire `count` permits without waiting, and returns those that it got. `permits` is the caller's limit, and
/// `held` lists the permits that this session already holds.
///
/// No other attempt on this semaphore may run on the session meanwhile: the server would grant it the same permits.
pub(crate) async fn attempt(
    session: &PostgresSession,
    gate: PostgresKey,
    permits: u32,
    count: usize,
    held: &[Cookie],
) -> Result<Vec<Cookie>> {
    let try_permit = statements::try_permits(gate, permits, count, held, Scope::Session);
    let all_permit_rows = gate.permit(0).pg_locks_condition(PERMIT_KEYS);
    let sql = format!(
        "{}select case when {} then (select p from (select {try_permit} as p offset 0) s where {} is not null) end;{}",
        session.pooler_check(held.is_empty().then_some(all_permit_rows.as_str())),
        statements::attempt(gate, Scope::Session, Mode::Shared),
        statements::unlock(gate, Mode::Shared),
        statements::count_holders(gate, permits, held),
    );
    let messages = match session.query(&sql).await {
        Ok(messages) => messages,
        Err(error) => {
            let undo = format!("{}{}", session.pooler_check(None), statements::undo_permit(gate, permits, held));
            return Err(session.undo_after_error(error, &undo).await);
        }
    };
    release_excess(session, gate, parse_outcome(&messages, Mode::Permit(permits))).await
}

/// Waits for a permit. `permits` is the caller's limit. Returns `None` if `stop` ended the wait.
pub(crate) async fn wait(
    session: &mut PostgresSession,
    gate: PostgresKey,
    permits: u32,
    stop: &mut Stop,
) -> Result<Option<Cookie>> {
    if !waiting::wait(session, gate, Mode::Exclusive, stop).await? {
        return Ok(None);
    }
    // A paused process must not keep the gate, so the session gets an idle timeout. An idle-in-transaction timeout
    // won't do, because a session in a transaction receives no notifications.
    let has_idle_timeout = session.identity.version >= statements::VERSION_14;
    let idle_timeout =
        |seconds| if has_idle_timeout { format!("set idle_session_timeout='{seconds}s';") } else { String::new() };
    let channel = statements::channel(gate);
    let seconds = session.connector.postgres.sessions.claim_seconds();
    // `listen` must commit before the first attempt, or a notification could be missed.
    session.query_in_wait(&format!("{}listen \"{channel}\";{}", idle_timeout(seconds), waiting::CLAIM)).await?;
    let found = wait_at_gate(session, gate, permits, stop).await.inspect_err(|_| session.mark_lost())?;
    let unlock_gate = statements::unlock(gate, Mode::Exclusive);
    session.query_in_wait(&format!("{}select {unlock_gate};unlisten \"{channel}\"", idle_timeout(0))).await?;
    Ok(found)
}

/// Waits for a permit while this session has the gate.
async fn wait_at_gate(
    session: &mut PostgresSession,
    gate: PostgresKey,
    permits: u32,
    stop: &mut Stop,
) -> Result<Option<Cookie>> {
    loop {
        if stop.is_requested() {
            return Ok(None);
        }
        let try_permit = statements::try_permits(gate, permits, 1, &[], Scope::Session);
        let sql = format!("select {try_permit};{}", statements::count_holders(gate, permits, &[]));
        let messages = session.query_in_wait(&sql).await?;
        let acquired = parse_outcome(&messages, Mode::Permit(permits));
        if let Some(cookie) = release_excess(session, gate, acquired).await?.pop() {
            return Ok(Some(cookie));
        }
        let pause = POLL_INTERVAL
            + Duration::from_nanos(session.connector.environment.random() % (POLL_INTERVAL.as_nanos() as u64 / 2));
        let pause = session.connector.environment.sleep(pause)?;
        let notified = session.notified();
        tokio::select! {
            () = notified.notified() => {}
            () = stop.requested() => {}
            () = pause => {}
        }
    }
}
