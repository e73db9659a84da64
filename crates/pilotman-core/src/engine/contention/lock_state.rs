//! The part of a name's [state](super::state) that belongs to one lock: its holds, its wait, and the rivals it has
//! seen.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::Proof;
use crate::backend::AttemptId;
use crate::calls::budget::Call;
use crate::clock::Time;
use crate::engine::Hold;
use crate::engine::lock_queue::Waiter;
use crate::{Error, Primitive};

/// The attempt that waits in the backend's queue.
#[derive(Clone)]
pub(crate) struct QueuedAttempt {
    pub(crate) id: AttemptId,
    pub(crate) call: Arc<Call>,
    pub(crate) state: WaitState,
    /// When the backend expects the next sign that this wait is alive, or zero if it gets none.
    pub(crate) sign_of_life_due: Time,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitState {
    /// The backend has said nothing yet.
    Unreported,
    /// The server has refused the attempt, and keeps it waiting.
    Refused,
    /// No rival explains the wait, so the server may have granted it in a reply that was lost.
    Unexplained,
    /// An unexplained wait may be why another attempt was refused. The acquire task must abandon it to find out.
    MustAbandon,
}

/// The part of the state that belongs to one primitive with one set of options.
#[derive(Default)]
pub(super) struct LockState {
    /// `None` once the lock is closed, and its place is free.
    primitive: Option<Primitive>,
    /// The number of holds that a caller has, or is about to get.
    holds: u32,
    /// When a server last granted this lock.
    last_grant: Time,
    /// The latest rival that has been seen.
    seen: Proof,
    /// What had been seen before a failure that the backend retries by itself.
    seen_before_failure: Proof,
    /// The time and error of the last failed attempt.
    failure: Option<(Time, Error)>,
    /// Boxed, because most locks never wait.
    wait: Option<Box<QueuedAttempt>>,
    /// Whether a *probe* is in flight: an extra attempt that shows whether the lock is taken.
    is_probing: bool,
    /// What the refusals of single attempts prove about the time at which their requests were sent.
    refused: Proof,
    /// When the single attempt began that the others follow, and when the one before it did.
    lead: Option<Time>,
    last_lead: Option<Time>,
    hand_offs: Vec<HandOff>,
}

/// A hold whose next token is on its way.
pub(super) struct HandOff {
    pub(super) hold: Weak<Hold>,
    /// No later than the request for the token.
    pub(super) began: Time,
    /// The ticket of the waiter that gets the hold.
    pub(super) ticket: u64,
    /// That waiter, if it has taken the place of the one for whom the hand-off began.
    pub(super) successor: Option<Waiter>,
}

impl LockState {
    pub(super) fn new(primitive: Primitive) -> Self {
        Self { primitive: Some(primitive), ..Self::default() }
    }

    pub(super) fn primitive(&self) -> Option<Primitive> {
        self.primitive
    }

    pub(super) fn holds(&self) -> u32 {
        self.holds
    }

    pub(super) fn add_hold(&mut self) {
        self.holds += 1;
    }

    pub(super) fn note_grant(&mut self, now: Time) {
        self.last_grant = now;
    }

    pub(super) fn last_grant(&self) -> Time {
        self.last_grant
    }

    pub(super) fn remove_hold(&mut self) {
        self.holds -= 1;
    }

    /// Records a rival. Even a certain one may leave at any moment, so it counts only up to and including `now`.
    pub(super) fn see(&mut self, proof: Proof, now: Time) {
        self.seen = self.seen.max(proof.min(Proof::Until(now.after(Duration::from_nanos(1)))));
    }

    pub(super) fn has_seen_rival_since(&self, since: Time) -> bool {
        self.seen.covers(since)
    }

    /// Forgets the rivals for good, and returns the latest one.
    pub(super) fn take_rivals(&mut self) -> Proof {
        self.forget_rivals();
        std::mem::take(&mut self.seen_before_failure)
    }

    /// Stops counting the rivals seen so far. Returns whether there was one.
    pub(super) fn forget_rivals(&mut self) -> bool {
        self.seen_before_failure = self.seen_before_failure.max(self.seen);
        std::mem::take(&mut self.seen) != Proof::Nothing
    }

    pub(super) fn is_at_hold_limit(&self) -> bool {
        self.primitive.and_then(Primitive::limit).is_some_and(|limit| self.holds >= limit)
    }

    pub(super) fn wait_state(&self) -> Option<WaitState> {
        self.wait.as_ref().map(|wait| wait.state)
    }

    pub(super) fn set_wait(&mut self, state: WaitState) {
        if let Some(wait) = &mut self.wait {
            wait.state = state;
        }
    }

    pub(super) fn expect_sign_of_life(&mut self, due: Time) {
        if let Some(wait) = &mut self.wait {
            wait.sign_of_life_due = due;
        }
    }

    pub(super) fn wait(&self) -> Option<QueuedAttempt> {
        self.wait.as_deref().cloned()
    }

    pub(super) fn begin_wait(&mut self, id: AttemptId, call: Arc<Call>) {
        self.wait =
            Some(Box::new(QueuedAttempt { id, call, state: WaitState::Unreported, sign_of_life_due: Time::ZERO }));
    }

    /// Returns the wait, so that the caller can drop it outside the mutex.
    pub(super) fn end_wait(&mut self) -> Option<Box<QueuedAttempt>> {
        self.wait.take()
    }

    pub(super) fn failure(&self) -> Option<&(Time, Error)> {
        self.failure.as_ref()
    }

    /// Returns the previous failure, so that the caller can drop it outside the mutex.
    pub(super) fn note_failure(&mut self, now: Time, error: Error) -> Option<(Time, Error)> {
        self.failure.replace((now, error))
    }

    /// Returns `false` if a probe is already in flight.
    pub(super) fn begin_probe(&mut self) -> bool {
        let was_probing = std::mem::replace(&mut self.is_probing, true);
        !was_probing
    }

    pub(super) fn end_probe(&mut self) {
        self.is_probing = false;
    }

    /// Records the refusal of a single attempt. The server may have decided right after the request was `sent`, so the
    /// refusal says nothing to a call that began later.
    pub(super) fn note_refusal(&mut self, proof: Proof, sent: Time) {
        self.refused = self.refused.max(proof.min(Proof::Until(sent)));
    }

    pub(super) fn is_refused_since(&self, since: Time) -> bool {
        self.refused.covers(since)
    }

    pub(super) fn begin_lead(&mut self, now: Time) -> bool {
        let is_free = self.lead.is_none();
        self.lead.get_or_insert(now);
        is_free
    }

    pub(super) fn end_lead(&mut self) {
        self.last_lead = self.lead.take();
    }

    pub(super) fn has_whole_lead_passed_since(&self, since: Time) -> bool {
        self.last_lead > Some(since)
    }

    pub(super) fn begin_hand_off(&mut self, ticket: u64, hold: &Arc<Hold>, now: Time) {
        self.hand_offs.push(HandOff { hold: Arc::downgrade(hold), began: now, ticket, successor: None });
    }

    pub(super) fn end_hand_off(&mut self, hold: &Arc<Hold>) -> Option<HandOff> {
        let index = self.hand_offs.iter().position(|hand_off| hand_off.hold.as_ptr() == Arc::as_ptr(hold))?;
        Some(self.hand_offs.swap_remove(index))
    }

    pub(super) fn hand_off_to(&mut self, ticket: u64) -> Option<&mut HandOff> {
        self.hand_offs.iter_mut().find(|hand_off| hand_off.ticket == ticket)
    }
}
