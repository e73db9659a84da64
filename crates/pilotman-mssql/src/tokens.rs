//! Fencing tokens from a sequence.

use pilotman_core::{Error, ErrorKind, Result};

use crate::driver::Value;
use crate::failure;
use crate::session::MsSqlSession;
use crate::statements::{self, SEQUENCE, TIME};

/// How many times a dropped or reset sequence is repaired for one token.
const MAX_REPAIRS: usize = 3;

/// Returns a new token for a lock that this session holds.
pub(crate) async fn next(session: &mut MsSqlSession) -> Result<u64> {
    if session.needs_sequence() {
        ensure(session).await?;
    }
    let sequence = session.mssql().quoted_sequence();
    for _ in 0..=MAX_REPAIRS {
        let floor = session.tokens().floor(0);
        match session.value(&statements::next(&sequence), &[]).await {
            Ok(value) => {
                let number = value.as_ref().and_then(Value::number).and_then(|number| u64::try_from(number).ok());
                let number = number.ok_or_else(|| {
                    Error::new(ErrorKind::Internal, "the server returned no number for a fencing token")
                        .no_effect(false)
                })?;
                if let Some(token) = session.tokens().accept(number, floor) {
                    return Ok(token);
                }
                let step = time(session).await?.max(floor.least()).saturating_sub(number).max(1);
                let raised = statements::raise(&sequence, i64::try_from(step).unwrap_or(1));
                session.rows(&raised, &[]).await.map_err(|failure| {
                    failure::statement_error(failure).with_advice(format!(
                        "the sequence {sequence} went back, as after a restore: restart it above {}, or grant ALTER on it",
                        floor.least()
                    ))
                })?;
            }
            Err(failure) if failure.is_missing() => {
                session.tokens().record_gap();
                tracing::warn!(
                    lock.backend = "mssql",
                    sequence,
                    "the sequence of the fencing tokens is gone; creating it again above its earlier numbers"
                );
                make(session, &sequence, floor.least()).await?;
            }
            Err(failure) => return Err(failure::statement_error(failure)),
        }
    }
    Err(Error::unavailable(format!("the sequence {sequence} of the fencing tokens keeps being dropped or reset")))
}

/// Checks once that the sequence exists and its numbers increase. Creates it if it is missing.
async fn ensure(session: &mut MsSqlSession) -> Result<()> {
    let sequence = session.mssql().quoted_sequence();
    let mut settings = settings(session, &sequence).await?;
    if settings.is_none() {
        make(session, &sequence, 1).await?;
        settings = self::settings(session, &sequence).await?;
    }
    match settings {
        Some(settings) if settings.is_increasing() => {
            session.mark_sequence_checked();
            Ok(())
        }
        _ => Err(Error::misconfigured(format!("the sequence {sequence} can't be used for fencing tokens"))
            .with_advice("use a sequence that increases from 0 or more without a cycle, and that the login may see")
            .no_effect(true)),
    }
}

pub(crate) struct Settings {
    increment: i64,
    least: i64,
    cycles: bool,
    /// The last number that the sequence returned.
    pub(crate) last: Option<u64>,
}

impl Settings {
    /// Returns whether the numbers can be fencing tokens.
    pub(crate) fn is_increasing(&self) -> bool {
        self.increment > 0 && self.least >= 0 && !self.cycles
    }
}

/// Returns the settings of a sequence, or `None` if it doesn't exist or isn't visible to the login.
pub(crate) async fn settings(session: &mut MsSqlSession, sequence: &str) -> Result<Option<Settings>> {
    let rows = session.rows(SEQUENCE, &[sequence.into()]).await.map_err(failure::statement_error)?;
    let Some(row) = rows.first() else { return Ok(None) };
    let number = |at: usize| row.get(at).and_then(Value::number);
    Ok(Some(Settings {
        increment: number(0).unwrap_or(0),
        least: number(1).unwrap_or(-1),
        cycles: number(2) != Some(0),
        last: number(3).and_then(|last| u64::try_from(last).ok()),
    }))
}

/// Returns the server's time in microseconds since 1970. A sequence that starts there exceeds all values of an earlier
/// sequence, unless that sequence issued more than one value per microsecond.
async fn time(session: &mut MsSqlSession) -> Result<u64> {
    let time = session.value(TIME, &[]).await.map_err(failure::statement_error)?;
    let millis = time.as_ref().and_then(Value::number).and_then(|millis| u64::try_from(millis).ok());
    let millis = millis.ok_or_else(|| Error::unavailable("the server returned no time").no_effect(true))?;
    Ok(millis.saturating_mul(1000))
}

/// Creates the sequence. It starts with the server's time or `least`, whichever is greater. If several clients do this
/// at once, all but one fail.
async fn make(session: &mut MsSqlSession, sequence: &str, least: u64) -> Result<()> {
    let first = i64::try_from(time(session).await?.max(least)).unwrap_or(i64::MAX);
    let sql = statements::make(sequence, first);
    match session.rows(&sql, &[]).await {
        Ok(_) => Ok(()),
        Err(failure) if failure.exists() => Ok(()),
        Err(failure) => Err(failure::statement_error(failure).with_advice(format!(
            "fencing tokens need a sequence: let an administrator create it ({sql}), and grant UPDATE on it"
        ))),
    }
}
