//! Timeout, drift and backoff calculations shared by the engine and the backends.

use std::time::Duration;

use super::Spec;

/// The default operation timeout, unless the lease is short.
pub const OPERATION_LIMIT: Duration = Duration::from_secs(2);

/// Longer operation timeouts are cut to this, so that arithmetic on them can't overflow.
const LONGEST_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

/// The longest outage, such as a server restart, that a wait survives once it has found the lock taken.
pub const SHORT_OUTAGE: Duration = Duration::from_secs(5);

/// Returns the default operation timeout: a sixth of the lease, to leave time for retries, capped at
/// [`OPERATION_LIMIT`]. Backends use [`Spec::operation_timeout`], which also respects the user's setting.
pub fn operation_limit(lease: Option<Duration>) -> Duration {
    lease.map_or(OPERATION_LIMIT, |lease| OPERATION_LIMIT.min(lease / 6))
}

/// Returns the operation timeout for a setting and a lease.
pub(crate) fn operation_timeout(setting: Option<Duration>, lease: Option<Duration>) -> Duration {
    setting.map_or_else(|| operation_limit(lease), |timeout| timeout.min(LONGEST_TIMEOUT))
}

/// Returns how long a backend may keep trying within a `timeout`, if it then wants to report its own reason.
pub fn before_timeout(timeout: Duration) -> Duration {
    timeout - timeout / 4
}

impl Spec {
    /// Returns the [time limit](crate::LockOptions::operation_timeout) for one request about this lock.
    pub fn operation_timeout(&self) -> Duration {
        operation_timeout(self.options.operation_timeout, self.lease)
    }

    /// Returns the time limit for a renewal. It ends before the lease, so that the holder is warned of a hung server.
    pub(crate) fn renewal_timeout(&self) -> Duration {
        self.operation_timeout().min(self.lease.unwrap_or(Duration::MAX) / 2)
    }
}

/// Returns the safety margin that a holder subtracts from its lease: 1 % for clock drift, plus 2 ms for clock
/// resolution.
pub fn drift(lease: Duration) -> Duration {
    lease / 100 + Duration::from_millis(2)
}

/// Returns the next pause of a back-off with decorrelated jitter. `random` selects a value between `shortest` and three
/// times the `last` pause. The result never exceeds `longest`.
pub fn next_pause(random: u64, last: Duration, shortest: Duration, longest: Duration) -> Duration {
    let shortest = shortest.min(longest);
    let span = last.saturating_mul(3).min(longest).saturating_sub(shortest);
    shortest + Duration::from_nanos(random % u64::try_from(span.as_nanos()).unwrap_or(u64::MAX).max(1))
}
