//! Tells a cluster that is replacing its leader from one that is down.
//!
//! Requests fail in the same way in both cases. But a failover ends by itself, and all clients meet it together, so
//! giving up would fail every waiter and leave a job's tick to nobody.

use std::time::Duration;

use super::{Engine, LockQueue};
use crate::backend::{BackendError, Cause, SHORT_OUTAGE};
use crate::clock::Time;
use crate::select::within;
use crate::{Error, logs};

/// How long the members get to answer. They need no leader for that, so silence means that they are down.
const ANSWER_LIMIT: Duration = Duration::from_secs(1);

/// Whether a member answered when the members were last asked.
#[derive(Default)]
pub(super) struct MemberCheck {
    has_answer: bool,
    valid_until: Time,
}

impl LockQueue {
    /// Warns that a wait goes on although its server has become read-only.
    pub(super) fn report_demotion(&self, error: &Error) {
        logs::warn!(
            lock.name = self.spec.target.name.as_str(),
            lock.backend = self.engine.kind,
            %error,
            "waiting for a writable server"
        );
        self.engine.last_demotion.send_replace(Some(self.add_context(error.clone())));
    }
}

impl Engine {
    /// Calls `report` for each [`LockQueue::report_demotion`]. The command needs that, because it shows no traces.
    #[allow(clippy::future_not_send, reason = "the command's futures are not Send")]
    pub(crate) async fn watch_demotions(&self, report: impl Fn(&Error)) -> ! {
        let mut demotions = self.last_demotion.subscribe();
        loop {
            // This can't fail, because `self` has the sender.
            let _ = demotions.changed().await;
            let demotion = demotions.borrow_and_update().clone();
            if let Some(error) = demotion {
                report(&error);
            }
        }
    }

    /// Returns whether `error` belongs to a short outage or a failover, which the caller first met at `since`.
    pub(crate) async fn is_passing_outage(&self, error: &Error, since: Time) -> bool {
        let is_short = error.is_outage() && self.clock.now() < since.after(SHORT_OUTAGE);
        is_short || self.is_failing_over(error, since).await
    }

    /// Returns whether a normal failover explains `error`, in an outage that the caller first met at `since`.
    pub(crate) async fn is_failing_over(&self, error: &Error, since: Time) -> bool {
        if !error.is_outage() {
            return false;
        }
        // The server answers, and only refuses writes. A switchover or a restart of its standby causes that briefly.
        if matches!(error.known_cause(), Some(Cause::ReadOnly | Cause::StuckCommit)) {
            return self.clock.now() < since.after(SHORT_OUTAGE);
        }
        let Some(failover) = self.backend.extensions().failover else { return false };
        if self.clock.now() >= since.after(failover.longest_failover()) {
            return false;
        }
        // Boxed, because this rare path is a part of every wait's future.
        Box::pin(self.any_member_answers()).await
    }

    /// Asks the members, once for all callers that meet the outage together.
    async fn any_member_answers(&self) -> bool {
        let backend = self.backend.clone();
        let clock = self.clock.clone();
        let last_check = self.member_check.clone();
        let ask = async move {
            let Some(failover) = backend.extensions().failover else { return Ok(false) };
            let mut check = last_check.lock().await;
            if clock.now() >= check.valid_until {
                let has_answer = within(&clock, ANSWER_LIMIT, failover.any_member_answers()).await == Some(true);
                // Silence ends waits, so it counts only for the callers that are asking now.
                let validity = if has_answer { SHORT_OUTAGE } else { ANSWER_LIMIT };
                *check = MemberCheck { has_answer, valid_until: clock.now().after(validity) };
            }
            Ok(check.has_answer)
        };
        // Without the I/O runtime, no later request could succeed either.
        self.on_io(ask).await.unwrap_or(false)
    }
}
