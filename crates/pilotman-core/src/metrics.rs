//! Metrics, reported through the [`metrics`](https://docs.rs/metrics) facade. Everything here is a no-op without the
//! feature `metrics` or `metrics-0-25`. `metrics.md` lists the names.
//!
//! The `acquired` calls equal the samples in `pilotman_hold_seconds` plus the live guards. Upgrades don't count, and
//! neither do calls that are rejected before any attempt. A call for a free lock counts as a wait if it can't send its
//! request at once, because it then joins the local queue.

use std::time::Duration;

use crate::clock::{Clock, Time};
use crate::{ErrorKind, Result, Target};

/// Evaluates `$report` with each enabled version of the crate as `facade`, because each has its own recorder. A
/// panic of that recorder ends here.
macro_rules! report {
    ($report:expr) => {
        #[cfg(feature = "metrics")]
        {
            use ::metrics as facade;
            crate::logs::shield(|| $report);
        }
        #[cfg(feature = "metrics-0-25")]
        {
            use ::metrics_0_25 as facade;
            crate::logs::shield(|| $report);
        }
    };
}

/// Records the metrics of one lock. Every metric gets the two fields as labels.
#[derive(Clone, Copy)]
#[cfg_attr(not(any(feature = "metrics", feature = "metrics-0-25")), expect(dead_code))]
pub(crate) struct LockMetrics {
    backend: &'static str,
    primitive: &'static str,
}

/// The start of a measured interval. Doesn't read the clock if metrics are disabled.
#[derive(Clone, Copy)]
pub(crate) struct Stopwatch(
    #[cfg_attr(not(any(feature = "metrics", feature = "metrics-0-25")), expect(dead_code))] Time,
);

impl Stopwatch {
    pub(crate) fn start(clock: &dyn Clock) -> Self {
        Self(if cfg!(any(feature = "metrics", feature = "metrics-0-25")) { clock.now() } else { Time::ZERO })
    }
}

#[cfg(any(feature = "metrics", feature = "metrics-0-25"))]
impl Stopwatch {
    fn elapsed(self, clock: &dyn Clock) -> f64 {
        clock.now().since(self.0).as_secs_f64()
    }
}

impl LockMetrics {
    pub(crate) fn new(backend: &'static str, target: &Target) -> Self {
        Self { backend, primitive: target.primitive.as_str() }
    }
}

/// Tracks one acquire call. Dropping it increments the counter for the call's outcome.
pub(crate) struct MeasuredAcquire {
    metrics: LockMetrics,
    outcome: &'static str,
}

impl MeasuredAcquire {
    /// Counts nothing, because the call's next step tracks it again.
    pub(crate) fn goes_on(self) {
        std::mem::forget(self);
    }

    pub(crate) fn ended_with<T>(&mut self, answer: &Result<Option<T>>) {
        self.outcome = match answer {
            Ok(Some(_)) => "acquired",
            Ok(None) => "contended",
            Err(error) => error.kind().as_str(),
        };
    }
}

impl Drop for MeasuredAcquire {
    fn drop(&mut self) {
        self.metrics.attempt(self.outcome);
    }
}

impl LockMetrics {
    /// Starts tracking a call, which counts as cancelled until an outcome is set.
    pub(crate) fn call(self) -> MeasuredAcquire {
        MeasuredAcquire { metrics: self, outcome: ErrorKind::Cancelled.as_str() }
    }
}

#[cfg(any(feature = "metrics", feature = "metrics-0-25"))]
impl LockMetrics {
    pub(crate) fn attempt(self, outcome: &'static str) {
        let Self { backend, primitive } = self;
        report!(facade::counter!("pilotman_attempts_total", "backend" => backend, "primitive" => primitive, "outcome" => outcome)
            .increment(1));
    }

    pub(crate) fn waited(self, since: Stopwatch, clock: &dyn Clock) {
        let Self { backend, primitive } = self;
        report!(
            facade::histogram!("pilotman_wait_seconds", "backend" => backend, "primitive" => primitive)
                .record(since.elapsed(clock))
        );
    }

    pub(crate) fn held(self, since: Stopwatch, clock: &dyn Clock) {
        let Self { backend, primitive } = self;
        report!(
            facade::histogram!("pilotman_hold_seconds", "backend" => backend, "primitive" => primitive)
                .record(since.elapsed(clock))
        );
    }

    pub(crate) fn handed_off(self, since: Stopwatch, clock: &dyn Clock) {
        let Self { backend, primitive } = self;
        report!(
            facade::histogram!("pilotman_hand_off_seconds", "backend" => backend, "primitive" => primitive)
                .record(since.elapsed(clock))
        );
    }

    /// Counts a renewal. `margin` is the time that was left on the lease.
    pub(crate) fn renewal(self, outcome: &'static str, margin: Option<Duration>) {
        let Self { backend, primitive } = self;
        report!(facade::counter!("pilotman_renewals_total", "backend" => backend, "primitive" => primitive, "outcome" => outcome)
            .increment(1));
        if let Some(margin) = margin {
            report!(
                facade::histogram!("pilotman_renewal_margin_seconds", "backend" => backend, "primitive" => primitive)
                    .record(margin.as_secs_f64())
            );
        }
    }

    /// Adds `change` to the gauge of current holds.
    pub(crate) fn holds(self, change: f64) {
        let Self { backend, primitive } = self;
        report!(facade::gauge!("pilotman_holds", "backend" => backend, "primitive" => primitive).increment(change));
    }

    pub(crate) fn lost(self, cause: &'static str) {
        let Self { backend, primitive } = self;
        report!(
            facade::counter!("pilotman_losses_total", "backend" => backend, "primitive" => primitive, "cause" => cause)
                .increment(1)
        );
    }

    pub(crate) fn queue_length(self, waiters: usize) {
        let Self { backend, primitive } = self;
        report!(
            facade::histogram!("pilotman_queue_length", "backend" => backend, "primitive" => primitive)
                .record(waiters as f64)
        );
    }

    pub(crate) fn background_error(self, operation: &'static str) {
        let Self { backend, primitive } = self;
        report!(facade::counter!("pilotman_background_errors_total", "backend" => backend, "primitive" => primitive, "operation" => operation)
            .increment(1));
    }
}

/// Records the metrics of one job. Every metric gets the two fields as labels.
#[derive(Clone, Copy)]
#[cfg_attr(not(any(feature = "metrics", feature = "metrics-0-25")), expect(dead_code))]
pub(crate) struct JobMetrics<'a> {
    backend: &'static str,
    name: &'a str,
}

impl<'a> JobMetrics<'a> {
    pub(crate) fn new(backend: &'static str, name: &'a str) -> Self {
        Self { backend, name }
    }

    pub(crate) fn count(self, outcome: &'static str) {
        self.count_many(outcome, 1);
    }
}

#[cfg(any(feature = "metrics", feature = "metrics-0-25"))]
impl JobMetrics<'_> {
    pub(crate) fn count_many(self, outcome: &'static str, runs: u64) {
        let Self { backend, name } = self;
        report!(facade::counter!("pilotman_job_runs_total", "backend" => backend, "name" => name.to_owned(), "outcome" => outcome)
            .increment(runs));
    }

    pub(crate) fn worked(self, duration: Duration) {
        let Self { backend, name } = self;
        report!(
            facade::histogram!("pilotman_job_run_seconds", "backend" => backend, "name" => name.to_owned())
                .record(duration.as_secs_f64())
        );
    }

    /// Sets the time of the last success, if it is known how long `ago` that was.
    pub(crate) fn last_success(self, clock: &dyn Clock, ago: Option<Duration>) {
        let Self { backend, name } = self;
        let now = clock.wall_time().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
        let Some(time) = ago.and_then(|ago| now.checked_sub(ago)) else { return };
        report!(facade::gauge!("pilotman_job_last_success_timestamp_seconds", "backend" => backend, "name" => name.to_owned())
            .set(time.as_secs_f64()));
    }
}

#[cfg(not(any(feature = "metrics", feature = "metrics-0-25")))]
#[rustfmt::skip]
mod disabled {
    use super::*;

    impl LockMetrics {
        pub(crate) fn attempt(self, _outcome: &'static str) {}
        pub(crate) fn waited(self, _since: Stopwatch, _clock: &dyn Clock) {}
        pub(crate) fn held(self, _since: Stopwatch, _clock: &dyn Clock) {}
        pub(crate) fn handed_off(self, _since: Stopwatch, _clock: &dyn Clock) {}
        pub(crate) fn renewal(self, _outcome: &'static str, _margin: Option<Duration>) {}
        pub(crate) fn holds(self, _change: f64) {}
        pub(crate) fn lost(self, _cause: &'static str) {}
        pub(crate) fn queue_length(self, _waiters: usize) {}
        pub(crate) fn background_error(self, _operation: &'static str) {}
    }

    impl JobMetrics<'_> {
        pub(crate) fn count_many(self, _outcome: &'static str, _runs: u64) {}
        pub(crate) fn worked(self, _duration: Duration) {}
        pub(crate) fn last_success(self, _clock: &dyn Clock, _ago: Option<Duration>) {}
    }
}

/// Registers the metric descriptions. A recorder that is installed later doesn't get them.
pub(crate) fn describe() {
    report!({
        facade::describe_counter!("pilotman_attempts_total", "Acquire calls, by outcome.");
        facade::describe_gauge!("pilotman_holds", "Locks that this process holds.");
        facade::describe_histogram!(
            "pilotman_wait_seconds",
            facade::Unit::Seconds,
            "Time that a call waited for its lock."
        );
        facade::describe_histogram!(
            "pilotman_hold_seconds",
            facade::Unit::Seconds,
            "Time from an acquire to its release."
        );
        facade::describe_histogram!(
            "pilotman_hand_off_seconds",
            facade::Unit::Seconds,
            "Time from a release to the next acquire in the same process."
        );
        facade::describe_counter!("pilotman_renewals_total", "Lease renewals, by outcome.");
        facade::describe_histogram!(
            "pilotman_renewal_margin_seconds",
            facade::Unit::Seconds,
            "Time left on a lease when it was renewed."
        );
        facade::describe_counter!("pilotman_losses_total", "Locks lost before their release, by cause.");
        facade::describe_histogram!(
            "pilotman_queue_length",
            facade::Unit::Count,
            "Local queue length seen by each new waiter."
        );
        facade::describe_counter!("pilotman_background_errors_total", "Errors in background work, by operation.");
        facade::describe_counter!("pilotman_job_runs_total", "Runs of jobs, by outcome.");
        facade::describe_histogram!(
            "pilotman_job_run_seconds",
            facade::Unit::Seconds,
            "Time that the work of a job took."
        );
        facade::describe_gauge!(
            "pilotman_job_last_success_timestamp_seconds",
            facade::Unit::Seconds,
            "When the last successful run ended."
        );
    });
}
