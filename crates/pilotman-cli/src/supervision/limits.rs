//! The times that bound a job's hold. They follow from its options and its backend.

use std::time::Duration;

use pilotman::Error;
#[cfg(unix)]
use pilotman::unstable::{LocksExt, check_lease_bounds};

use super::client::Client;
use super::plan::Plan;
use crate::exit::Failure;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Limits {
    pub(crate) lease: Option<Duration>,
    /// The hold limit in the URL, which the library enforces.
    pub(crate) url_limit: Option<Duration>,
    /// The shorter of that and `--hold-at-most`.
    pub(crate) at_most: Option<Duration>,
    /// How long before the end of the hold the job gets its signal.
    pub(crate) grace: Duration,
}

impl Limits {
    /// Fails if the backend can't serve the options.
    pub(crate) fn new(plan: &Plan, client: &Client<'_>) -> Result<Self, Failure> {
        let url_limit = client.locks.default_options().hold_at_most;
        plan.check_hold_limit(url_limit, "the URL's hold-at-most")?;
        if plan.args.lease.is_some() && client.capabilities.lease.is_none() {
            let error = Error::unsupported("this backend's locks don't expire, so a lease can't be set")
                .with_advice("remove --lease; `run --at-most` limits how long a job may take");
            return Err(error.with_lock(&plan.request.shown()).with_backend(client.locks.backend_kind()).into());
        }
        let lease = client.lease(plan.args.lease);
        let at_most = plan.args.hold_at_most.into_iter().chain(url_limit).min();
        Ok(Self { lease, url_limit, at_most, grace: plan.grace(lease, at_most)? })
    }

    /// Returns why the library would refuse every attempt to take the lock. It says so only at an attempt.
    #[cfg(unix)]
    pub(crate) fn obstacle(&self, client: &Client<'_>) -> Option<String> {
        if let Err(error) = check_lease_bounds(client.locks.backend(), self.lease) {
            return Some(error.to_string());
        }
        let durations = [("hold-at-most", self.url_limit), ("retry", client.locks.default_options().retry)];
        let (option, _) = durations.into_iter().find(|(_, duration)| *duration == Some(Duration::ZERO))?;
        Some(format!("the URL's {option} must be greater than 0"))
    }

    /// Returns how much of the lease must be left so that a new job isn't signalled at once. A hand-off may grant less,
    /// until the first renewal.
    pub(crate) fn lease_needed_to_start(&self) -> Option<Duration> {
        let beyond_grace = self.grace.saturating_add(self.grace / 2);
        // The time left also counts the URL's hold limit, which no renewal extends.
        let within_limit = self.url_limit.unwrap_or(Duration::MAX) / 2;
        // A full lease is renewed only when two thirds of it are left, so don't ask for that much. With `--all`, the
        // first lock can be old enough for this to matter.
        let within_lease = self.lease? / 5 * 3;
        Some(beyond_grace.min(within_limit).min(within_lease))
    }
}
