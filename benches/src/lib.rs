//! Statistics, clocks and output shared by the benchmarks.

#![forbid(unsafe_code)]

use std::time::Duration;

mod comparison;
pub mod contend;
pub mod history;

pub use comparison::{Comparison, micros_per_pair};

/// An error that aborts a benchmark.
pub type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Prints one result in the format that `cargo xtask bench` parses.
pub fn figure(name: &str, value: f64, unit: &str) {
    println!("{}", serde_json::json!({ "name": name, "value": value, "unit": unit }));
}

/// Releases a guard of the blocking API.
///
/// # Errors
///
/// If the release fails or the lock was lost, which invalidates the measurement.
pub fn release_blocking(guard: pilotman::blocking::Guard) -> Result<(), Failure> {
    check_released(guard.release()?)
}

/// Releases a guard.
///
/// # Errors
///
/// If the release fails or the lock was lost, which invalidates the measurement.
pub async fn release(guard: pilotman::Guard) -> Result<(), Failure> {
    check_released(guard.release().await?)
}

fn check_released(release: pilotman::Release) -> Result<(), Failure> {
    match release {
        pilotman::Release::Released => Ok(()),
        pilotman::Release::AlreadyLost(reason) => Err(format!("the lock was lost: {reason:?}").into()),
    }
}

/// Returns the value below which the given `share` (0 to 1) of the values lie.
///
/// # Panics
///
/// If there are no values.
pub fn quantile(values: &[f64], share: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted[((sorted.len() - 1) as f64 * share).round() as usize]
}

/// Returns the median.
///
/// # Panics
///
/// If there are no values.
pub fn median(values: &[f64]) -> f64 {
    quantile(values, 0.5)
}

/// Converts a duration to milliseconds.
pub fn milliseconds(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

/// Returns the time since boot, which is comparable across processes.
#[cfg(unix)]
pub fn machine_time() -> Duration {
    clock(rustix::time::ClockId::Monotonic)
}

/// Returns the CPU time used by all threads of this process.
#[cfg(unix)]
pub fn processor_time() -> Duration {
    clock(rustix::time::ClockId::ProcessCPUTime)
}

/// Returns the CPU time used by the calling thread.
#[cfg(unix)]
pub fn thread_time() -> Duration {
    clock(rustix::time::ClockId::ThreadCPUTime)
}

#[cfg(unix)]
fn clock(id: rustix::time::ClockId) -> Duration {
    let time = rustix::time::clock_gettime(id);
    // These clocks start at zero and only go forward.
    Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec.unsigned_abs() as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_not_interpolated() {
        let values = [5.0, 1.0, 3.0, 2.0, 4.0];
        assert_eq!((quantile(&values, 0.0), median(&values), quantile(&values, 1.0)), (1.0, 3.0, 5.0));
        assert_eq!(median(&[7.0]), 7.0);
    }

    #[cfg(unix)]
    #[test]
    fn processor_time_and_machine_time_advance() {
        let (machine, processor) = (machine_time(), processor_time());
        let mut sum = 0_u64;
        for i in 0..1_000_000_u64 {
            sum = std::hint::black_box(sum ^ i);
        }
        assert!(processor_time() > processor);
        assert!(machine_time() > machine);
    }
}
