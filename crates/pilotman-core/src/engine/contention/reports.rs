//! Feeds the state of a name with the backend's reports about the attempt that waits in its queue.

use std::sync::Arc;

use super::{LockState, QueuedAttempt, Refusal, WaitState};
use crate::Error;
use crate::backend::{AttemptId, BackendError, Report};
use crate::calls::budget::Call;
use crate::clock::Time;
use crate::engine::LockQueue;
use crate::sync::lock;

impl LockQueue {
    /// Makes `id` the attempt that waits in the backend's queue, and forwards the backend's reports about it.
    pub(crate) fn begin_wait(self: &Arc<Self>, id: AttemptId, call: &Arc<Call>) -> WaitGuard<'_> {
        lock(&self.engine.enqueued).insert(id, Arc::downgrade(self));
        let now = self.engine.clock.now();
        self.name_state.record(|state| {
            state.lock(self.place).begin_wait(id, call.clone());
            // A backend need not report its requests. Then any stray since the wait began may have overlapped them.
            state.sent(id, true, now);
            state.refused(id);
        });
        WaitGuard(self, id)
    }

    /// Handles a backend's report about a request of the attempt that waits.
    pub(crate) fn wait_reported(self: &Arc<Self>, id: AttemptId, report: Report) {
        let Some(QueuedAttempt { call, .. }) = self.contention().wait().filter(|wait| wait.id == id) else { return };
        let now = self.engine.clock.now();
        if !matches!(report, Report::Asking | Report::StillWaiting(_)) {
            // What follows is a wait for a rival, or a pause.
            call.free_slot(!matches!(report, Report::Failed));
        }

        match report {
            Report::Asking => self.name_state.record(|state| state.sent(id, true, now)),
            Report::StillWaiting(next_within) => {
                self.contention().with_state(|lock| lock.expect_sign_of_life(now.after(next_within)));
            }
            Report::RivalShown => self.contention().note_rival(),
            Report::Crowded => self.contention().note_failure(self.add_context(Error::crowded())),
            Report::Failed => {
                self.name_state.record(|state| state.failed(id));
                self.contention().with_state(|lock| lock.expect_sign_of_life(Time::ZERO));
                self.contention().with_state(|lock| lock.set_wait(WaitState::Unexplained));
                if self.contention().with_state(LockState::forget_rivals) {
                    self.probe_in_background();
                }
            }
            Report::Refused => {
                call.measure();
                self.name_state.record(|state| state.refused(id));
                self.contention().with_state(|lock| lock.set_wait(WaitState::Refused));

                // If only a stray explains the refusal, the wait can be granted as soon as that is undone.
                let since = self.queue().first_waiter().map_or(Time::ZERO, |waiter| waiter.since);
                if self.contention().judge_refusal(Some(id), since) == Refusal::AskAgain
                    && !self.contention().was_contended_since(since)
                {
                    self.contention().with_state(|lock| lock.set_wait(WaitState::Unexplained));
                }
                self.log_first_waiter();
            }
        }
    }
}

/// Ends what [`LockQueue::begin_wait`] has begun.
pub(crate) struct WaitGuard<'a>(&'a LockQueue, AttemptId);

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        lock(&self.0.engine.enqueued).remove(&self.1);
        self.0.contention().with_state(LockState::end_wait);
    }
}
