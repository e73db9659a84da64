//! Rules about time that the engine and the backends share.

use std::time::Duration;

/// The longest time that one operation may take.
pub const OPERATION_LIMIT: Duration = Duration::from_secs(2);

/// Returns how long one operation may take: a sixth of the lease, which leaves time for retries, and
/// [`OPERATION_LIMIT`] at most.
pub fn operation_limit(lease: Option<Duration>) -> Duration {
    lease.map_or(OPERATION_LIMIT, |lease| OPERATION_LIMIT.min(lease / 6))
}

/// Returns how much earlier a lease ends for its holder than for others: 1 % for clocks that run at different speeds,
/// and 2 ms for their resolution.
pub fn drift(lease: Duration) -> Duration {
    lease / 100 + Duration::from_millis(2)
}

/// Returns the next pause of a back-off with decorrelated jitter. `random` picks it between `shortest` and three times
/// the `last` pause. It never exceeds `longest`.
pub fn next_pause(random: u64, last: Duration, shortest: Duration, longest: Duration) -> Duration {
    let shortest = shortest.min(longest);
    let span = last.saturating_mul(3).min(longest).saturating_sub(shortest);
    shortest + Duration::from_nanos(random % u64::try_from(span.as_nanos()).unwrap_or(u64::MAX).max(1))
}
