//! Fencing tokens from a sequence that follows the server's clock.
//!
//! Before its first token, each session advances the sequence to the server's time with `sp_sequence_get_range`, which
//! needs only `UPDATE`. An application lock lets one session at a time do that.

use pilotman_core::backend::{BackendError, Effect};
use pilotman_core::unstable::logs;
use pilotman_core::{Error, ErrorKind, Result};

use crate::defaults::Refusal;
use crate::driver::Value;
use crate::failure;
use crate::session::MsSqlSession;
use crate::statements::{self, SEQUENCE, TIME};

/// The maximum number of repairs of a dropped or reset sequence while fetching one token.
const MAX_REPAIRS: usize = 3;
/// The lock that a session holds while it advances a sequence.
const RAISE_LOCK: &str = "pilotman:raise-token-sequence";
/// The lowest `MAXVALUE` of a sequence that leaves room for clock-based tokens.
const MIN_CLOCK_MAXVALUE: i64 = (1 << 53) - 1;

/// Returns a new token for a lock that this session holds.
pub(crate) async fn next(session: &mut MsSqlSession) -> Result<u64> {
    let sequence = session.mssql().quoted_sequence();
    let mut increment = None;
    for _ in 0..=MAX_REPAIRS {
        if session.min_token.is_none() {
            increment = Some(check_sequence(session, &sequence).await?);
        }
        let floor = session.tokens().floor(session.min_token.unwrap_or(0));
        match session.query_value(&statements::next(&sequence), &[]).await {
            Ok(value) => {
                let number = value.as_ref().and_then(Value::number).and_then(|number| u64::try_from(number).ok());
                let number = number.ok_or_else(|| {
                    Error::new(ErrorKind::Internal, "the server returned no number for a fencing token")
                        .with_effect(Effect::Unknown)
                })?;
                if let Some(token) = session.tokens().accept(number, floor) {
                    return Ok(token);
                }
                match increment {
                    Some(increment) => raise(session, &sequence, floor.least(), increment).await?,
                    // The sequence was rewound during this session, so its settings may have changed too.
                    None => session.min_token = None,
                }
            }
            Err(failure) if failure.is_missing_object() => session.min_token = None,
            Err(failure) => return Err(failure::statement_error(failure)),
        }
    }
    Err(Error::unavailable(format!("the fencing token sequence {sequence} is busy, or keeps being reset")))
}

/// Creates the sequence if it is missing, checks it, and sets the lowest token that the session accepts. Returns the
/// increment.
async fn check_sequence(session: &mut MsSqlSession, sequence: &str) -> Result<i64> {
    if let Some(refusal) = session.sequence_refusal().await? {
        return Err(refusal.into_error());
    }
    // `TIME` returns milliseconds, and tokens count microseconds.
    let now = session.query_number(TIME, &[]).await?.saturating_mul(1000);
    let least = session.tokens().floor(0).least();
    let mut settings = settings(session, sequence).await?;
    if settings.is_none() {
        // `least` exceeds 1 only if this client has already had a token, so the sequence once existed.
        if least > 1 {
            session.tokens().record_gap();
            logs::warn!(lock.backend = "mssql", sequence, "the fencing token sequence was dropped; recreating it");
        }
        create(session, sequence, now.max(least)).await?;
        settings = self::settings(session, sequence).await?;
    }
    let settings = settings.filter(Settings::is_increasing).ok_or_else(|| unusable(sequence).into_error())?;
    if !settings.fits_clock {
        return Err(too_small(sequence).into_error());
    }
    session.min_token = Some(now);
    Ok(settings.increment)
}

/// Returns the refusal of a sequence that is hidden, or whose numbers can fall.
pub(crate) fn unusable(sequence: &str) -> Refusal {
    Refusal {
        harm: format!("the sequence {sequence} can't be used for fencing tokens"),
        way_out: "use an ascending sequence with MINVALUE 1 and NO CYCLE, and grant UPDATE on it".into(),
    }
}

/// Returns the refusal of a sequence that can't be advanced to the server's time.
pub(crate) fn too_small(sequence: &str) -> Refusal {
    Refusal {
        harm: format!("the maximum of {sequence} is too low for the clock, so tokens could repeat after a restore"),
        way_out: "drop it, or replace it with a bigint sequence without MAXVALUE".into(),
    }
}

/// Advances the sequence so that its next number is at least `least`. Does nothing if the wait for [`RAISE_LOCK`] times
/// out.
async fn raise(session: &mut MsSqlSession, sequence: &str, least: u64, increment: i64) -> Result<()> {
    let target = Value::BigInt(i64::try_from(least - 1).unwrap_or(i64::MAX));
    let parameters = [RAISE_LOCK.into(), sequence.into(), target, Value::BigInt(increment)];
    if let Err(failure) = session.rows(&statements::raise(sequence), &parameters).await {
        session.undo_grant(RAISE_LOCK).await;
        return Err(failure::statement_error(failure));
    }
    Ok(())
}

/// The settings and current value of a sequence.
pub(crate) struct Settings {
    increment: i64,
    minimum: i64,
    cycles: bool,
    /// Whether the maximum leaves room for clock-based tokens.
    pub(crate) fits_clock: bool,
    /// The last number that the sequence returned.
    pub(crate) last: Option<u64>,
}

impl Settings {
    /// Returns whether the sequence ascends, is never negative and doesn't cycle, as fencing tokens require.
    pub(crate) fn is_increasing(&self) -> bool {
        self.increment > 0 && self.minimum >= 0 && !self.cycles
    }
}

/// Returns the settings of a sequence, or `None` if it doesn't exist or isn't visible to the login.
pub(crate) async fn settings(session: &mut MsSqlSession, sequence: &str) -> Result<Option<Settings>> {
    let rows = session.rows(SEQUENCE, &[sequence.into()]).await.map_err(failure::statement_error)?;
    let Some(row) = rows.first() else { return Ok(None) };
    let number = |column: usize| row.get(column).and_then(Value::number);
    Ok(Some(Settings {
        increment: number(0).unwrap_or(0),
        minimum: number(1).unwrap_or(-1),
        cycles: number(2) != Some(0),
        // The maximum is NULL if it exceeds a bigint.
        fits_clock: number(4).is_none_or(|maximum| maximum >= MIN_CLOCK_MAXVALUE),
        last: number(3).and_then(|last| u64::try_from(last).ok()),
    }))
}

/// Creates the sequence. Succeeds if another client has just created it.
async fn create(session: &mut MsSqlSession, sequence: &str, first: u64) -> Result<()> {
    let sql = statements::create_sequence(sequence, i64::try_from(first).unwrap_or(i64::MAX));
    match session.rows(&sql, &[]).await {
        Ok(_) => Ok(()),
        Err(failure) if failure.is_duplicate_object() => Ok(()),
        Err(failure) => Err(failure::statement_error(failure).with_advice(format!(
            "fencing tokens need a sequence: ask an administrator to create it ({sql}), and grant UPDATE on it"
        ))),
    }
}
