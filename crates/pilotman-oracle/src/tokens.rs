//! Issues fencing tokens from a database sequence.
//!
//! A restore or a lossy failover reopens the database. So a sequence that is below `OPEN_TIME` is *raised* to the
//! current time, by briefly changing its increment. A client that draws a token at that moment moves the sequence ahead
//! of the clock; until the clock catches up, another restore could repeat tokens.

use pilotman_core::backend::{BackendError, Effect};
use pilotman_core::unstable::logs;
use pilotman_core::{Error, ErrorKind, Primitive, Result};

use crate::failure::{self, Answer};
use crate::names::LockName;
use crate::refusals::Refusal;
use crate::request::OracleRequest;
use crate::session::{OracleSession, SLICE_SECONDS};
use crate::statements::{self, ALREADY_EXISTS, text, unsigned};

/// How many times one token request may repair a dropped or reset sequence.
const MAX_REPAIRS: usize = 3;
/// The lock that a new client holds during its first token request, because that request might raise (advance) the
/// sequence.
const RAISE_LOCK: &str = "pilotman:raise-token-sequence";
/// The Julian day of 1970-01-01.
const UNIX_EPOCH_DAY: u64 = 2_440_588;
/// The lowest `MAXVALUE` that leaves room for clock-based tokens, which start at the time in microseconds since 1970.
const REQUIRED_MAXVALUE: i128 = (1 << 53) - 1;

/// The settings of the token sequence.
pub(crate) struct Settings {
    pub(crate) increment: i128,
    /// Whether the sequence ascends and doesn't cycle, as fencing tokens require.
    pub(crate) is_increasing: bool,
    /// Whether the maximum leaves room for clock-based tokens.
    pub(crate) fits_clock: bool,
    /// Whether the sequence has `ORDER`, which keeps it in order across the instances of a cluster.
    pub(crate) is_ordered: bool,
}

/// Returns the settings of the sequence, or `None` if it is missing, invisible or a synonym.
pub(crate) async fn settings(session: &mut OracleSession) -> Result<Option<Settings>> {
    let call = statements::sequence(&session.oracle().token_sequence);
    let outputs = session.run(call).await.map_err(|failure| session.error(failure))?;
    let invalid = || Error::rejected("the database returned invalid sequence settings");
    text(&outputs, 0).map(|text| parse_settings(&text).ok_or_else(invalid)).transpose()
}

fn parse_settings(text: &str) -> Option<Settings> {
    let [increment, maximum, cycle, order] = text.split(' ').collect::<Vec<_>>()[..] else { return None };
    let increment: i128 = increment.parse().ok()?;
    let maximum: i128 = maximum.parse().ok()?;
    Some(Settings {
        increment,
        is_increasing: increment > 0 && cycle == "N",
        fits_clock: maximum >= REQUIRED_MAXVALUE,
        is_ordered: order == "Y",
    })
}

/// Fails if the sequence's settings would let a token fall.
async fn check_sequence(session: &mut OracleSession) -> Result<()> {
    let Some(settings) = settings(session).await? else { return Ok(()) };
    session.sequence_refusal(&settings).await?.map_or(Ok(()), |refusal| Err(refusal.into_error()))
}

/// Returns when the database was last opened, in microseconds since 1970, or `None` if the user can't see that.
pub(crate) async fn open_time(session: &mut OracleSession) -> Result<Option<u64>> {
    match session.run(statements::open_time()).await {
        Ok(outputs) => Ok(text(&outputs, 0).as_deref().and_then(parse_time)),
        Err(failure) if failure::is_missing(&failure) || failure::is_forbidden(&failure) => Ok(None),
        Err(failure) => Err(session.error(failure)),
    }
}

/// Returns the next token for a lock that this session holds.
pub(crate) async fn next(session: &mut OracleSession) -> Result<u64> {
    if session.min_token.is_none() {
        check_sequence(session).await?;
        // A restore or failover reopens the database, and can set the sequence back to numbers that were already issued
        // as tokens. Those numbers are below the database's open time, so use that time as the minimum. The other SQL
        // backends use the session's start, but here every new session would then have to raise the sequence, which
        // takes DDL statements.
        let opened = open_time(session).await?;
        session.min_token = Some(opened.unwrap_or(0));
    }
    // `floor(0).least()` is this client's last token plus one. If that reaches the minimum, no raise is expected.
    if session.min_token <= Some(session.tokens().floor(0).least()) {
        return next_with_repairs(session).await;
    }
    // A raise briefly sets a large increment, so a concurrent `NEXTVAL` would push the sequence ahead of the clock.
    // `RAISE_LOCK` guards against that. Tokens stay in order even without that lock, so continue if the wait for it
    // times out, as when a paused process holds it.
    let request = OracleRequest::new(LockName::physical(RAISE_LOCK)?, Primitive::Mutex, false);
    let (handle, answer) = session.request(&request, SLICE_SECONDS).await?;
    let token = next_with_repairs(session).await;
    if answer == Answer::Done {
        session.undo_grant(&handle.text).await;
    }
    token.and_then(|token| session.ensure_usable().map(|()| token))
}

/// Returns the next token. Creates the sequence if it is missing, and raises it if it is too low.
async fn next_with_repairs(session: &mut OracleSession) -> Result<u64> {
    let sequence = session.oracle().token_sequence.clone();
    let mut is_name_taken = false;
    for _ in 0..=MAX_REPAIRS {
        let last_token_plus_one = session.tokens().floor(0).least();
        let floor = session.tokens().floor(session.min_token.unwrap_or(0));
        match session.run(statements::token(&sequence)).await {
            Ok(outputs) => {
                let number = unsigned(&outputs, 0).filter(|number| *number > 0).ok_or_else(|| {
                    Error::new(ErrorKind::Internal, "the sequence returned no number for a fencing token")
                        .with_effect(Effect::Unknown)
                })?;
                if let Some(token) = session.tokens().accept(number, floor) {
                    return Ok(token);
                }
                check_sequence(session).await?;
                let now = database_time(session).await?;
                let step = now.max(floor.least()).saturating_sub(number).max(1);
                let Err(failure) = session.run(statements::raise(&sequence, step)).await else { continue };
                // A "missing" error counts as a refusal too: `NEXTVAL` has just found the sequence, so it is either
                // hidden from `ALTER` or was dropped since.
                if !failure::is_ddl_refused(&failure) && !failure::is_missing(&failure) {
                    let error = session.error(failure);
                    return Err(reset_increment(session, &sequence, error).await);
                }
                return Err(Refusal::unraisable(&sequence, session.user()).into_error().with_source(failure));
            }
            Err(failure) if failure::is_missing(&failure) && is_name_taken => {
                return Err(Error::misconfigured(format!(
                    "{sequence} exists, but is not a sequence that the user can read"
                ))
                .with_advice("grant SELECT on it, or set token-sequence to another name"));
            }
            Err(failure) if failure::is_missing(&failure) => {
                if last_token_plus_one > 1 {
                    session.tokens().record_gap();
                    logs::warn!(
                        lock.backend = "oracle",
                        sequence,
                        "the fencing token sequence was dropped; recreating it"
                    );
                }
                is_name_taken = !create_sequence(session, &sequence, floor.least()).await?;
            }
            Err(failure) => return Err(session.error(failure)),
        }
    }
    Err(Error::unavailable(format!("the fencing token sequence {sequence} keeps being dropped or reset")))
}

/// Resets the large increment that a failed raise may have left. Returns the raise's `error`, with advice if the reset
/// fails too.
async fn reset_increment(session: &mut OracleSession, sequence: &str, error: Error) -> Error {
    if !session.is_lost && session.run(statements::reset_increment(sequence)).await.is_ok() {
        return error;
    }
    let error =
        error.with_advice(format!("if the increment has changed, run: ALTER SEQUENCE {sequence} INCREMENT BY 1"));
    // Log the error too, because a waiting caller retries and never sees it.
    logs::warn!(lock.backend = "oracle", %error, "can't reset the increment of the fencing token sequence");
    error
}

/// Returns the database time in microseconds since 1970. A recreated sequence starts at this value, above every token
/// from the old one. Such tokens won't overflow for more than 200 000 years.
async fn database_time(session: &mut OracleSession) -> Result<u64> {
    let outputs = session.run(statements::time()).await;
    let outputs = outputs.map_err(|failure| session.error(failure))?;
    let time = text(&outputs, 0).as_deref().and_then(parse_time);
    time.ok_or_else(|| Error::rejected("the database didn't return its time"))
}

/// Converts a Julian day, seconds since midnight and microseconds to microseconds since 1970.
pub(crate) fn parse_time(text: &str) -> Option<u64> {
    let parts: Vec<u64> = text.split_whitespace().map(|part| part.parse().ok()).collect::<Option<_>>()?;
    let [day, seconds, micros] = parts[..] else { return None };
    let seconds = day.checked_sub(UNIX_EPOCH_DAY)?.checked_mul(86_400)?.checked_add(seconds)?;
    seconds.checked_mul(1_000_000)?.checked_add(micros).filter(|time| *time <= i64::MAX as u64 / 2)
}

/// Creates the sequence. Returns `false` if an object with that name exists.
async fn create_sequence(session: &mut OracleSession, sequence: &str, least: u64) -> Result<bool> {
    let first = database_time(session).await?.max(least);
    match session.run(statements::create_sequence(sequence, first)).await {
        Err(failure) if failure.code != ALREADY_EXISTS => {
            let user = session.user();
            Err(session.error(failure).with_advice(format!(
                "ask an administrator to create the token sequence ({}), and grant SELECT on it to {user}",
                statements::sequence_ddl(sequence, first)
            )))
        }
        result => Ok(result.is_ok()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn database_time_is_parsed() {
        assert_eq!(parse_time("2440588 00000 000000"), Some(0));
        assert_eq!(parse_time("2440589 00001 000002"), Some(86_401_000_002));
        for bad in ["", "2440588 0", "2440587 0 0", "x 0 0", "2440588 0 0 0", "18446744073709551615 0 0"] {
            assert_eq!(parse_time(bad), None, "{bad}");
        }
    }
}
