//! Issues fencing tokens from a database sequence.

use pilotman_core::{Error, ErrorKind, Result};

use crate::failure;
use crate::session::OracleSession;
use crate::statements::{self, count, text};

/// The error code when another session has already created the sequence.
const ALREADY_EXISTS: Option<u32> = Some(955);
/// How many times one token request may repair a dropped or reset sequence.
const MAX_REPAIRS: usize = 3;
/// The Julian day of 1970-01-01.
const UNIX_EPOCH_DAY: u64 = 2_440_588;

/// Returns the next token for a lock that this session holds.
pub(crate) async fn next(session: &mut OracleSession) -> Result<u64> {
    let sequence = session.oracle().token_sequence.clone();
    for _ in 0..=MAX_REPAIRS {
        let floor = session.tokens().floor(0);
        match session.run(statements::token(&sequence)).await {
            Ok(outs) => {
                let number = count(&outs, 0).filter(|number| *number > 0).ok_or_else(|| {
                    Error::new(ErrorKind::Internal, "the sequence returned no number for a fencing token")
                        .no_effect(false)
                })?;
                if let Some(token) = session.tokens().accept(number, floor) {
                    return Ok(token);
                }
                let step = time(session).await?.max(floor.least()).saturating_sub(number).max(1);
                session.run(statements::raise(&sequence, step)).await.map_err(|failure| {
                    failure::map_statement_error(session.oracle(), failure).with_advice(format!(
                        "let the owner raise the sequence {sequence} above {}: it was reset, such as by a restore",
                        floor.least()
                    ))
                })?;
            }
            Err(failure) if failure::is_missing(&failure) => {
                if floor.least() > 1 {
                    session.tokens().record_gap();
                    tracing::warn!(
                        lock.backend = "oracle",
                        sequence,
                        "the sequence of the fencing tokens is missing; creating it again, above all earlier tokens"
                    );
                }
                create_sequence(session, &sequence, floor.least()).await?;
            }
            Err(failure) => return Err(failure::map_statement_error(session.oracle(), failure)),
        }
    }
    Err(Error::unavailable(format!("the sequence {sequence} of the fencing tokens keeps being dropped or reset")))
}

/// Returns the database time in microseconds since 1970. A recreated sequence starts at this value, above every token
/// from the old one. Such tokens won't overflow for more than 200 000 years.
async fn time(session: &mut OracleSession) -> Result<u64> {
    let outs = session.run(statements::time()).await;
    let outs = outs.map_err(|failure| failure::map_statement_error(session.oracle(), failure))?;
    let time = text(&outs, 0).as_deref().and_then(parse_time);
    time.ok_or_else(|| Error::unavailable("the database doesn't return its time").no_effect(true))
}

/// Parses a Julian day, seconds and microseconds.
fn parse_time(text: &str) -> Option<u64> {
    let parts: Vec<u64> = text.split_whitespace().map(|part| part.parse().ok()).collect::<Option<_>>()?;
    let [day, seconds, micros] = parts[..] else { return None };
    let seconds = day.checked_sub(UNIX_EPOCH_DAY)?.checked_mul(86_400)?.checked_add(seconds)?;
    seconds.checked_mul(1_000_000)?.checked_add(micros).filter(|time| *time <= i64::MAX as u64 / 2)
}

/// Creates the sequence. Succeeds if another session has created it.
async fn create_sequence(session: &mut OracleSession, sequence: &str, least: u64) -> Result<()> {
    let first = time(session).await?.max(least);
    match session.run(statements::make_sequence(sequence, first)).await {
        Err(failure) if failure.code != ALREADY_EXISTS => {
            let user = session.oracle().user.clone().unwrap_or_else(|| "the user".to_owned());
            Err(failure::map_statement_error(session.oracle(), failure).with_advice(format!(
                "let a database administrator create the sequence for tokens ({}), and grant SELECT on it to {user}",
                statements::sequence_ddl(sequence, first)
            )))
        }
        _ => Ok(()),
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
