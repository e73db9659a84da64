//! The rule for a caller that is polled [late](crate::calls::lateness).
//!
//! A late poll leaves a call the time for one request, but no more time to wait for a holder. Otherwise a slow loop
//! over a stream of acquires would fail on a healthy server.

use std::time::Duration;

use super::Wait;
use crate::calls::budget::MAX_TIMEOUTS;
use crate::clock::Time;

/// The time that late polls have given a call.
#[derive(Clone, Copy)]
pub(crate) struct Extension {
    /// The latest of those polls.
    pub(crate) begins: Time,
    pub(crate) ends: Time,
    /// Polls after this time give nothing, or a caller that is always late might never return.
    cutoff: Time,
}

impl Extension {
    pub(crate) fn none() -> Self {
        Self { begins: Time::ZERO, ends: Time::ZERO, cutoff: Time::NEVER }
    }

    /// Records a late poll of a call that began at `since`, and has this operation timeout.
    pub(crate) fn note_late_poll(&mut self, polled: Time, since: Time, wait: Wait, timeout: Duration) {
        let ends = polled.after(wait.request_time(timeout));
        let is_short_of_time = match wait {
            Wait::No => true,
            Wait::For(limit) => ends > since.after(limit),
            Wait::Forever => false,
        };
        if is_short_of_time && polled <= self.cutoff {
            let cutoff = self.cutoff.min(polled.after(timeout.saturating_mul(MAX_TIMEOUTS)));
            *self = Self { begins: polled, ends, cutoff };
        }
    }

    /// Returns when a wait of `limit` that began at `since` ends.
    pub(crate) fn end_of_wait(self, since: Time, limit: Duration) -> Time {
        since.after(limit).max(self.ends)
    }

    pub(crate) fn has_begun(self) -> bool {
        self.cutoff != Time::NEVER
    }

    pub(crate) fn lasts_at(self, now: Time) -> bool {
        now < self.ends
    }

    pub(crate) fn is_used_up(self, now: Time) -> bool {
        now > self.cutoff && !self.lasts_at(now)
    }
}

impl Wait {
    /// Returns the time for one request of this call, given the operation timeout.
    pub(super) fn request_time(self, timeout: Duration) -> Duration {
        match self {
            Self::For(limit) => limit.min(timeout),
            Self::No | Self::Forever => timeout,
        }
    }
}
