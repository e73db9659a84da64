//! Distinguishes contention from an outage. A call counts as *contended* only if it had a rival: this process held the
//! lock, or the server refused a request that nothing of this client explains.
//!
//! The [state] of the lock's name makes that decision. This module feeds it, and wakes the tasks that wait for it.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::Notify;

use super::{Engine, Hold, LockQueue};
use crate::Error;
use crate::backend::{AttemptId, Report};
use crate::calls::budget::Call;
use crate::clock::Time;
use crate::sync::lock;

mod state;

pub(super) use state::{LockState, NameState, Proof, Refusal, Stray, Wait, WaitState};

/// The state of one name, which all its lock queues share.
#[derive(Default)]
pub(super) struct Contention {
    state: Mutex<NameState>,
    /// Wakes the calls whose refusal is [not yet known](Refusal::NotYetKnown), or which wait for a stray to end.
    pub(super) changed: Notify,
}

impl Contention {
    pub(super) fn state(&self) -> MutexGuard<'_, NameState> {
        lock(&self.state)
    }

    /// Records an event of a request or a stray.
    pub(super) fn record(&self, event: impl FnOnce(&mut NameState)) {
        event(&mut self.state());
        self.changed.notify_waiters();
    }
}

impl LockQueue {
    /// Gives access to this lock's part of the state.
    pub(super) fn with_state<T>(&self, access: impl FnOnce(&mut LockState) -> T) -> T {
        access(&mut self.contention.state().locks[self.place])
    }

    /// Decides what the refusal of an attempt means to a call that began at `since`, and to the waiters.
    pub(super) fn judge_refusal(&self, id: Option<AttemptId>, since: Time) -> Refusal {
        // Once the waiters have left, their attempt is about to become a stray.
        let id = id.filter(|_| !self.queue().has_task_without_waiters());
        let mut state = self.contention.state();
        let wait = state.locks[self.place].wait_state();
        let refusal = state.judge(self.place, id, since, self.engine.clock.now());
        if state.locks[self.place].wait_state() != wait {
            // The wait has become suspected.
            drop(state);
            self.changed.notify_one();
        }
        refusal
    }

    pub(super) fn is_wait_suspected(&self) -> bool {
        self.with_state(|lock| lock.wait_state() == Some(WaitState::Suspected))
    }

    /// Records that the lock has a holder now.
    pub(super) fn note_rival(&self) {
        self.with_state(|lock| lock.see(Proof::Certain, self.engine.clock.now()));
    }

    /// Returns whether this client's own strays could keep out a call that began at `since`.
    pub(super) fn has_stray(&self, since: Time) -> bool {
        let is_leaving = self.is_wait_suspected() || self.queue().has_task_without_waiters();
        is_leaving || !self.contention.state().proof_at(self.engine.clock.now(), false).covers(since)
    }

    /// Returns whether a stray that counted at `since` or later is still not undone, even if it has lapsed.
    pub(crate) fn has_unsettled(&self, since: Time) -> bool {
        self.contention.state().proof_at(since, true) != Proof::Certain
    }

    /// Returns whether the lock may still be held, because a release or an undo is not confirmed.
    pub(crate) fn is_unconfirmed(&self) -> bool {
        self.contention.state().is_unconfirmed(self.engine.clock.now())
    }

    /// Stops counting a hold, and returns whether a caller had it until now. One that nobody took has kept nobody out.
    pub(super) fn hold_ended(&self, hold: &Hold, had_holder: bool) -> bool {
        self.with_state(|lock| self.end_hold(lock, hold, had_holder))
    }

    fn end_hold(&self, lock: &mut LockState, hold: &Hold, had_holder: bool) -> bool {
        if !hold.is_rival.swap(false, Ordering::AcqRel) {
            return false;
        }
        if had_holder && self.engine.adapter.has_outages && lock.is_at_hold_limit() {
            // Until now, this process's own holds kept its waiters out, so those waits count as contended.
            lock.see(Proof::Certain, self.engine.clock.now());
        }
        lock.holds -= 1;
        had_holder
    }

    /// Makes a stray of the hold that is on its way to a waiter who has left. It is released when its token arrives.
    pub(super) fn disown_hand_off(&self, ticket: u64) {
        // Keep the mutex, so that the release comes after this.
        let mut state = self.contention.state();
        let hand_off = state.locks[self.place].hand_offs.iter().find(|(waiter, _)| *waiter == ticket);
        let Some(hold) = hand_off.and_then(|(_, hold)| hold.upgrade()) else { return };
        hold.disable_hand_off();
        if self.end_hold(&mut state.locks[self.place], &hold, true) {
            state.given_up(hold.id(), self.release_stray(&hold, true), self.engine.clock.now());
        }
        drop(state);
        self.contention.changed.notify_waiters();
    }

    /// Returns whether this lock queue already has as many live holds as the primitive allows.
    pub(super) fn is_at_hold_limit(&self) -> bool {
        self.with_state(|lock| lock.is_at_hold_limit())
    }

    /// Returns whether the lock has been seen taken at or after `since`.
    pub(crate) fn was_contended_since(&self, since: Time) -> bool {
        self.with_state(|lock| lock.seen.covers(since))
    }

    /// Returns whether the lock has been seen taken at or after `since`, or is held by this process now.
    pub(super) fn is_contended_since(&self, since: Time) -> bool {
        if !self.was_contended_since(since) && self.is_held_here() {
            self.note_rival();
        }
        self.was_contended_since(since)
    }

    /// Returns whether this process's own holds keep a new caller from acquiring the lock.
    pub(super) fn is_held_here(&self) -> bool {
        self.contention.state().is_held_here(self.place)
    }

    /// Returns the attempt that waits in the backend's queue.
    pub(super) fn wait(&self) -> Option<Wait> {
        self.with_state(|lock| lock.wait.as_deref().cloned())
    }

    /// Returns whether the enqueued attempt has had an answer after `since`, and is asking again, as after a lost race.
    /// A probe would only be one more rival. Nor would it overtake an attempt that waits inside this process.
    pub(super) fn is_racing_since(&self, since: Time) -> bool {
        self.wait().is_some_and(|Wait { id, call, state }| {
            let is_asking_again = call.is_answered_since(since) && self.contention.state().is_asking(id);
            call.is_in_line() || state == WaitState::Unreported && is_asking_again
        })
    }

    /// Records that the wait at the backend has failed. The rival may leave unnoticed, so older refusals stop counting.
    /// Returns whether there was one at or after `since`.
    pub(super) fn note_outage(&self, error: Error, since: Time) -> bool {
        self.note_failure(self.add_context(error));
        self.with_state(|lock| {
            lock.forget_rivals();
            std::mem::take(&mut lock.seen_before_failure).covers(since)
        })
    }

    pub(super) fn note_failure(&self, error: Error) {
        self.with_state(|lock| lock.failure.replace((self.engine.clock.now(), error)));
    }

    /// Returns the error of the last attempt, if that has failed at or after `since`.
    pub(super) fn failure_since(&self, since: Time) -> Option<Error> {
        self.with_state(|lock| lock.failure.clone()).filter(|(time, _)| *time >= since).map(|(_, error)| error)
    }

    /// Returns whether an attempt has failed, and the lock has not been seen taken since.
    pub(super) fn is_failing(&self) -> bool {
        let failed_at = self.with_state(|lock| lock.failure.as_ref().map(|(time, _)| *time));
        failed_at.is_some_and(|failed_at| !self.is_contended_since(failed_at))
    }

    /// Returns the error for a wait that timed out with no evidence of contention.
    pub(super) fn no_answer(&self, since: Time, limit: Duration) -> Error {
        let bottleneck = || self.wait().and_then(|wait| wait.call.queue_error()).or_else(|| self.bottleneck(since));
        let error = self.failure_since(since).or_else(|| bottleneck().map(Error::silent));
        self.add_context(error.unwrap_or_else(|| {
            Error::unavailable(format!("the backend gave no answer within {limit:?}"))
                .with_advice("check that it is running and reachable, or use a longer timeout")
                .silent()
        }))
    }

    /// Makes `id` the attempt that waits in the backend's queue, and forwards the backend's reports about it.
    pub(super) fn begin_wait(self: &Arc<Self>, id: AttemptId, call: &Arc<Call>) -> WaitGuard<'_> {
        lock(&self.engine.enqueued).insert(id, Arc::downgrade(self));
        let now = self.engine.clock.now();
        self.contention.record(|state| {
            let wait = Wait { id, call: call.clone(), state: WaitState::Unreported };
            state.locks[self.place].wait = Some(Box::new(wait));
            // A backend need not report its requests. Then any stray since the wait began may have overlapped them.
            state.sent(id, true, now);
            state.refused(id);
        });
        WaitGuard(self, id)
    }

    /// Handles a backend's report about a request of the attempt that waits.
    pub(super) fn wait_reported(self: &Arc<Self>, id: AttemptId, report: Report) {
        let Some(Wait { call, .. }) = self.wait().filter(|wait| wait.id == id) else { return };
        let now = self.engine.clock.now();
        if !matches!(report, Report::Asking) {
            // What follows is a wait for a rival, or a pause.
            call.free_slot(!matches!(report, Report::Failed));
        }
        match report {
            Report::Asking => self.contention.record(|state| state.sent(id, true, now)),
            Report::RivalShown => self.note_rival(),
            Report::Crowded => self.note_failure(self.add_context(Error::crowded())),
            Report::Failed => {
                self.contention.record(|state| state.failed(id));
                self.with_state(|lock| lock.set_wait(WaitState::Doubtful));
                if self.with_state(LockState::forget_rivals) {
                    self.probe_in_background();
                }
            }
            Report::Refused => {
                call.measure();
                self.contention.record(|state| state.refused(id));
                self.with_state(|lock| lock.set_wait(WaitState::Refused));
                let since = self.queue().first_waiter().map_or(Time::ZERO, |waiter| waiter.since);
                if self.judge_refusal(Some(id), since) == Refusal::AskAgain && !self.was_contended_since(since) {
                    self.with_state(|lock| lock.set_wait(WaitState::Doubtful));
                }
                self.log_first_waiter();
            }
        }
    }
}

/// Ends what [`LockQueue::begin_wait`] has begun.
pub(super) struct WaitGuard<'a>(&'a LockQueue, AttemptId);

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        lock(&self.0.engine.enqueued).remove(&self.1);
        self.0.with_state(|lock| lock.wait.take());
    }
}

impl Engine {
    /// Records that an attempt or a hold has no caller any more.
    pub(super) fn add_stray(&self, contention: &Contention, id: AttemptId, stray: Stray) {
        let now = self.clock.now();
        if stray.may_block(true, now) && stray.proof == Proof::Nothing {
            self.unanswered.fetch_add(1, Ordering::Relaxed);
        }
        contention.record(|state| state.given_up(id, stray, now));
    }

    /// Returns how many strays so far may have been grants that no caller got.
    pub(crate) fn unanswered(&self) -> u64 {
        self.unanswered.load(Ordering::Relaxed)
    }
}
