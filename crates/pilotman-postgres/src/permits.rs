//! Semaphores: one key for each permit, and a gate at which waiters queue.
//!
//! An attempt without waiting shares the gate with other attempts. A waiter has the gate alone, so nobody overtakes it.
//! A release notifies that waiter on a channel. It also polls, to find the permit of a dead process within a second.
//!
//! Clients may use one name with different numbers of permits. A caller gets a permit only while fewer permits are held
//! than its own number.

use std::time::Duration;

use pilotman_core::{Error, Result};
use pilotman_session::{Attempted, Granted, Stop};
use tokio_postgres::SimpleQueryMessage;

use crate::failure;
use crate::key::{PERMITS, PostgresKey};
use crate::options::Scope;
use crate::request::Mode;
use crate::session::{Cookie, PostgresSession};
use crate::{statements, waiting};

/// Without a notification, a waiter polls after this time, or up to 1.5 times as long.
const POLL_INTERVAL: Duration = Duration::from_millis(700);

/// Ends the session, because the server may have granted an unknown permit before the error.
fn unknown(session: &PostgresSession, error: tokio_postgres::Error) -> Error {
    session.mark_lost();
    failure::of_statement(error)
}

/// The result of an attempt to acquire a permit.
pub(crate) enum Found {
    Granted(Cookie),
    /// The session got this permit, but now there are more holders than the caller allows.
    TooMany(Cookie),
    Nothing,
}

/// Reads the number of the acquired permit, and the count of holders.
pub(crate) fn found(messages: &[SimpleQueryMessage], mode: Mode) -> Found {
    let mut rows = statements::rows(messages).map(|row| row.get(0).and_then(|value| value.parse::<u32>().ok()));
    match (rows.next().flatten(), rows.next().flatten(), mode) {
        (None, ..) => Found::Nothing,
        (Some(number), Some(held), Mode::Permit(permits)) if held > permits => Found::TooMany(number),
        (Some(number), ..) => Found::Granted(number),
    }
}

/// Returns the acquired permit, or releases it if there are too many holders.
async fn keep_or_release(session: &PostgresSession, gate: PostgresKey, found: Found) -> Result<Option<Cookie>> {
    match found {
        Found::Granted(number) => Ok(Some(number)),
        Found::Nothing => Ok(None),
        Found::TooMany(number) => {
            let unlock = statements::unlock(gate.permit(number), Mode::Exclusive);
            session.query_in_wait(&format!("select {unlock}")).await?;
            Ok(None)
        }
    }
}

/// Acquires one of `permits` without waiting.
pub(crate) async fn attempt(
    session: &PostgresSession,
    gate: PostgresKey,
    permits: u32,
    held: &[Cookie],
) -> Result<Attempted<Cookie>> {
    let any = statements::any_permit(gate, permits, held, Scope::Session);
    let all = gate.permit(0).rows(PERMITS);
    let sql = format!(
        "{}select case when {} then (select p from (select {any} as p offset 0) s where {} is not null) end;{}",
        session.checked(held.is_empty().then_some(all.as_str())),
        statements::attempt(gate, Scope::Session, Mode::Shared),
        statements::unlock(gate, Mode::Shared),
        statements::held_permits(gate, permits, held),
    );
    let messages = session.query(&sql).await.map_err(|error| unknown(session, error))?;
    Ok(match keep_or_release(session, gate, found(&messages, Mode::Permit(permits))).await? {
        Some(cookie) => Attempted::Granted(Granted { cookie, token: None }),
        None => Attempted::Contended,
    })
}

/// Waits for one of `permits`. Returns `None` if `stop` ended the wait.
pub(crate) async fn wait(
    session: &mut PostgresSession,
    gate: PostgresKey,
    permits: u32,
    stop: &mut Stop,
) -> Result<Option<Cookie>> {
    if waiting::wait(session, gate, Mode::Exclusive, None, stop).await?.is_none() {
        return Ok(None);
    }
    let leave = format!("select {}", statements::unlock(gate, Mode::Exclusive));
    let found = wait_at_gate(session, gate, permits, stop).await.inspect_err(|_| session.mark_lost())?;
    let channel = statements::channel(gate);
    session.query_in_wait(&format!("{leave};unlisten \"{channel}\"")).await?;
    Ok(found)
}

/// Waits for a permit while this session has the gate.
async fn wait_at_gate(
    session: &mut PostgresSession,
    gate: PostgresKey,
    permits: u32,
    stop: &mut Stop,
) -> Result<Option<Cookie>> {
    let channel = statements::channel(gate);
    // `listen` must commit before the first attempt, or a notification could be missed.
    session.query_in_wait(&format!("listen \"{channel}\"")).await?;
    loop {
        if stop.is_requested() {
            return Ok(None);
        }
        let any = statements::any_permit(gate, permits, &[], Scope::Session);
        let sql = format!("select {any};{}", statements::held_permits(gate, permits, &[]));
        let messages = session.query_in_wait(&sql).await?;
        if let Some(cookie) = keep_or_release(session, gate, found(&messages, Mode::Permit(permits))).await? {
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
