//! The caller's side of an acquire. [`acquire`] shows its steps.
//!
//! The future can be dropped at any point without leaking a hold. A caller in line then gives up its place, an
//! [`AttemptGuard`] has its attempt abandoned, and a [`QueuedWait`] leaves the lock queue.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::lock_queue::Waiter;
use super::{LockQueue, Ownership};
use crate::backend::BackendError;
use crate::calls::admission::AttemptSlot;
use crate::calls::lateness::is_late;
use crate::clock::Time;
use crate::engine::route::adapter::{Route, catch_panic};
use crate::select::within;
use crate::{Error, ErrorKind, Result, Verdict, logs};
use attempt::AttemptGuard;
use early_admission::EarlyAdmission;
use extension::Extension;
use first_attempt::{FirstAttempt, UNDECIDED};
use queued_wait::QueuedWait;
use single_attempt::SingleAttempt;
use single_reads::SingleRead;
use time_limit::{Evidence, TimeLimit, no_answer_in_wait};

pub(super) mod admit;
pub(super) mod attempt;
mod call_deadline;
pub(super) mod early_admission;
mod extension;
mod first_attempt;
mod late_polls;
mod queued_wait;
mod shared_refusal;
pub(super) mod single_attempt;
pub(super) mod single_reads;
pub(super) mod task;
pub(super) mod time_limit;

/// How long an acquire waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wait {
    /// One attempt, which is repeated only if a stray may have kept it out.
    No,
    /// At most this long.
    For(Duration),
    /// No time limit.
    Forever,
}

impl Wait {
    pub(crate) fn limit(self) -> Option<Duration> {
        if let Self::For(limit) = self { Some(limit) } else { None }
    }
}

impl From<Duration> for Wait {
    fn from(limit: Duration) -> Self {
        match limit {
            Duration::ZERO => Self::No,
            Duration::MAX => Self::Forever,
            limit => Self::For(limit),
        }
    }
}

/// How a call gets past the other work of its process.
#[derive(Clone, Copy)]
pub(crate) struct Arrival {
    /// Whether the call is *brief*: a single attempt whose time limit includes its waits inside the process.
    pub(crate) is_brief: bool,
    /// Whether the caller has been admitted for another lock of the same call, so that it needn't stand in line again.
    pub(crate) follows_another_lock: bool,
}

impl LockQueue {
    /// Acquires the lock. Returns `None` if it was still taken when the wait ended. A caller with an `early`
    /// admission has stood in line already.
    pub(crate) async fn acquire(
        self: &Arc<Self>,
        wait: Wait,
        arrival: Arrival,
        early: Option<Box<EarlyAdmission>>,
    ) -> Result<Option<Ownership>> {
        let mut call = self.metrics.call();
        let answer = acquire(self, wait, arrival, early).await;
        if let Err(error) = &answer
            && wait == Wait::No
            && !arrival.is_brief
        {
            self.admission().report_silence(error);
        }
        call.ended_with(&answer);
        answer
    }
}

/// The steps that a free lock doesn't need are boxed. That keeps this future small, which is moved several times.
async fn acquire(
    lock_queue: &Arc<LockQueue>,
    wait: Wait,
    arrival: Arrival,
    early: Option<Box<EarlyAdmission>>,
) -> Result<Option<Ownership>> {
    let mut caller = Caller::new(lock_queue, wait, arrival)?;

    // Merged: one request answers the single attempts of many readers.
    let _turn = match caller.meet_other_readers()? {
        SingleRead::Alone(turn) => turn,
        SingleRead::InParty(answer) => return Box::pin(single_reads::await_share(lock_queue, answer)).await,
    };

    // Admitted: the caller takes a slot for its request, and stands in line if none is free.
    let admitted = match early {
        Some(early) => {
            caller.started = early.since;
            caller.leave_line(early.admitted)
        }
        None if caller.try_admit()? => Ok(()),
        None => Box::pin(caller.stand_in_line()).await,
    };
    match admitted {
        Err(_) if caller.is_timed_out_by_rival() => return Ok(None),
        admitted => admitted?,
    }

    // Uncontended: the caller makes one attempt itself, unless another task of this process is ahead.
    let first_attempt = match lock_queue.engine.route() {
        Route::Local(local) => caller.attempt_locally(local)?,
        Route::Direct(direct) => Box::pin(caller.attempt_directly(direct)).await?,
        Route::IoThread => caller.check_timer_and_io().map(|()| UNDECIDED)?,
    };
    let undecided = match first_attempt {
        // Granted.
        FirstAttempt::Acquired(mut ownership) => {
            ownership.mark_received();
            return Ok(Some(ownership));
        }
        // Refused. Only a proven rival ends a call that doesn't wait.
        FirstAttempt::Missed(_, Evidence::Contended) if wait == Wait::No => return Ok(None),
        FirstAttempt::Missed(reserved_ticket, evidence) => Undecided::Missed(reserved_ticket, evidence),
        FirstAttempt::Unproven(attempt) => Undecided::Unproven(Box::new(SingleAttempt::Refused(attempt))),
        // Abandoned. Many callers are late together, and their retries would flood the server.
        FirstAttempt::PolledLate => {
            Box::pin(caller.stand_in_line()).await?;
            Undecided::Missed(None, Evidence::Nothing)
        }
        // Failed. A wait may outlast that.
        FirstAttempt::Failed(error, attempt) if caller.may_outlast(&error) => caller.go_on_after(error, attempt),
        FirstAttempt::Failed(error, attempt) => return Err(Box::pin(caller.give_up(error, attempt)).await),
    };

    // Contended, or not yet known: the I/O thread takes over, and the caller awaits its answer.
    let span = caller.span();
    let answer = Box::pin(span.around(caller.await_answer(undecided))).await;
    caller.check_timeout(&answer)?;
    answer
}

/// One call of [`acquire`].
struct Caller<'a> {
    lock_queue: &'a Arc<LockQueue>,
    wait: Wait,
    arrival: Arrival,
    /// When the call began, if it [is timed](Self::is_timed).
    started: Time,
    extension: Extension,
    /// The right to send the next request.
    slot: Option<AttemptSlot>,
    /// Whether the first attempt had a slot. If it has used that up, the caller gets another without standing in line
    /// again.
    had_slot: bool,
}

/// What the first attempt leaves to the I/O thread. The variants are those of [`FirstAttempt`].
enum Undecided {
    Missed(Option<u64>, Evidence),
    Unproven(Box<SingleAttempt>),
}

impl<'a> Caller<'a> {
    #[inline]
    fn new(lock_queue: &'a Arc<LockQueue>, wait: Wait, arrival: Arrival) -> Result<Self> {
        let engine = &lock_queue.engine;
        engine.check_open()?;
        // Attempt ids must be unguessable, because an id is enough to release its hold.
        engine.random.check().map_err(|error| lock_queue.add_context(error))?;
        let mut caller = Self {
            lock_queue,
            wait,
            arrival,
            started: Time::ZERO,
            extension: Extension::none(),
            slot: None,
            had_slot: false,
        };
        if caller.is_timed() {
            caller.started = engine.clock.now();
        }
        Ok(caller)
    }

    /// Returns whether the start of the call matters. Reading the clock would be much of a local acquire's cost.
    fn is_timed(&self) -> bool {
        matches!(self.wait, Wait::For(_)) || self.lock_queue.engine.adapter.has_outages
    }

    fn check_timer_and_io(&self) -> Result<()> {
        self.lock_queue.engine.check_timer_and_io().map_err(|error| self.lock_queue.add_context(error))
    }

    /// Takes a slot if that needs no wait. Returns `false` if the caller must stand in line.
    #[inline]
    fn try_admit(&mut self) -> Result<bool> {
        let Self { lock_queue, started, .. } = *self;
        if lock_queue.engine.admission.is_none() {
            return Ok(true);
        }
        let admission = lock_queue.admission();
        self.slot = if self.arrival.follows_another_lock {
            admission.readmit(started, started)
        } else {
            admission.try_admit(started, started)
        };
        // A single attempt behind another task may need no request. A caller that waits stands in line even if it will
        // only join the lock queue, or it would overtake earlier ones.
        if self.slot.is_some() || self.wait == Wait::No && !lock_queue.queue().can_reserve() {
            return Ok(true);
        }
        self.check_timer_and_io()?;
        Ok(false)
    }

    async fn stand_in_line(&mut self) -> Result<()> {
        let admission = self.lock_queue.admission();
        let admitted =
            admission.admit_extended(self.started, self.wait, self.arrival.is_brief, &mut self.extension).await;
        self.leave_line(admitted)
    }

    fn leave_line(&mut self, admitted: Result<Option<AttemptSlot>>) -> Result<()> {
        self.slot = admitted?;
        let (Some(slot), Wait::For(limit)) = (&self.slot, self.wait) else { return Ok(()) };
        if let Some(cause) = self.lock_queue.admission().check_time_left(slot, self.started, limit)? {
            self.lock_queue.contention().note_failure(cause);
        }
        Ok(())
    }

    /// Returns when the call began, or went on after a late poll.
    fn resumed(&self) -> Time {
        self.started.max(self.extension.begins)
    }

    /// Returns whether a wait has reached its timeout, and the lock was taken shortly before.
    fn is_timed_out_by_rival(&self) -> bool {
        let Wait::For(limit) = self.wait else { return false };
        let ends = self.started.after(limit);
        let contention = self.lock_queue.contention();
        self.lock_queue.engine.clock.now() >= ends
            && (contention.is_at_hold_limit() || self.lock_queue.has_recent_rival(self.started, ends))
    }

    /// Returns whether to join the lock queue after an error, so that the acquire task decides how long to tolerate it.
    /// On a local backend, that task would just repeat the failed system call, so the options must ask for that.
    fn may_outlast(&self, error: &Error) -> bool {
        let is_server_away = error.is_outage() && self.lock_queue.engine.adapter.has_outages;
        self.wait != Wait::No && (is_server_away || self.lock_queue.should_retry(error))
    }

    /// Ends a failed attempt, and keeps the caller's position in the lock queue.
    fn go_on_after(&self, error: Error, attempt: Option<AttemptGuard>) -> Undecided {
        let reserved_ticket = match attempt {
            Some(attempt) if error.has_no_effect() => attempt.disarm(),
            // Dropping the guard abandons the attempt in the background.
            Some(attempt) => attempt.reserved_ticket(),
            None => None,
        };
        self.lock_queue.contention().note_failure(error);
        Undecided::Missed(reserved_ticket, Evidence::Asked)
    }

    /// Abandons a failed attempt, which the backend may still have granted. Returns its error.
    async fn give_up(&self, error: Error, attempt: Option<AttemptGuard>) -> Error {
        let Some(attempt) = attempt else { return error };
        let clock = &self.lock_queue.engine.clock;
        let time_left = match self.wait {
            Wait::For(limit) => self.started.after(limit).since(clock.now()),
            Wait::No | Wait::Forever => Duration::MAX,
        };
        // If this times out, the cleanup continues in the background.
        within(clock, time_left, attempt.abandon_from_caller(&error)).await;
        error
    }

    fn span(&self) -> logs::Span {
        let LockQueue { spec, engine, .. } = &**self.lock_queue;
        logs::debug_span!(
            "acquire",
            lock.name = spec.target.name.as_str(),
            lock.backend = engine.kind,
            lock.primitive = spec.target.primitive.as_str(),
        )
    }

    async fn await_answer(&mut self, undecided: Undecided) -> Result<Option<Ownership>> {
        if !self.is_timed() {
            self.started = self.lock_queue.engine.clock.now();
        }
        if matches!(undecided, Undecided::Missed(..)) {
            self.replace_used_slot();
        }
        let mut acquired = match undecided {
            Undecided::Unproven(refused) => self.attempt_on_io_thread(Some(refused)).await?,
            Undecided::Missed(..) if self.wait == Wait::No => self.attempt_on_io_thread(None).await?,
            Undecided::Missed(reserved_ticket, evidence) => self.wait_in_queue(reserved_ticket, evidence).await?,
        };
        if let Some(ownership) = &mut acquired {
            ownership.mark_received();
        }
        Ok(acquired)
    }

    fn replace_used_slot(&mut self) {
        if self.had_slot && self.slot.is_none() {
            let now = self.lock_queue.engine.clock.now();
            let since = if self.arrival.is_brief { now } else { self.started };
            self.slot = self.lock_queue.admission().readmit(since, now);
        }
    }

    async fn wait_in_queue(&mut self, reserved_ticket: Option<u64>, evidence: Evidence) -> Result<Option<Ownership>> {
        // A caller that is polled long after its timeout must not add to the load that has delayed it.
        if let Wait::For(limit) = self.wait
            && is_late(self.started.after(limit), self.lock_queue.engine.clock.now())
        {
            let failure = || self.lock_queue.contention().failure_since(self.started);
            let error = || self.lock_queue.add_context(failure().unwrap_or_else(|| no_answer_in_wait(limit)));
            return if self.is_timed_out_by_rival() { Ok(None) } else { Err(error()) };
        }
        self.join_queue(reserved_ticket, evidence)?.await
    }

    fn join_queue(&mut self, reserved_ticket: Option<u64>, evidence: Evidence) -> Result<QueuedWait> {
        let probes_count_from = match &self.slot {
            Some(slot) if evidence == Evidence::Nothing => slot.admitted,
            // After an attempt that has timed out, the first probe is thus due at once.
            _ => self.started,
        };
        let limit = TimeLimit::new(self.lock_queue, self.wait, self.started, probes_count_from, evidence);
        QueuedWait::new(self.lock_queue, limit, self.started, reserved_ticket, evidence, self.slot.take())
    }

    /// Starts a single attempt on the I/O thread, or continues it there after it was `refused`.
    async fn attempt_on_io_thread(&mut self, refused: Option<Box<SingleAttempt>>) -> Result<Option<Ownership>> {
        let slot = self.slot.take();
        let step = refused.map_or_else(|| self.lock_queue.begin_single_attempt(), |refused| *refused);
        if let SingleAttempt::Done(answer) = step {
            return Ok(answer);
        }
        let (answer, receiver) = oneshot::channel();
        let lock_queue = self.lock_queue.clone();
        let mut waiter = Waiter { is_brief: self.arrival.is_brief, ..Waiter::new(answer, self.resumed()) };
        self.lock_queue.engine.spawn(async move {
            let answer = lock_queue.conclude(step, Some(&mut waiter), slot).await;
            waiter.send(answer);
        })?;
        receiver.await.unwrap_or_else(|_| Err(self.lock_queue.add_context(runtime_ended())))
    }

    /// Fails if a wait has timed out, and the backend knows a better reason than `answer`, such as a missing quorum.
    fn check_timeout(&self, answer: &Result<Option<Ownership>>) -> Result<()> {
        let may_be_timeout = match answer {
            Ok(acquired) => acquired.is_none(),
            Err(error) => error.kind() == ErrorKind::Unavailable,
        };
        if !may_be_timeout || !matches!(self.wait, Wait::For(_)) {
            return Ok(());
        }
        let LockQueue { spec, engine, .. } = &**self.lock_queue;
        if let Some(votes) = engine.refusal(spec).filter(|votes| votes.verdict() == Verdict::NoQuorum) {
            let error = Error::new(ErrorKind::NoQuorum, "too few nodes voted before the timeout")
                .with_advice("check the nodes that failed, or wait longer for quarantined nodes");
            return Err(self.lock_queue.add_context(error.with_votes(votes)));
        }
        if let Route::Local(local) = engine.route() {
            catch_panic(|| local.confirm_contention()).map_err(|error| self.lock_queue.add_context(error))?;
        }
        Ok(())
    }
}

/// Returns the error for a waiter whose channel was closed without an answer. That happens when the user's runtime
/// shuts down.
fn runtime_ended() -> Error {
    Error::new(ErrorKind::Closed, "the runtime shut down during the acquire")
}
