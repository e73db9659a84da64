//! Measures the offset between a server's clock and ours.

use std::time::{Duration, Instant, SystemTime};

use pilotman_core::Result;
use pilotman_core::backend::Finding;
use redis::Value;

use super::server_info::{text, unless_refused};
use crate::node::ServerConnection;

/// The number of `TIME` requests. The one with the shortest round trip is used.
const SAMPLES: usize = 5;
/// The smallest offset, in microseconds, that is worth reporting.
pub(super) const NOTABLE_OFFSET: i64 = 100_000;
/// The smallest offset, in microseconds, that network or scheduling delays can't explain.
pub(super) const LARGE_OFFSET: i64 = 1_000_000;

/// How far a server's clock is ahead of the local one, with the margin of error, in microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Offset {
    pub(super) ahead: i64,
    pub(super) margin: i64,
}

/// Measures the offset. Returns `None` if `TIME` is not allowed.
pub(super) async fn measure(connection: &ServerConnection) -> Result<Option<Offset>> {
    let cmd = redis::cmd("TIME");
    let mut best: Option<Offset> = None;
    for _ in 0..SAMPLES {
        let ours = SystemTime::now();
        let sent = Instant::now();
        let Some(reply) = unless_refused(connection.ask(&cmd).await)? else { return Ok(None) };
        let margin = micros(sent.elapsed()) / 2;
        let Some(server) = parse_time(&reply) else { return Ok(None) };
        let ours = ours.duration_since(SystemTime::UNIX_EPOCH).map_or(0, micros);
        let offset = Offset { ahead: server.saturating_sub(ours.saturating_add(margin)), margin };
        if best.is_none_or(|best| offset.margin < best.margin) {
            best = Some(offset);
        }
    }
    Ok(best)
}

fn micros(duration: Duration) -> i64 {
    i64::try_from(duration.as_micros()).unwrap_or(i64::MAX)
}

pub(super) fn parse_time(reply: &Value) -> Option<i64> {
    let Value::Array(parts) = reply else { return None };
    let number = |at: usize| text(parts.get(at)?)?.parse::<i64>().ok();
    number(0)?.checked_mul(1_000_000)?.checked_add(number(1)?)
}

/// Formats a number of microseconds, without its sign.
pub(super) fn format_micros(micros: i64) -> String {
    let micros = micros.unsigned_abs();
    match micros {
        0..2_000 => format!("{micros} µs"),
        2_000..2_000_000 => format!("{} ms", micros / 1_000),
        _ => format!("{} s", micros / 1_000_000),
    }
}

/// Reports the offset. Leases don't depend on it, but a large offset reveals an unsynchronised clock, which might
/// later jump when it is corrected.
pub(super) fn offset_finding(offset: Offset) -> Finding {
    let min_offset = (offset.ahead.saturating_abs() - offset.margin).max(0);
    let direction = if offset.ahead < 0 { "behind" } else { "ahead of" };
    let message = format!(
        "its clock is {} {direction} ours, give or take {}",
        format_micros(offset.ahead),
        format_micros(offset.margin)
    );
    let advice = "synchronise both clocks with NTP, by slewing: a step forward ends leases early";
    match min_offset {
        LARGE_OFFSET.. => Finding::warning("clock", message).advice(advice),
        NOTABLE_OFFSET.. => Finding::note("clock", message).advice(advice),
        _ => Finding::fine("clock", message),
    }
}

#[cfg(test)]
mod tests {
    use pilotman_core::backend::Severity::{Fine, Note, Warning};

    use super::*;

    #[test]
    fn only_offsets_beyond_the_margin_are_reported() {
        for (ahead, margin, severity) in [
            (0, 10, Fine),
            (90_000, 10, Fine),
            (-150_000, 10, Note),
            (150_000, 60_000, Fine),
            (-3_000_000, 1_000, Warning),
            (i64::MIN, 0, Warning),
        ] {
            assert_eq!(offset_finding(Offset { ahead, margin }).severity, severity, "{ahead} {margin}");
        }
        assert!(offset_finding(Offset { ahead: -3_000_000, margin: 5 }).what.contains("3 s behind ours"));
    }

    #[test]
    fn malformed_time_is_ignored() {
        let bulk = |text: &str| Value::BulkString(text.into());
        assert_eq!(parse_time(&Value::Array(vec![bulk("7"), bulk("8")])), Some(7_000_008));
        for bad in [Value::Nil, Value::Array(vec![]), Value::Array(vec![bulk("7")]), Value::Array(vec![bulk("x"); 2])] {
            assert_eq!(parse_time(&bad), None);
        }
        assert_eq!(parse_time(&Value::Array(vec![bulk(&i64::MAX.to_string()), bulk("1")])), None);
    }
}
