//! The rule for a single attempt that is polled [late](crate::calls::lateness).
//!
//! A late poll leaves a single attempt the time for one request. Otherwise a slow loop over a stream of acquires would
//! fail on a healthy server. A wait with a timeout gets nothing, because its caller has said how long it can wait.

use std::time::Duration;

use crate::calls::budget::MAX_TIMEOUTS;
use crate::clock::Time;

/// The time that late polls have given a single attempt.
#[derive(Clone, Copy)]
pub(super) struct Extension {
    /// The latest of those polls.
    pub(super) begins: Time,
    ends: Time,
    /// Polls after this time give nothing, or a caller that is always late might never return.
    cutoff: Time,
}

impl Extension {
    pub(super) fn none() -> Self {
        Self { begins: Time::ZERO, ends: Time::ZERO, cutoff: Time::NEVER }
    }

    /// Records a late poll of a call with this operation timeout.
    pub(super) fn note_late_poll(&mut self, polled: Time, timeout: Duration) {
        if polled <= self.cutoff {
            let cutoff = self.cutoff.min(polled.after(timeout.saturating_mul(MAX_TIMEOUTS)));
            *self = Self { begins: polled, ends: polled.after(timeout), cutoff };
        }
    }

    pub(super) fn has_begun(self) -> bool {
        self.cutoff != Time::NEVER
    }

    pub(super) fn is_used_up(self, now: Time) -> bool {
        now > self.cutoff && now >= self.ends
    }
}
