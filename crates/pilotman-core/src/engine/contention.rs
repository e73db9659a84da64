//! Distinguishes contention from an outage. A call counts as *contended* only if it had a rival: this process held the
//! lock, or the server refused a request that nothing of this client explains.
//!
//! The [state] of the lock's name makes that decision. This module feeds it, and wakes the tasks that wait for it.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::sync::Notify;

use super::lock_queue::Waiter;
use super::queue::Ticketed;
use super::{Engine, Hold, LockQueue};
use crate::Error;
use crate::backend::AttemptId;
use crate::clock::Time;
use crate::sync::lock;

mod lock_state;
mod reports;
mod state;

use lock_state::{LockState, QueuedAttempt, WaitState};
pub(super) use state::{NameState, Proof, Refusal, Stray};

/// The state of one name, which all its lock queues share.
#[derive(Default)]
pub(super) struct SharedNameState {
    state: Mutex<NameState>,
    /// Wakes the calls whose refusal is [not yet known](Refusal::NotYetKnown), or which wait for a stray to end.
    pub(super) changed: Notify,
}

impl SharedNameState {
    pub(super) fn lock(&self) -> MutexGuard<'_, NameState> {
        lock(&self.state)
    }

    /// Records an event of a request or a stray.
    #[inline]
    pub(super) fn record(&self, event: impl FnOnce(&mut NameState)) {
        event(&mut self.lock());
        self.changed.notify_waiters();
    }
}

/// One lock's access to the state of its name. Each method takes the mutex, and gives it back before it returns.
#[derive(Clone, Copy)]
pub(crate) struct Contention<'a> {
    lock_queue: &'a LockQueue,
}

impl<'a> Contention<'a> {
    pub(super) fn of(lock_queue: &'a LockQueue) -> Self {
        Self { lock_queue }
    }

    fn state(self) -> MutexGuard<'a, NameState> {
        self.lock_queue.name_state.lock()
    }

    fn now(self) -> Time {
        self.lock_queue.engine.clock.now()
    }

    /// Gives access to this lock's part of the state.
    fn with_state<T>(self, access: impl FnOnce(&mut LockState) -> T) -> T {
        access(self.state().lock(self.lock_queue.place))
    }

    /// Decides what the refusal of an attempt means to a call that began at `since`, and to the waiters.
    pub(super) fn judge_refusal(self, id: Option<AttemptId>, since: Time) -> Refusal {
        // Once the waiters have left, their attempt is about to become a stray.
        let id = id.filter(|_| !self.lock_queue.queue().has_task_without_waiters());
        let mut state = self.state();
        let wait = state.lock(self.lock_queue.place).wait_state();
        let refusal = state.judge(self.lock_queue.place, id, since, self.now());
        if state.lock(self.lock_queue.place).wait_state() != wait {
            // The acquire task must abandon its wait.
            drop(state);
            self.lock_queue.changed.notify_one();
        }
        refusal
    }

    /// Returns whether the wait at the backend may hold the lock without knowing it.
    pub(super) fn must_abandon_wait(self) -> bool {
        self.with_state(|lock| lock.wait_state() == Some(WaitState::MustAbandon))
    }

    /// Records that the lock has a holder now.
    pub(super) fn note_rival(self) {
        self.with_state(|lock| lock.see(Proof::Certain, self.now()));
    }

    /// Returns whether this client's own strays could keep out a call that began at `since`.
    pub(super) fn has_stray(self, since: Time) -> bool {
        let is_leaving = self.must_abandon_wait() || self.lock_queue.queue().has_task_without_waiters();
        is_leaving || !self.state().proof_at(self.now(), false).covers(since)
    }

    /// Returns whether a stray that counted at `since` or later is still not undone, even if it has lapsed.
    pub(crate) fn has_unsettled(self, since: Time) -> bool {
        self.state().proof_at(since, true) != Proof::Certain
    }

    /// Returns whether the lock may still be held, because a release or an undo is not confirmed.
    pub(crate) fn is_unconfirmed(self) -> bool {
        self.state().is_unconfirmed(self.now())
    }

    /// Frees the lock's place in the state.
    pub(super) fn close(self) {
        self.with_state(std::mem::take);
    }

    /// Returns `false` if a probe is already in flight.
    pub(super) fn begin_probe(self) -> bool {
        self.with_state(LockState::begin_probe)
    }

    pub(super) fn end_probe(self) {
        self.with_state(LockState::end_probe);
    }

    /// Returns whether a rival has kept out a single attempt that was sent after `since`.
    pub(super) fn is_refused_since(self, since: Time) -> bool {
        self.with_state(|lock| lock.is_refused_since(since))
    }

    /// Returns `false` if another single attempt already leads.
    pub(super) fn begin_lead(self) -> bool {
        self.with_state(|lock| lock.begin_lead(self.now()))
    }

    pub(super) fn end_lead(self) {
        self.lock_queue.name_state.record(|state| state.lock(self.lock_queue.place).end_lead());
    }

    /// Returns whether a lead has begun after `since`, and has ended.
    pub(super) fn has_whole_lead_passed_since(self, since: Time) -> bool {
        self.with_state(|lock| lock.has_whole_lead_passed_since(since))
    }

    /// Records that `hold` is on its way to the waiter with this ticket.
    pub(super) fn begin_hand_off(self, ticket: u64, hold: &Arc<Hold>) {
        self.with_state(|lock| lock.begin_hand_off(ticket, hold, self.now()));
    }

    /// Returns the waiter that gets `hold` instead, if the one for whom the hand-off began has left.
    pub(super) fn end_hand_off(self, hold: &Arc<Hold>) -> Option<Ticketed<Waiter>> {
        let hand_off = self.with_state(|lock| lock.end_hand_off(hold))?;
        Some((hand_off.ticket, hand_off.successor?))
    }

    pub(super) fn hold_began(self) {
        self.with_state(|lock| {
            lock.add_hold();
            // Reading the clock would be much of a local acquire's cost.
            if self.lock_queue.engine.adapter.has_outages {
                lock.note_grant(self.now());
            }
        });
    }

    /// Returns when a server last granted this lock to this process.
    pub(super) fn last_grant(self) -> Time {
        self.with_state(|lock| lock.last_grant())
    }

    /// Stops counting a hold, and returns whether a caller had it until now. One that nobody took has kept nobody out.
    pub(super) fn hold_ended(self, hold: &Hold, had_holder: bool) -> bool {
        self.with_state(|lock| self.end_hold(lock, hold, had_holder))
    }

    fn end_hold(self, lock: &mut LockState, hold: &Hold, had_holder: bool) -> bool {
        if !hold.is_rival.swap(false, Ordering::AcqRel) {
            return false;
        }
        if had_holder && self.lock_queue.engine.adapter.has_outages && lock.is_at_hold_limit() {
            // Until now, this process's own holds kept its waiters out, so those waits count as contended.
            lock.see(Proof::Certain, self.now());
        }
        lock.remove_hold();
        had_holder
    }

    /// Passes the hold that is on its way to a waiter who has left on to the next one. Under overload, the first waiter
    /// is always about to time out, so each token would otherwise be wasted.
    pub(super) fn leave_hand_off(self, ticket: u64) {
        let mut queue = self.lock_queue.queue();
        let mut state = self.state();
        let Some(hand_off) = state.lock(self.lock_queue.place).hand_off_to(ticket) else { return };
        // If the lock admits several holders, others may have got newer tokens before a later waiter arrived.
        let is_exclusive = self.lock_queue.spec.target.primitive.limit() == Some(1);
        let Some((ticket, successor)) = queue.take_successor(|waiter| is_exclusive || waiter.since <= hand_off.began)
        else {
            let hold = hand_off.hold.upgrade();
            drop(queue);
            return hold.map_or((), |hold| self.disown(state, &hold));
        };
        hand_off.ticket = ticket;
        let departed = hand_off.successor.replace(successor);
        drop((state, queue));
        drop(departed);
        // The acquire task may no longer be needed.
        self.lock_queue.changed.notify_one();
    }

    /// Makes a stray of a hold that is on its way to nobody. It is released when its token arrives.
    fn disown(self, mut state: MutexGuard<'_, NameState>, hold: &Arc<Hold>) {
        // Keep the mutex until the stray is recorded. Otherwise the release could finish first, and nothing would
        // settle the stray: refusals would prove no rival until it lapses.
        hold.disable_hand_off();
        if self.end_hold(state.lock(self.lock_queue.place), hold, true) {
            state.given_up(hold.id(), self.lock_queue.release_stray(hold, true), self.now());
        }
        drop(state);
        self.lock_queue.name_state.changed.notify_waiters();
    }

    /// Returns whether this lock queue already has as many live holds as the primitive allows.
    pub(super) fn is_at_hold_limit(self) -> bool {
        self.with_state(|lock| lock.is_at_hold_limit())
    }

    /// Returns whether the lock has been seen taken at or after `since`.
    pub(crate) fn was_contended_since(self, since: Time) -> bool {
        self.with_state(|lock| lock.has_seen_rival_since(since))
    }

    /// Returns whether the lock has been seen taken at or after `since`, or is held by this process now.
    pub(super) fn is_contended_since(self, since: Time) -> bool {
        if !self.was_contended_since(since) && self.is_held_here() {
            self.note_rival();
        }
        self.was_contended_since(since)
    }

    /// Returns whether this process's own holds keep a new caller from acquiring the lock.
    pub(crate) fn is_held_here(self) -> bool {
        self.state().is_held_here(self.lock_queue.place)
    }

    /// Returns the attempt that waits in the backend's queue.
    pub(super) fn wait(self) -> Option<QueuedAttempt> {
        self.with_state(|lock| lock.wait())
    }

    /// Returns whether the enqueued attempt has had an answer after `since`, and is asking again, as after a lost race.
    /// A probe would only be one more rival. Nor would it overtake an attempt that waits inside this process.
    pub(super) fn is_racing_since(self, since: Time) -> bool {
        self.wait().is_some_and(|QueuedAttempt { id, call, state, .. }| {
            let is_asking_again = call.is_answered_since(since) && self.state().is_asking(id);
            call.is_in_line() || state == WaitState::Unreported && is_asking_again
        })
    }

    /// Records that the wait at the backend has failed. The rival may leave unnoticed, so older refusals stop counting.
    /// Returns whether there was one at or after `since`.
    pub(super) fn note_outage(self, error: Error, since: Time) -> bool {
        self.note_failure(self.lock_queue.add_context(error));
        self.with_state(LockState::take_rivals).covers(since)
    }

    pub(super) fn note_failure(self, error: Error) {
        self.with_state(|lock| lock.note_failure(self.now(), error));
    }

    /// Returns the error of the last attempt, if that has failed at or after `since`.
    pub(super) fn failure_since(self, since: Time) -> Option<Error> {
        self.with_state(|lock| lock.failure().cloned()).filter(|(time, _)| *time >= since).map(|(_, error)| error)
    }

    /// Returns whether an attempt has failed, and the lock has not been seen taken since.
    pub(super) fn is_failing(self) -> bool {
        let failed_at = self.with_state(|lock| lock.failure().map(|(time, _)| *time));
        failed_at.is_some_and(|failed_at| !self.is_contended_since(failed_at))
    }
}

impl Engine {
    /// Records that an attempt or a hold has no caller any more.
    pub(super) fn add_stray(&self, name_state: &SharedNameState, id: AttemptId, stray: Stray) {
        let now = self.clock.now();
        if stray.may_block(true, now) && stray.proof == Proof::Nothing {
            self.unanswered.fetch_add(1, Ordering::Relaxed);
        }
        name_state.record(|state| state.given_up(id, stray, now));
    }

    /// Returns how many strays so far may have been grants that no caller got.
    pub(crate) fn unanswered(&self) -> u64 {
        self.unanswered.load(Ordering::Relaxed)
    }
}
