//! Parsing and formatting of durations.

use std::time::Duration;

use crate::{Error, Result};

/// Each unit, its length in nanoseconds, and its alternative spellings.
const UNITS: [(&str, f64, &[&str]); 7] = [
    ("ns", 1.0, &["nsec"]),
    ("us", 1e3, &["µs", "μs", "usec"]),
    ("ms", 1e6, &["msec", "millis"]),
    ("s", 1e9, &["sec", "secs", "second", "seconds"]),
    ("m", 60e9, &["min", "mins", "minute", "minutes"]),
    ("h", 3600e9, &["hr", "hrs", "hour", "hours"]),
    ("d", 86_400e9, &["day", "days"]),
];

/// Parses a duration such as `500ms`, `1.5s`, `2 min`, `1h30m`, `7d`; a bare number is seconds.
///
/// # Errors
///
/// `Misconfigured` if the text is not a duration, or exceeds 100 years.
pub fn parse_duration(text: &str) -> Result<Duration> {
    match parse_nanos(text.trim()) {
        // A duration of more than 100 years is surely a typo. For shorter ones, an `f64` is precise enough.
        Some(nanos) if nanos <= 100.0 * 365.25 * 86_400e9 => Ok(Duration::from_nanos(nanos.round() as u64)),
        _ => Err(Error::misconfigured("not a duration").with_advice("use a value such as 500ms, 10s, 1.5m or 1h30m")),
    }
}

fn parse_nanos(text: &str) -> Option<f64> {
    let mut sum = 0.0;
    let mut rest = text;
    loop {
        let (number, after) = split_while(rest, |c| c.is_ascii_digit() || c == '.');
        let number: f64 = number.parse().ok()?;
        let (unit, after) = split_while(after.trim_start(), char::is_alphabetic);
        match unit {
            // Only a lone number defaults to seconds: `1m30` is ambiguous.
            "" if rest.len() == text.len() && after.is_empty() => return Some(number * 1e9),
            _ => sum += number * nanos_per_unit(unit)?,
        }
        rest = after.trim_start();
        if rest.is_empty() {
            return Some(sum);
        }
    }
}

fn split_while(text: &str, predicate: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|c| !predicate(c)).unwrap_or(text.len()))
}

fn nanos_per_unit(unit: &str) -> Option<f64> {
    // Reject a capital M, because some programs use it for months.
    let matches = |name: &&str| name.eq_ignore_ascii_case(unit) && unit != "M";
    UNITS.iter().find(|(name, _, others)| matches(name) || others.iter().any(&matches)).map(|unit| unit.1)
}

/// Formats a duration exactly, in a form that [`parse_duration`] accepts.
pub fn show_duration(duration: Duration) -> String {
    let nanos = duration.as_nanos();
    let exact = UNITS.iter().rev().find(|(unit, factor, _)| {
        let factor = *factor as u128;
        nanos >= factor && nanos.is_multiple_of(factor) && *unit != "d"
    });
    match exact {
        Some((unit, factor, _)) => format!("{}{unit}", nanos / *factor as u128),
        None => "0s".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::spell_duration;

    #[test]
    fn spelled_durations_can_be_read_back() {
        for text in ["10ms", "90s", "2 minutes", "1 hour 30 minutes", "8 days", "7 days 1 second", "1 day 0.5 seconds"]
        {
            assert_eq!(spell_duration(parse_duration(text).unwrap()), text);
        }
    }

    #[test]
    fn durations_are_parsed_and_formatted() {
        for (text, millis) in [
            ("10", 10_000),
            ("500ms", 500),
            ("1.5s", 1500),
            ("2m", 120_000),
            ("1h", 3_600_000),
            ("0", 0),
            ("0.25", 250),
            ("1h30m", 5_400_000),
            (" 1h 30 min ", 5_400_000),
            ("1m30.5s", 90_500),
            ("10 Seconds", 10_000),
            ("30S", 30_000),
            ("2 days", 172_800_000),
            ("2000µs", 2),
        ] {
            assert_eq!(parse_duration(text).unwrap(), Duration::from_millis(millis), "{text}");
        }
        for bad in [
            "",
            "s",
            "-1s",
            "1x",
            "ten",
            "1e9s",
            "NaN",
            "inf",
            "9999999999999h",
            "1.2.3s",
            "1m30",
            "5M",
            "00:00:30",
            "1,5s",
            "1h-30m",
            "1 2",
        ] {
            assert!(parse_duration(bad).is_err(), "{bad}");
        }
        for millis in [0, 1, 999, 1000, 1500, 60_000, 90_000, 3_600_000, 86_400_000] {
            let duration = Duration::from_millis(millis);
            assert_eq!(parse_duration(&show_duration(duration)).unwrap(), duration);
        }
    }
}
