//! Semaphores: one key for each permit, and a gate before which those who wait stand in line.
//!
//! Who tries passes the gate beside others who try (it is shared between them), and not while somebody waits, who has it alone:
//! so nobody overtakes. Who waits has the gate alone and takes the first permit that is released, of which it is told on a
//! channel; a permit that came free with a process that died is found within a second.
//!
//! Programs that ask for different numbers of permits under one name share them: whoever asks for 2 gets none while 2 are held,
//! whatever their holders asked for.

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

/// Who waits for a permit looks again after this time without word, and up to half as long again.
const LOOK_AGAIN: Duration = Duration::from_millis(700);

/// A permit may have been granted before the error; which, nobody knows.
fn unknown(session: &PostgresSession, error: tokio_postgres::Error) -> Error {
    session.give_up();
    failure::of_statement(error)
}

/// What came of an attempt that may have found a free permit.
pub(crate) enum Found {
    Granted(Cookie),
    /// It has this one, but as many as it asked for are held without it.
    TooMany(Cookie),
    Nothing,
}

/// Reads the number of the permit that was had, and how many are held with it.
pub(crate) fn found(messages: &[SimpleQueryMessage], mode: Mode) -> Found {
    let mut rows = statements::rows(messages).map(|row| row.get(0).and_then(|value| value.parse::<u32>().ok()));
    match (rows.next().flatten(), rows.next().flatten(), mode) {
        (None, ..) => Found::Nothing,
        (Some(number), Some(held), Mode::Permit(permits)) if held > permits => Found::TooMany(number),
        (Some(number), ..) => Found::Granted(number),
    }
}

/// Gives back the permit that was one too many.
async fn settle(session: &PostgresSession, gate: PostgresKey, found: Found) -> Result<Option<Cookie>> {
    match found {
        Found::Granted(number) => Ok(Some(number)),
        Found::Nothing => Ok(None),
        Found::TooMany(number) => {
            let unlock = statements::unlock(gate.permit(number), Mode::Exclusive);
            session.query(&format!("select {unlock}")).await.map_err(|error| unknown(session, error))?;
            Ok(None)
        }
    }
}

/// Attempts to get one of `permits` without waiting.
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
    Ok(match settle(session, gate, found(&messages, Mode::Permit(permits))).await? {
        Some(cookie) => Attempted::Granted(Granted { cookie, token: None }),
        None => Attempted::Contended,
    })
}

/// Waits for one of `permits`. `None`: stopped.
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
    let found = before_the_gate(session, gate, permits, stop).await;
    let channel = statements::channel(gate);
    match session.query(&format!("{leave};unlisten \"{channel}\"")).await {
        Ok(_) => found,
        Err(error) => Err(unknown(session, error)),
    }
}

/// With the gate.
async fn before_the_gate(
    session: &mut PostgresSession,
    gate: PostgresKey,
    permits: u32,
    stop: &mut Stop,
) -> Result<Option<Cookie>> {
    let channel = statements::channel(gate);
    // Done, not just sent, before the first look: only from then on is anything told.
    if let Err(error) = session.query(&format!("listen \"{channel}\"")).await {
        return Err(unknown(session, error));
    }
    loop {
        if stop.is_requested() {
            return Ok(None);
        }
        let any = statements::any_permit(gate, permits, &[], Scope::Session);
        let sql = format!("select {any};{}", statements::held_permits(gate, permits, &[]));
        let messages = session.query(&sql).await.map_err(|error| unknown(session, error))?;
        if let Some(cookie) = settle(session, gate, found(&messages, Mode::Permit(permits))).await? {
            return Ok(Some(cookie));
        }
        let pause = LOOK_AGAIN
            + Duration::from_nanos(session.connector.environment.random() % (LOOK_AGAIN.as_nanos() as u64 / 2));
        let pause = session.connector.environment.sleep(pause)?;
        let notified = session.notified();
        tokio::select! {
            () = notified.notified() => {}
            () = stop.requested() => {}
            () = pause => {}
        }
    }
}
