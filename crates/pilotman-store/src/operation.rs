//! What a [change](crate::change) wants to do to a record, and what has become of its writes.
//!
//! A write may be [that of another change](crate::turns). So this state is shared, and the decision borrows nothing
//! from its caller.

use std::sync::Mutex;

use pilotman_core::Error;
use pilotman_core::backend::{BackendError, Effect};
use pilotman_core::clock::Time;
use tokio::sync::Notify;

use crate::lock_record::{LockRecord, Stamp};
use crate::locked;
use crate::traffic::Traffic;

/// How a change shares the record with the others of its process.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChangeKind {
    /// Waits only briefly for the others, whose write may be lost.
    Renewal,
    /// Can't report a loss once a write of it has had an unknown outcome.
    Release,
    /// Issues further tokens for a hold.
    Tokens,
    /// Lets the others go first after a conflict.
    Attempt,
    /// An attempt that may have any number of conflicts.
    Wait,
    Other,
}

impl ChangeKind {
    pub(crate) fn is_attempt(self) -> bool {
        matches!(self, Self::Attempt | Self::Wait)
    }

    /// Returns whether the engine runs the change in the background, where only a fault interrupts its write.
    pub(crate) fn outlives_its_caller(self) -> bool {
        matches!(self, Self::Renewal | Self::Release | Self::Tokens)
    }
}

/// A copy of the record for an operation to work on.
pub(crate) struct Draft<'a, V> {
    pub(crate) record: LockRecord,
    pub(crate) version: Option<&'a V>,
    /// The nonce that the write will have.
    pub(crate) nonce: &'a str,
    /// Whether an earlier write of this change has an unknown outcome.
    pub(crate) follows_failure: bool,
    /// Whether the record has just come from a get or a watch. Otherwise it is the last state seen, or from a peek, or
    /// has the edits of other changes.
    pub(crate) is_current: bool,
    /// Whether the write only keeps entries alive.
    pub(crate) is_renewal: bool,
    pub(crate) traffic: Traffic,
    pub(crate) now: Time,
    pub(crate) store_time: Stamp,
}

/// What an operation has decided, with its result.
pub(crate) enum Decision<T> {
    Write(T),
    /// There is nothing to write. No condition checks this decision, so it counts only if the view is current.
    Keep(T),
    /// It is too early to write, even if the record has changed.
    Defer(T),
}

type Decide<V, T> = Box<dyn FnMut(&mut Draft<'_, V>) -> Decision<T> + Send>;

pub(crate) struct Operation<V, T> {
    pub(crate) kind: ChangeKind,
    state: Mutex<State<V, T>>,
    has_result: Notify,
}

struct State<V, T> {
    decide: Decide<V, T>,
    /// The nonce and the result of each write that may have been applied. That includes conflicts, because a client or a
    /// proxy may have sent the write twice.
    in_doubt: Vec<(String, T)>,
    /// How many of those have had no answer that rules them out.
    unknown_outcomes: usize,
    /// The result of the write that is known to have been applied.
    result: Option<T>,
}

impl<V, T> Operation<V, T> {
    pub(crate) fn new(kind: ChangeKind, decide: Decide<V, T>) -> Self {
        let state = State { decide, in_doubt: Vec::new(), unknown_outcomes: 0, result: None };
        Self { kind, state: Mutex::new(state), has_result: Notify::new() }
    }

    pub(crate) fn decide(&self, draft: &mut Draft<'_, V>) -> Decision<T> {
        let mut state = locked(&self.state);
        draft.follows_failure = state.unknown_outcomes > 0;
        draft.is_renewal = self.kind == ChangeKind::Renewal;
        let before = draft.record.progress();
        let decision = (state.decide)(draft);
        // This can't wait for the end of the write. The next guest would take the waiters for dead, and pass them.
        if matches!(decision, Decision::Write(_)) {
            draft.record.call_waiters(before, draft.nonce, draft.now);
        }
        decision
    }

    pub(crate) fn follows_failure(&self) -> bool {
        locked(&self.state).unknown_outcomes > 0
    }

    pub(crate) fn note_unknown_outcome(&self) {
        locked(&self.state).unknown_outcomes += 1;
    }

    pub(crate) fn note_in_doubt(&self, nonce: String, result: T) {
        locked(&self.state).in_doubt.push((nonce, result));
    }

    pub(crate) fn take_result(&self) -> Option<T> {
        locked(&self.state).result.take()
    }

    /// Marks the error that ends the change, so that the engine undoes an attempt that may have taken the lock.
    pub(crate) fn mark(&self, error: Error) -> Error {
        let state = locked(&self.state);
        if state.in_doubt.is_empty() && state.result.is_none() { error } else { error.with_effect(Effect::Unknown) }
    }
}

/// An [`Operation`] as the other changes of its lock see it, whatever its result's type.
pub(crate) trait Guest<V>: Send + Sync {
    fn kind(&self) -> ChangeKind;

    /// Returns whether a write of the operation is known to have been applied.
    fn is_done(&self) -> bool;

    /// Notifies the operation's change once it is done.
    fn done(&self) -> &Notify;

    /// Adds the operation to another's write, if it wants to write. Returns whether it did.
    ///
    /// That write counts as having an unknown outcome until the host reports otherwise, because the host may be dropped.
    fn join(&self, draft: &mut Draft<'_, V>) -> bool;

    /// Reports that the write with this nonce has been applied. Does nothing if the operation had no part in it.
    fn confirm(&self, nonce: &str);

    /// Reports that the store has answered a joined write without applying it.
    fn note_refusal(&self);

    /// Reports that a joined write has failed, and can't have been applied.
    fn forget(&self, nonce: &str);
}

impl<V, T: Send> Guest<V> for Operation<V, T> {
    fn kind(&self) -> ChangeKind {
        self.kind
    }

    fn is_done(&self) -> bool {
        locked(&self.state).result.is_some()
    }

    fn done(&self) -> &Notify {
        &self.has_result
    }

    fn join(&self, draft: &mut Draft<'_, V>) -> bool {
        // The earlier edits may never be stored. So only a decision to write counts, which the condition checks.
        let mut own = Draft { record: draft.record.clone(), is_current: false, ..*draft };
        let Decision::Write(result) = self.decide(&mut own) else { return false };
        draft.record = own.record;
        draft.is_renewal &= own.is_renewal;
        self.note_in_doubt(draft.nonce.to_owned(), result);
        self.note_unknown_outcome();
        true
    }

    fn confirm(&self, nonce: &str) {
        let mut state = locked(&self.state);
        let Some(index) = state.in_doubt.iter().position(|(written, _)| written == nonce) else { return };
        state.result = Some(state.in_doubt.swap_remove(index).1);
        drop(state);
        self.has_result.notify_one();
    }

    fn note_refusal(&self) {
        locked(&self.state).unknown_outcomes -= 1;
    }

    fn forget(&self, nonce: &str) {
        self.note_refusal();
        locked(&self.state).in_doubt.retain(|(written, _)| written != nonce);
    }
}
