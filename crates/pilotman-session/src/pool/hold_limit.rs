//! Reports a hold as lost before a server that limits its age frees it in silence.

use std::sync::{Arc, OnceLock};
use std::task::{Wake, Waker};

use pilotman_core::LossReason;
use pilotman_core::backend::{AttemptId, Environment, Events};
use pilotman_core::clock::{Alarm, Clock, Time};

use crate::driver::HoldLimit;

/// The end of one hold.
pub(crate) struct HoldDeadline {
    at: Time,
    reason: LossReason,
    clock: Arc<dyn Clock>,
    alarm: OnceLock<Alarm>,
}

impl HoldDeadline {
    /// Returns the deadline of a hold that was granted just now.
    pub(crate) fn new(limit: HoldLimit, environment: &Environment) -> Self {
        let clock = environment.clock.clone();
        Self { at: clock.now().after(limit.duration), reason: limit.reason, clock, alarm: OnceLock::new() }
    }

    /// Returns the reason for the loss once the deadline has passed.
    pub(crate) fn loss(&self) -> Option<LossReason> {
        (self.clock.now() >= self.at).then(|| self.reason.clone())
    }

    /// Reports the loss to the engine at the deadline.
    pub(crate) fn watch(&self, id: AttemptId, events: &Events) {
        let report = LossReport { id, reason: self.reason.clone(), events: events.clone() };
        self.alarm.get_or_init(|| self.clock.arm(self.at, Waker::from(Arc::new(report))));
    }
}

impl Drop for HoldDeadline {
    fn drop(&mut self) {
        if let Some(alarm) = self.alarm.take() {
            self.clock.disarm(alarm);
        }
    }
}

struct LossReport {
    id: AttemptId,
    reason: LossReason,
    events: Events,
}

impl Wake for LossReport {
    fn wake(self: Arc<Self>) {
        self.events.lost(self.id, self.reason.clone());
    }
}
