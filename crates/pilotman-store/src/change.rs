//! Changes the record of one lock. Every operation that writes, from an attempt to a release, is such a *change*.
//!
//! A change repeats these steps until it has a result:
//!
//! 1. **Get a view** of the record. The first one may be cached, because the write's condition fails if it is outdated.
//! 2. **Settle the writes in doubt.** After an error or a conflict, a write may still have been applied. Each write has
//!    a random *nonce*. If the record has the nonce of such a write, the change ends with that write's result.
//! 3. **Decide.** The operation edits a [`Draft`], and says whether to write it.
//! 4. **Write**, on the condition that the record still has the view's version.
//! 5. **Choose what follows** if that fails. The rule is in [`Retries`].
//!
//! Others may have written after a write in doubt, and so replaced its nonce. Step 3 may then get a record that already
//! has the operation's effect, and each operation has to recognize that.
//!
//! While nobody else uses the lock, the read and the write may each be part of a [batch](crate::batch). Once that has
//! changed, or the change has had a conflict, it goes alone until its end.

use std::ops::ControlFlow;
use std::time::Duration;

use pilotman_core::backend::{Budget, operation_limit};
use pilotman_core::clock::{Sleep, Time};
use pilotman_core::unstable::retry::Backoff;
use pilotman_core::{Error, Result};

use crate::batch::Seat;
use crate::line::{Need, Step};
use crate::lock::{Lock, SealedWrite, Turn, WriteOutcome};
use crate::lock_record::{LockRecord, Stamp};
use crate::requests::allow_another_timeout;
use crate::retries::{Basis, CONFLICT_TIMEOUTS, Next, Retries};
use crate::slot::Slot;
use crate::traffic::Traffic;
use crate::view::{SharedView, View};
use crate::{Object, Store, locked};

/// How a change shares the record with the others of its process.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChangeKind {
    /// Waits only briefly for the others, whose write may be lost.
    Renewal,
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
}

/// What a change starts from.
pub(crate) enum Start<V> {
    /// The last state seen, and then a get.
    LastSeen,
    /// The same, with a peek before the first get.
    Peek,
    /// What a watch has just delivered.
    Pushed(Object<V>),
}

/// A copy of the record for an operation to work on.
pub(crate) struct Draft<'a, V> {
    pub(crate) record: LockRecord,
    pub(crate) version: Option<&'a V>,
    /// The nonce that the write will have.
    pub(crate) nonce: &'a str,
    /// Whether an earlier write of this change has failed, and may have been applied.
    pub(crate) follows_failure: bool,
    /// Whether the record has just come from a get or a watch. Otherwise it is the last state seen, or from a peek.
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

impl<S: Store> Lock<S> {
    /// Like [`Self::apply`], for an ordinary change.
    pub(crate) async fn update<T: Send>(
        &self,
        decide: impl FnMut(&mut Draft<'_, S::Version>) -> Decision<T> + Send,
    ) -> Result<T> {
        self.apply(ChangeKind::Other, Start::LastSeen, decide).await
    }

    /// Changes the record as `decide` says, and returns the result of the decision that has taken effect.
    pub(crate) async fn apply<T: Send>(
        &self,
        kind: ChangeKind,
        start: Start<S::Version>,
        mut decide: impl FnMut(&mut Draft<'_, S::Version>) -> Decision<T> + Send,
    ) -> Result<T> {
        let mut change = Change::begin(self, kind, start).await?;
        loop {
            let seen = change.next_view().await?;
            if let Some(result) = change.in_doubt.confirmed_by(&seen) {
                return Ok(result);
            }

            let (write, result) = {
                let seat = change.line_up_for_write(&seen).await?;
                let nonce = self.requests.nonce();
                let mut draft = change.draft(&seen, &nonce);
                match decide(&mut draft) {
                    Decision::Keep(_) if !seen.is_current() => continue,
                    Decision::Keep(result) | Decision::Defer(result) => return Ok(result),
                    // A batch has read a lock that others use. The change reads it again, on a slot of its own.
                    Decision::Write(_) if seat.is_none() && !change.slot.is_entered() => continue,
                    Decision::Write(result) => (change.seal(&seen, draft, seat)?, result),
                }
            };

            let nonce = write.sealed.record.nonce.clone();
            let pause_of_others = write.pause_of_others;
            let ControlFlow::Continue(next) = change.write(&seen, write).await else { return Ok(result) };
            // The error of the last write says by itself whether that write is in doubt.
            if !matches!(next, Next::Fail(_)) {
                change.in_doubt.writes.push((nonce, result));
            }
            change.obey(next, pause_of_others).await?;
        }
    }
}

/// A view, and how far a change can rely on it.
struct Seen<S: Store> {
    view: SharedView<S>,
    basis: Basis,
}

impl<S: Store> Seen<S> {
    fn is_current(&self) -> bool {
        self.basis != Basis::Cached
    }
}

/// A write that a change has decided on.
struct Write<V> {
    sealed: SealedWrite<V>,
    decided: Time,
    pause_of_others: Duration,
}

/// The writes of one change that may have been applied. That includes conflicts, because a client or a proxy may have
/// sent the write twice.
struct InDoubt<T> {
    /// The nonce and the result of each.
    writes: Vec<(String, T)>,
    /// Whether any of them has ended in an error that leaves its outcome open.
    follows_failure: bool,
}

impl<T> InDoubt<T> {
    /// Returns the result of the write that has produced this view, if it is one of these.
    fn confirmed_by<S: Store>(&mut self, seen: &Seen<S>) -> Option<T> {
        if !seen.is_current() {
            return None;
        }
        let index = self.writes.iter().position(|(nonce, _)| *nonce == seen.view.record.nonce)?;
        Some(self.writes.swap_remove(index).1)
    }

    /// Marks the error that ends the change, so that the engine undoes an attempt that may have taken the lock.
    fn mark(&self, error: Error) -> Error {
        if self.writes.is_empty() { error } else { error.may_have_taken_effect() }
    }
}

/// One change, over all its tries.
struct Change<'a, S: Store, T> {
    lock: &'a Lock<S>,
    kind: ChangeKind,
    /// `None` during a pause, and if a renewal goes out of turn.
    turn: Option<Turn<'a>>,
    slot: Slot<'a, S>,
    /// A view that needs no request, until the first try takes it.
    first_view: Option<Seen<S>>,
    may_peek: bool,
    /// The view of the last try, if that was current.
    previous: Option<SharedView<S>>,
    in_doubt: InDoubt<T>,
    retries: Retries,
    /// The pauses after errors.
    pauses: Backoff,
}

impl<'a, S: Store, T: Send> Change<'a, S, T> {
    async fn begin(lock: &'a Lock<S>, kind: ChangeKind, start: Start<S::Version>) -> Result<Self> {
        let requests = &lock.requests;
        let mut slot = requests.slot();
        slot.announce();
        let turn = lock.take_turn(kind).await?;
        let may_share = lock.may_share_requests(kind);
        if !may_share {
            // A lease counts from the decision to write, so that must come after the wait for a slot.
            slot.enter().await?;
        }

        let gives_up = match kind {
            ChangeKind::Wait => Time::NEVER,
            _ => requests.now().after(requests.environment().operation_timeout() * CONFLICT_TIMEOUTS),
        };
        let retries = Retries::new(gives_up, may_share);
        let may_peek = matches!(start, Start::Peek);
        let first_view = match start {
            Start::Pushed(object) => lock.pushed_view(object)?.map(|view| Seen { view, basis: Basis::Current }),
            Start::LastSeen | Start::Peek => lock.cached_view().map(|view| Seen { view, basis: Basis::Cached }),
        };
        let in_doubt = InDoubt { writes: Vec::new(), follows_failure: false };
        let pauses = Backoff::default();
        Ok(Self { lock, kind, turn, slot, first_view, may_peek, previous: None, in_doubt, retries, pauses })
    }

    /// Returns the view for the next try. A read that fails is repeated if its error asks for that.
    async fn next_view(&mut self) -> Result<Seen<S>> {
        loop {
            match self.fetch_view().await {
                Ok(seen) => {
                    self.previous = seen.is_current().then(|| seen.view.clone());
                    return Ok(seen);
                }
                Err(error) => self.pause(error).await.map_err(|error| self.in_doubt.mark(error))?,
            }
        }
    }

    async fn fetch_view(&mut self) -> Result<Seen<S>> {
        if let Some(seen) = self.first_view.take() {
            return Ok(seen);
        }
        // Only a get can settle a write that has failed.
        if self.may_peek && !self.in_doubt.follows_failure {
            self.may_peek = false;
            return Ok(Seen { view: self.lock.peek(&mut self.slot).await?, basis: Basis::Cached });
        }
        let earlier_token = self.previous.as_ref().map(|view| view.record.token);
        let view = self.lock.refresh(&mut self.slot, &mut self.retries, earlier_token).await?;
        let is_unchanged = self.previous.as_ref().is_some_and(|previous| previous.record.nonce == view.record.nonce);
        Ok(Seen { view, basis: if is_unchanged { Basis::Unchanged } else { Basis::Current } })
    }

    /// Waits for a batch, or for the permission to insert. That too must come before the decision, so this assumes that
    /// the change will write. On a lock that nobody else is using, it nearly always does.
    async fn line_up_for_write(&mut self, seen: &Seen<S>) -> Result<Option<Seat<S::Version>>> {
        if self.lock.requests.store.batch_writes().is_none() {
            return Ok(None);
        }
        if !self.lock.may_share_requests(self.kind) {
            self.retries.go_alone();
        }
        let step = if seen.view.version.is_none() { Step::Insert } else { Step::Update };
        let need = Need { step, may_share: self.retries.may_share() };
        if !need.may_share && step == Step::Update {
            return Ok(None);
        }
        self.slot.enter_for(need).await.map_err(|error| self.in_doubt.mark(error))
    }

    fn draft<'v>(&self, seen: &'v Seen<S>, nonce: &'v str) -> Draft<'v, S::Version> {
        let requests = &self.lock.requests;
        let View { record, version, store_time } = &*seen.view;
        let now = requests.now();
        let store_time = requests.store_time().filter(|_| !seen.is_current()).unwrap_or(*store_time);
        Draft {
            record: record.clone(),
            version: version.as_ref(),
            nonce,
            follows_failure: self.in_doubt.follows_failure,
            is_current: seen.is_current(),
            is_renewal: self.kind == ChangeKind::Renewal,
            traffic: Traffic::new::<S>(record, *locked(&self.lock.lease), requests.round_trip(), now, store_time),
            now,
            store_time,
        }
    }

    fn seal(
        &self,
        seen: &Seen<S>,
        draft: Draft<'_, S::Version>,
        seat: Option<Seat<S::Version>>,
    ) -> Result<Write<S::Version>> {
        let Draft { mut record, nonce, is_renewal, traffic, now: decided, .. } = draft;
        record.round = Some(traffic.after_write(is_renewal && self.retries.conflicts() == 0));
        let sealed = self.lock.seal(&seen.view, record, nonce, seat).map_err(|error| self.in_doubt.mark(error))?;
        Ok(Write { sealed, decided, pause_of_others: traffic.pause_of_others })
    }

    /// Sends the write. Returns what follows, unless that has succeeded.
    async fn write(&mut self, seen: &Seen<S>, write: Write<S::Version>) -> ControlFlow<(), Next> {
        let Write { sealed, decided, .. } = write;
        let new_token = Some(sealed.record.token).filter(|token| *token > seen.view.record.token);
        let is_batched_attempt = sealed.is_in_batch() && self.kind.is_attempt();
        match self.lock.write(&mut self.slot, &seen.view, sealed).await {
            Ok(WriteOutcome::Written) => ControlFlow::Break(()),
            Ok(WriteOutcome::Conflict) => ControlFlow::Continue(self.retries.after_conflict(seen.basis, decided)),
            Ok(WriteOutcome::Unsent) => ControlFlow::Continue(self.retries.after_unsent_write()),
            Ok(WriteOutcome::Locked) => {
                // The other renewals of the engine's call wait for this one, so the limit must follow the lease.
                let limit = operation_limit(Some(*locked(&self.lock.lease)));
                let write_time = self.lock.requests.write_time();
                ControlFlow::Continue(self.retries.after_locked_row(seen.basis, decided, write_time, limit))
            }
            Err(error) => {
                self.note_failure(&error, &seen.view.record, new_token);
                ControlFlow::Continue(if is_batched_attempt {
                    self.retries.after_error_of_batched_attempt(error)
                } else {
                    self.retries.after_error(error)
                })
            }
        }
    }

    /// Notes the error of a write that was to replace `record`, and to issue `new_token`.
    fn note_failure(&mut self, error: &Error, record: &LockRecord, new_token: Option<u64>) {
        if !error.has_no_effect() {
            self.in_doubt.follows_failure = true;
            if let Some(token) = new_token {
                self.lock.own_attempts.note_token_in_doubt(token);
            }
        }
        // Some stores allow one write a second to a key. That is no outage while the record keeps changing.
        if error.retry_after().is_some() && self.lock.is_newly_throttled(record) {
            self.pauses = Backoff::default();
            allow_another_timeout();
        }
    }

    /// Waits until the next try may begin, or returns the error that ends the change.
    async fn obey(&mut self, next: Next, pause_of_others: Duration) -> Result<()> {
        let resumed = match next {
            Next::Reread => {
                allow_another_timeout();
                Ok(())
            }
            Next::Retry => Ok(()),
            Next::BackOff => self.back_off(pause_of_others).await,
            Next::AwaitRow(time) => {
                self.step_aside();
                self.return_after(time).await
            }
            Next::Pause(error) => self.pause(error).await,
            Next::Fail(error) => Err(error),
        };
        resumed.map_err(|error| self.in_doubt.mark(error))
    }

    /// Waits as long as `error` asks, and lets other changes go meanwhile. Returns that error if no time is left.
    async fn pause(&mut self, error: Error) -> Result<()> {
        let requests = &self.lock.requests;
        self.slot = requests.slot();
        self.turn = None;
        self.pauses.pause(requests.environment(), error).await?;
        self.turn = self.lock.take_turn(self.kind).await?;
        Ok(())
    }

    /// Waits after a conflict, to spare the store.
    async fn back_off(&mut self, pause_of_others: Duration) -> Result<()> {
        self.step_aside();
        self.pauses = Backoff::default();
        let time = self.back_off_time(pause_of_others);
        for id in self.lock.own_attempts.running() {
            self.lock.requests.environment().events.crowded(id);
        }
        self.return_after(time).await
    }

    /// Gives the slot back for a pause. An attempt also lets the other changes of its lock go meanwhile.
    fn step_aside(&mut self) {
        self.slot = self.lock.requests.slot();
        if self.kind.is_attempt() {
            self.turn = None;
        }
    }

    /// Pauses after [`Self::step_aside`]. The store is answering, so the call's timeout stands still.
    async fn return_after(&mut self, time: Duration) -> Result<()> {
        Budget::current().allow_pause(time);
        Sleep::new(self.lock.requests.environment().clock.clone(), time).await;
        if self.kind.is_attempt() {
            self.turn = self.lock.take_turn(self.kind).await?;
        }
        Ok(())
    }

    /// Returns a random time that grows with the conflicts. It ends early enough to use the pause that other processes
    /// leave after a [round](crate::traffic).
    fn back_off_time(&self, pause_of_others: Duration) -> Duration {
        let requests = &self.lock.requests;
        // That pause must also cover the write that had the conflict, a read and another write.
        let request_time = requests.round_trip() * 3;
        let spare_time = pause_of_others.saturating_sub(request_time).min(pause_of_others / 2);
        let longest = (requests.write_time() * self.retries.conflicts()).min(spare_time);
        longest * (requests.environment().random.next() % 64) as u32 / 64
    }
}
