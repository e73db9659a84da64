//! Durations: each is within the limit, and survives being shown and parsed again.

#![no_main]

use libfuzzer_sys::fuzz_target;
use pilotman::{parse_duration, show_duration};

const CENTURY_SECONDS: u64 = 36_525 * 86_400;

fuzz_target!(|text: &str| {
    let Ok(duration) = parse_duration(text) else { return };
    assert!(duration.as_secs() <= CENTURY_SECONDS, "{duration:?}");
    assert_eq!(parse_duration(&show_duration(duration)).unwrap(), duration);
});
