//! Changes the record of one lock. Every operation that writes, from an attempt to a release, is such a *change*.
//!
//! A change repeats these steps until it has a result:
//!
//! 1. **Wait for the lock's [turn](crate::turns).** The change may be done before that, as the guest of another. Or
//!    another's read may have refused it meanwhile.
//! 2. **Get a view** of the record. The first one may be cached, because the write's condition fails if it is outdated.
//! 3. **Settle the writes in doubt.** After an error or a conflict, a write may still have been applied. Each write has
//!    a random *nonce*. If the record has the nonce of such a write, the change ends with that write's result.
//! 4. **Decide.** The operation edits a [`Draft`], and says whether to write it. If so, the guests add their edits.
//! 5. **Write**, on the condition that the record still has the view's version.
//! 6. **Choose what follows** if that fails. The rule is in [`Retries`].
//!
//! Others may have written after a write in doubt, and so replaced its nonce. Step 4 may then get a record that already
//! has the operation's effect, and each operation has to recognize that.
//!
//! While no other process uses the lock, the read and the write may each be part of a [batch](crate::batch). Once that
//! has changed, or the change has lost a race, it goes alone until its end.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::{BackendError, Budget, operation_limit, within};
use pilotman_core::clock::{Sleep, Time};
use pilotman_core::unstable::retry::Backoff;
use pilotman_core::{Error, Result};

use crate::batch::{MAX_BODY, Seat};
use crate::line::{Need, Step};
use crate::lock::{Lock, SealedWrite, WriteOutcome};
use crate::lock_record::{LockRecord, MAX_BYTES};
use crate::operation::{ChangeKind, Decision, Draft, Guest, Operation};
use crate::requests::allow_another_timeout;
use crate::retries::{Basis, CONFLICT_TIMEOUTS, Next, Retries};
use crate::sender::Sender;
use crate::traffic::Traffic;
use crate::turns::{Guests, Turn};
use crate::view::{SharedView, View};
use crate::{Object, Store, locked};

/// How much longer than two writes a renewal waits for another change of its process.
const RENEWAL_PATIENCE: Duration = Duration::from_millis(50);

/// What a change starts from.
pub(crate) enum Start<V> {
    /// The last state seen, and then a get.
    LastSeen,
    /// The same, with a peek before the first get.
    Peek,
    /// What a watch has just delivered.
    Pushed(Object<V>),
}

impl<S: Store> Lock<S> {
    /// Like [`Self::apply`], for an ordinary change.
    pub(crate) async fn update<T: Send + 'static>(
        &self,
        decide: impl FnMut(&mut Draft<'_, S::Version>) -> Decision<T> + Send + 'static,
    ) -> Result<T> {
        self.apply(ChangeKind::Other, Start::LastSeen, decide).await
    }

    /// Changes the record as `decide` says, and returns the result of the decision that has taken effect.
    pub(crate) async fn apply<T: Send + 'static>(
        &self,
        kind: ChangeKind,
        start: Start<S::Version>,
        decide: impl FnMut(&mut Draft<'_, S::Version>) -> Decision<T> + Send + 'static,
    ) -> Result<T> {
        let mut change = Change::new(self, Operation::new(kind, Box::new(decide)));
        change.run(start).await.map_err(|error| change.operation.mark(error))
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
    guests: Guests<V>,
    decided: Time,
    pause_of_others: Duration,
}

/// Whether a change may send requests.
enum Standing<'a> {
    /// It must wait for the turn first.
    Waiting,
    InTurn(Turn<'a>),
    /// It is a renewal, and has waited long enough.
    OutOfTurn,
}

/// One change, over all its tries.
struct Change<'a, S: Store, T> {
    lock: &'a Lock<S>,
    kind: ChangeKind,
    operation: Arc<Operation<S::Version, T>>,
    standing: Standing<'a>,
    /// How many reads of the lock had begun before the change.
    earlier_reads: u64,
    sender: Sender<'a, S>,
    /// A view that needs no request, until the first try takes it.
    first_view: Option<Seen<S>>,
    may_peek: bool,
    /// The view of the last try, if that was current.
    previous: Option<SharedView<S>>,
    retries: Retries,
    /// The pauses after errors.
    pauses: Backoff,
}

impl<'a, S: Store, T: Send + 'static> Change<'a, S, T> {
    fn new(lock: &'a Lock<S>, operation: Operation<S::Version, T>) -> Self {
        let mut sender = lock.requests.sender();
        sender.announce();
        Self {
            lock,
            kind: operation.kind,
            operation: Arc::new(operation),
            standing: Standing::Waiting,
            earlier_reads: lock.count_reads(),
            sender,
            first_view: None,
            may_peek: false,
            previous: None,
            retries: Retries::new(Time::NEVER, false),
            pauses: Backoff::default(),
        }
    }

    async fn run(&mut self, start: Start<S::Version>) -> Result<T> {
        let mut start = Some(start);
        loop {
            self.take_turn().await?;
            if let Some(result) = self.operation.take_result() {
                return Ok(result);
            }
            if let Some(start) = start.take() {
                if let Some(result) = self.refusal_by_shared_read() {
                    return Ok(result);
                }
                self.begin(start).await?;
            }

            let Some(seen) = self.next_view().await? else { continue };
            if let Some(result) = self.settle_doubts(&seen) {
                return Ok(result);
            }

            let (write, result) = {
                let seat = self.line_up_for_write(&seen).await?;
                let nonce = self.lock.requests.nonce();
                let mut draft = self.draft(&seen, &nonce);
                match self.operation.decide(&mut draft) {
                    Decision::Keep(_) if !seen.is_current() => continue,
                    Decision::Keep(result) | Decision::Defer(result) => return Ok(result),
                    // A batch has read a lock that others use. The change reads it again, on a slot of its own.
                    Decision::Write(_) if seat.is_none() && !self.sender.is_entered() => continue,
                    Decision::Write(result) => (self.seal(&seen, draft, seat)?, result),
                }
            };

            let nonce = write.sealed.record.nonce.clone();
            let pause_of_others = write.pause_of_others;
            let ControlFlow::Continue(next) = self.write(&seen, write).await else { return Ok(result) };
            // The error of the last write says by itself whether that write is in doubt.
            if !matches!(next, Next::Fail(_)) {
                self.operation.note_in_doubt(nonce, result);
            }
            self.obey(next, pause_of_others).await?;
        }
    }

    /// Waits until the change may send requests, or is done.
    async fn take_turn(&mut self) -> Result<()> {
        let Standing::Waiting = self.standing else { return Ok(()) };
        let Lock { requests, turns, .. } = self.lock;
        let turn = turns.take(self.operation.clone(), requests.now());
        let turn = if self.kind == ChangeKind::Renewal {
            let patience = self.lock.write_is_overdue_at().since(requests.now()) + RENEWAL_PATIENCE;
            within(&requests.environment().clock, patience, turn).await.transpose()?.flatten()
        } else {
            turn.await?
        };
        self.standing = turn.map_or(Standing::OutOfTurn, Standing::InTurn);
        Ok(())
    }

    /// Ends a single attempt without a request, if a read that began during its wait for the turn leaves it nothing to
    /// write. That read could have been its own. One by one, a line of refusals would move once in each round trip.
    fn refusal_by_shared_read(&self) -> Option<T> {
        if self.kind != ChangeKind::Attempt || self.operation.follows_failure() {
            return None;
        }
        let seen = Seen { view: self.lock.view_after(self.earlier_reads)?, basis: Basis::Current };
        match self.operation.decide(&mut self.draft(&seen, &self.lock.requests.nonce())) {
            Decision::Keep(result) | Decision::Defer(result) => Some(result),
            // A lease counts from the decision, so the attempt decides again once it has a slot.
            Decision::Write(_) => None,
        }
    }

    /// Prepares the first try. The time for conflicts counts from here, and not from the wait for the turn.
    async fn begin(&mut self, start: Start<S::Version>) -> Result<()> {
        let Self { lock, kind, .. } = *self;
        let requests = &lock.requests;
        let may_share = lock.may_share_requests(kind);
        if !may_share {
            // A lease counts from the decision to write, so that must come after the wait for a slot.
            self.sender.enter().await?;
        }

        let gives_up = requests.now().after(requests.environment().operation_timeout * CONFLICT_TIMEOUTS);
        self.retries = match kind {
            ChangeKind::Wait => Retries::for_attempt(Time::NEVER, may_share),
            ChangeKind::Attempt => Retries::for_attempt(gives_up, may_share),
            _ => Retries::new(gives_up, may_share),
        };
        self.may_peek = matches!(start, Start::Peek);
        self.first_view = match start {
            Start::Pushed(object) => lock.pushed_view(object)?.map(|view| Seen { view, basis: Basis::Current }),
            Start::LastSeen | Start::Peek => lock.cached_view().map(|view| Seen { view, basis: Basis::Cached }),
        };
        Ok(())
    }

    /// Returns the view for the next try, or `None` after the pause that the error of a read has asked for.
    async fn next_view(&mut self) -> Result<Option<Seen<S>>> {
        match self.fetch_view().await {
            Ok(seen) => {
                self.previous = seen.is_current().then(|| seen.view.clone());
                Ok(Some(seen))
            }
            Err(error) => self.pause(error).await.map(|()| None),
        }
    }

    /// Returns the result of the write that has produced this view, if the change had a part in it.
    fn settle_doubts(&self, seen: &Seen<S>) -> Option<T> {
        if seen.is_current() {
            let nonce = &seen.view.record.nonce;
            self.lock.turns.confirm(nonce);
            self.operation.confirm(nonce);
        }
        self.operation.take_result()
    }

    async fn fetch_view(&mut self) -> Result<Seen<S>> {
        if let Some(seen) = self.first_view.take() {
            return Ok(seen);
        }
        // Only a get can settle a write that has failed.
        if self.may_peek && !self.operation.follows_failure() {
            self.may_peek = false;
            return Ok(Seen { view: self.lock.peek(&mut self.sender).await?, basis: Basis::Cached });
        }
        let earlier_token = self.previous.as_ref().map(|view| view.record.token);
        let view = self.lock.refresh(&mut self.sender, &mut self.retries, earlier_token).await?;
        let is_unchanged = self.previous.as_ref().is_some_and(|previous| previous.record.nonce == view.record.nonce);
        Ok(Seen { view, basis: if is_unchanged { Basis::Unchanged } else { Basis::Current } })
    }

    /// Waits for a batch, or for the permission to insert. That too must come before the decision, so this assumes that
    /// the change will write. On a lock that nobody else is using, it nearly always does.
    async fn line_up_for_write(&mut self, seen: &Seen<S>) -> Result<Option<Seat<S::Version>>> {
        if self.lock.requests.store.batches().writes.is_none() {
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
        self.sender.enter_for(need).await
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
            follows_failure: false,
            is_current: seen.is_current(),
            is_renewal: false,
            traffic: Traffic::new(
                &requests.settings,
                record,
                *locked(&self.lock.lease),
                requests.round_trip(),
                now,
                store_time,
            ),
            now,
            store_time,
        }
    }

    /// Adds the edits of the guests, and makes the text final.
    fn seal(
        &self,
        seen: &Seen<S>,
        mut draft: Draft<'_, S::Version>,
        seat: Option<Seat<S::Version>>,
    ) -> Result<Write<S::Version>> {
        // Guests stay well below the limit, so that they never make their host's write fail.
        let max_bytes = if seat.is_some() { MAX_BODY } else { MAX_BYTES } * 3 / 4;
        let guests = match self.standing {
            Standing::InTurn(_) => self.lock.turns.invite(self.kind, &mut draft, max_bytes),
            Standing::Waiting | Standing::OutOfTurn => Guests::none(),
        };
        let Draft { mut record, nonce, is_renewal, traffic, now: decided, .. } = draft;
        record.round = Some(traffic.after_write(is_renewal && self.retries.conflicts() == 0));
        match self.lock.seal(&seen.view, record, nonce, seat) {
            Ok(sealed) => Ok(Write { sealed, guests, decided, pause_of_others: traffic.pause_of_others }),
            Err(error) => {
                guests.report(nonce, Err(&error));
                Err(error)
            }
        }
    }

    /// Sends the write. Returns what follows, unless that has succeeded.
    async fn write(&mut self, seen: &Seen<S>, write: Write<S::Version>) -> ControlFlow<(), Next> {
        let Write { sealed, guests, decided, .. } = write;
        let nonce = sealed.record.nonce.clone();
        let new_token = Some(sealed.record.token).filter(|token| *token > seen.view.record.token);
        let is_in_batch = sealed.is_in_batch();
        let outcome = self.lock.write(&mut self.sender, &seen.view, sealed).await;
        guests.report(&nonce, outcome.as_ref().map(|outcome| matches!(outcome, WriteOutcome::Written)));
        match outcome {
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
                ControlFlow::Continue(if is_in_batch {
                    self.retries.after_error_of_batch(error)
                } else {
                    self.retries.after_error(error)
                })
            }
        }
    }

    /// Notes the error of a write that was to replace `record`, and to issue `new_token`.
    fn note_failure(&mut self, error: &Error, record: &LockRecord, new_token: Option<u64>) {
        if !error.has_no_effect() {
            self.operation.note_unknown_outcome();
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
        match next {
            Next::Reread => allow_another_timeout(),
            Next::Retry => {}
            Next::BackOff => self.back_off(pause_of_others).await,
            Next::AwaitRow(time) => {
                self.step_aside();
                self.sleep(time).await;
            }
            Next::Pause(error) => self.pause(error).await?,
            Next::Fail(error) => return Err(error),
        }
        Ok(())
    }

    /// Waits as long as `error` asks, and lets other changes go meanwhile. Returns that error if no time is left.
    async fn pause(&mut self, error: Error) -> Result<()> {
        let requests = &self.lock.requests;
        self.sender = requests.sender();
        self.standing = Standing::Waiting;
        self.pauses.pause(requests.environment(), error).await
    }

    /// Waits after a conflict, to spare the store.
    async fn back_off(&mut self, pause_of_others: Duration) {
        self.step_aside();
        self.pauses = Backoff::default();
        let time = self.back_off_time(pause_of_others);
        for id in self.lock.own_attempts.running() {
            self.lock.requests.environment().events.crowded(id);
        }
        self.sleep(time).await;
    }

    /// Gives the slot back for a pause. An attempt also lets the other changes of its lock go meanwhile.
    fn step_aside(&mut self) {
        self.sender = self.lock.requests.sender();
        if self.kind.is_attempt() {
            self.standing = Standing::Waiting;
        }
    }

    /// Pauses after [`Self::step_aside`]. The store is answering, so the call's timeout stands still.
    async fn sleep(&mut self, time: Duration) {
        Budget::current().allow_pause(time);
        Sleep::new(self.lock.requests.environment().clock.clone(), time).await;
        // The changes that wait for the turn must not take the pause for the store's silence either.
        if let Standing::InTurn(turn) = &mut self.standing {
            turn.record(Some(self.lock.requests.now()));
        }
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
