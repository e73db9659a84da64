//! The limits of a lease, and the shorter lease that a hand-off grants.

use std::time::Duration;

use pilotman_core::backend::drift;
use pilotman_core::clock::Time;

// `RedisBackend` publishes and documents these.
pub(crate) const SHORTEST_LEASE: Duration = Duration::from_millis(100);
pub(crate) const LONGEST_LEASE: Duration = Duration::from_secs(7 * 24 * 60 * 60);
pub(crate) const DEFAULT_LEASE: Duration = Duration::from_secs(30);

/// The minimum *initial lease*. The initial lease is what a hand-off grants: normally only a third of the lease,
/// because the waiter may be hung. The minimum leaves the new holder time to renew.
pub(crate) const MIN_INITIAL_LEASE: Duration = Duration::from_secs(3);

/// Returns the initial lease of a hold that is granted by a hand-off.
pub(crate) fn initial_lease(lease: Duration) -> Duration {
    (lease / 3).max(MIN_INITIAL_LEASE).min(lease)
}

/// Returns the local deadline of a hold granted by a hand-off, allowing for drift.
pub(crate) fn grant_deadline(valid_from: Time, initial_lease: Duration) -> Time {
    valid_from.after(initial_lease).before(drift(initial_lease))
}
