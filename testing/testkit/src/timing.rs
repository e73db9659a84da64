//! Timing assertions that tolerate a busy machine.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Ends the name of a test that asserts a latency. `cargo xtask test` runs these tests after all others.
pub const REAL_TIME_SUFFIX: &str = "_in_real_time";

/// Is part of the name of a test that makes load. `cargo xtask test` gives such a test its own servers, and never runs
/// it beside another test that asserts a latency.
pub const LOAD_MARK: &str = "_under_load";

/// Asserts that most of these times are within `limit`, and prints them. On a busy machine, any single time may exceed
/// the limit for reasons unrelated to the test.
///
/// # Panics
///
/// If at least half of the times exceed the limit, or there are none.
#[track_caller]
pub fn mostly_within(what: &str, limit: Duration, times: &[Duration]) {
    let mut sorted = times.to_vec();
    sorted.sort();
    println!("{what}: {sorted:?}, limit {limit:?}");
    assert!(!sorted.is_empty(), "{what}: nothing was measured");
    let median = sorted[sorted.len() / 2];
    assert!(median <= limit, "{what}: {sorted:?} is not mostly within {limit:?}");
}

/// Measures the longest time for which this process was not scheduled. Dropping this value ends the measurement.
#[derive(Debug)]
pub struct Stalls(Arc<StallState>);

#[derive(Debug, Default)]
struct StallState {
    longest_nanos: AtomicU64,
    should_stop: AtomicBool,
}

impl Stalls {
    /// Starts a thread that wakes every 10 ms and records how late it is.
    pub fn watch() -> Self {
        const PAUSE: Duration = Duration::from_millis(10);
        let state = Arc::new(StallState::default());
        let (shared, mut last) = (state.clone(), Instant::now());
        std::thread::spawn(move || {
            while !shared.should_stop.load(Ordering::Relaxed) {
                std::thread::sleep(PAUSE);
                let late = last.elapsed().saturating_sub(PAUSE);
                shared.longest_nanos.fetch_max(late.as_nanos() as u64, Ordering::Relaxed);
                last = Instant::now();
            }
        });
        Self(state)
    }

    /// Returns the longest stall so far.
    pub fn longest(&self) -> Duration {
        Duration::from_nanos(self.0.longest_nanos.load(Ordering::Relaxed))
    }
}

impl Drop for Stalls {
    fn drop(&mut self) {
        self.0.should_stop.store(true, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn stalls_are_measured() {
        let stalls = Stalls::watch();
        let start = Instant::now();
        while stalls.longest().is_zero() {
            assert!(start.elapsed() < MS * 20_000, "no stall was recorded, although every sleep overshoots");
            std::thread::sleep(MS);
        }
    }

    #[test]
    fn single_outlier_is_accepted() {
        mostly_within("latency", MS * 10, &[MS, MS * 100, MS * 10]);
    }

    #[test]
    #[should_panic(expected = "not mostly within 10ms")]
    fn fails_if_most_samples_exceed_limit() {
        mostly_within("latency", MS * 10, &[MS, MS * 100, MS * 11]);
    }
}
