//! How the engine paces and batches its calls to a backend.

use std::time::Duration;

/// The default of [`Tuning::batch_size`].
pub(crate) const DEFAULT_BATCH_SIZE: usize = 1000;

/// How the engine should drive a backend, and the advice that it should give for it. The defaults are safe for every
/// backend.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Tuning {
    /// The shortest pause between two attempts of a waiter that polls. It overrides a shorter
    /// [`retry`](crate::LockOptions::retry). `None`: polling starts at 10 ms.
    pub min_poll_interval: Option<Duration>,
    /// How long a process pauses when it lets the waiters of other processes go first. `None`: the longest poll
    /// interval if waiters poll, and 1 ms otherwise.
    pub yield_pause: Option<Duration>,
    /// How often to make an attempt during a queued wait, if the backend can't notice that the wait has fallen silent.
    pub wait_probe_interval: Option<Duration>,
    /// Replaces the default operation timeout, for a server that can be slow. A lock gets a third of its lease at most.
    pub default_timeout: Option<Duration>,
    /// The most holds or attempts in one call of `renew`, `release` or `abandon`. `None`: 1000. It also limits the
    /// concurrent attempts of one [`acquire_all`](crate::Locks::acquire_all).
    pub batch_size: Option<usize>,
    /// Concurrent attempts share their round trips, so many of them take hardly longer than one.
    pub pipelines_attempts: bool,
    /// The engine limits how many new attempts reach the server at once. A wait must then
    /// [report each refusal](super::Events::contended), which lets the next attempt in.
    pub bounds_attempts: bool,
    /// A single attempt waits behind this process's other requests while the server answers them, for up to 16
    /// operation timeouts. Otherwise it waits for one.
    pub queues_single_attempts: bool,
    /// A release may miss a recent loss, so the engine [verifies](super::Backend::verify) a hold first if its caller
    /// awaits the result. A dropped guard is spared that cost.
    pub verifies_awaited_release: bool,
    /// An attempt can block its thread while another process repairs a local backend's state.
    pub may_block: bool,
    /// Closing makes durable writes, so it can take much longer than a release.
    pub slow_close: bool,
    /// Advice that names the URL option with which this service has the locks or the holds that it lacks now.
    pub way_out: Option<&'static str>,
    /// Advice that names the option which allows a longer lease.
    pub long_lease_advice: Option<&'static str>,
}

impl Tuning {
    pub(crate) fn batch_limit(&self) -> usize {
        self.batch_size.unwrap_or(DEFAULT_BATCH_SIZE).max(1)
    }

    /// Returns the backend's own default for the operation timeout of a lock whose options set this lease.
    pub(crate) fn timeout_for(&self, lease: Option<Duration>) -> Option<Duration> {
        self.default_timeout.map(|timeout| lease.map_or(timeout, |lease| timeout.min(lease / 3)))
    }
}
