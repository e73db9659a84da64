//! The caller's side of an acquire. The future can be dropped at any point without leaking a hold.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::sync::oneshot;
use tracing::Instrument;

use super::contention::Refusal;
use super::lock_queue::Waiter;
use super::queue::Queue;
use super::{LockQueue, Ownership, closed_during_wait};
use crate::backend::{DirectBackend, LocalBackend, Outcome};
use crate::calls::admission::AttemptSlot;
use crate::calls::budget::{Call, CallKind, no_answer};
use crate::clock::Time;
use crate::engine::route::adapter::{Route, catch_panic};
use crate::engine::route::request::Answer;
use crate::metrics::Stopwatch;
use crate::select::within;
use crate::{Error, ErrorKind, Result, Verdict};
use attempt::AttemptGuard;
use single_attempt::Step;
use time_limit::{Evidence, GRACE, TimeLimit};

pub(super) mod admit;
pub(super) mod attempt;
pub(super) mod single_attempt;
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
pub(crate) struct Entry {
    /// Whether this is a single attempt whose time limit includes its waits inside the process.
    pub(crate) is_brief: bool,
    /// Whether the caller has already waited for its turn, with another lock.
    pub(crate) is_admitted: bool,
}

/// The result of the attempt that the caller makes before joining the queue.
enum FirstAttempt {
    Acquired(Ownership),
    /// The caller has no hold. Carries its ticket, if any, which keeps its position in the lock queue. Unless the lock
    /// is known to be taken, the I/O thread must ask the backend.
    Missed(Option<u64>, Evidence),
    /// The caller doesn't wait, and a request of this client may be why it was refused.
    Doubtful(Option<AttemptGuard>),
    /// The attempt failed. If the `AttemptGuard` is present, the backend may still have granted the lock.
    Failed(Error, Option<AttemptGuard>),
}

const UNDECIDED: FirstAttempt = FirstAttempt::Missed(None, Evidence::Nothing);

type Receiver = oneshot::Receiver<Result<Option<Ownership>>>;

impl LockQueue {
    /// Acquires the lock. Returns `None` if it was still taken when the wait ended.
    pub(crate) async fn acquire(self: &Arc<Self>, wait: Wait, entry: Entry) -> Result<Option<Ownership>> {
        let mut call = self.metrics.call();
        let answer = self.acquire_without_metrics(wait, entry).await;
        if let Err(error) = &answer
            && wait == Wait::No
            && !entry.is_brief
        {
            self.report_silence(error);
        }
        call.ended_with(&answer);
        answer
    }

    async fn acquire_without_metrics(self: &Arc<Self>, wait: Wait, entry: Entry) -> Result<Option<Ownership>> {
        self.engine.check_open()?;
        // Attempt ids must be unguessable, because an id is enough to release its hold.
        self.engine.random.check().map_err(|error| self.add_context(error))?;
        // Reading the clock would be much of the cost of an acquire on a local backend.
        let is_timed = matches!(wait, Wait::For(_)) || self.engine.adapter.has_outages;
        let started = if is_timed { self.engine.clock.now() } else { Time::ZERO };
        let mut slot =
            if entry.is_admitted { self.readmit(started, started) } else { self.try_admit(started, started) };
        // A caller that will only join the lock queue stands in line too, or it would overtake earlier ones.
        if slot.is_none() && self.engine.admission.is_some() && (wait != Wait::No || self.queue().can_reserve()) {
            self.engine.check_timer_and_io().map_err(|error| self.add_context(error))?;
            slot = match Box::pin(self.admit(started, wait, entry.is_brief)).await {
                Err(_) if self.is_timed_out_by_rival(wait, started) => return Ok(None),
                admitted => admitted?,
            };
        }
        let had_slot = slot.is_some();
        // Box the optional paths to keep this future small: it is moved several times.
        let first = match self.engine.route() {
            Route::Local(local) => self.attempt_locally(local, wait)?,
            Route::Direct(direct) => Box::pin(self.attempt_directly(direct, wait, entry, started, &mut slot)).await?,
            Route::IoThread => {
                self.engine.check_timer_and_io().map_err(|error| self.add_context(error))?;
                UNDECIDED
            }
        };
        let mut step = None;
        let (reserved_ticket, evidence) = match first {
            FirstAttempt::Acquired(mut ownership) => {
                ownership.mark_received();
                return Ok(Some(ownership));
            }
            FirstAttempt::Missed(_, Evidence::Contended) if wait == Wait::No => return Ok(None),
            FirstAttempt::Missed(reserved_ticket, evidence) => (reserved_ticket, evidence),
            FirstAttempt::Doubtful(attempt_guard) => {
                step = Some(Box::new(Step::Refused(attempt_guard)));
                (None, Evidence::Asked)
            }
            // Join the queue and let the acquire task decide how long to tolerate the outage. With a local backend,
            // that task would just repeat the failed system call, so queue only if the options ask for retries.
            FirstAttempt::Failed(error, attempt_guard)
                if wait != Wait::No
                    && (self.should_retry(&error) || error.is_outage() && self.engine.adapter.has_outages) =>
            {
                let reserved_ticket = attempt_guard.and_then(|attempt_guard| {
                    if error.has_no_effect() {
                        attempt_guard.disarm()
                    } else {
                        // Dropping the guard abandons the attempt in the background.
                        attempt_guard.reserved_ticket()
                    }
                });
                self.note_failure(error);
                (reserved_ticket, Evidence::Asked)
            }
            FirstAttempt::Failed(error, attempt_guard) => {
                if let Some(attempt_guard) = attempt_guard {
                    let time_left = match wait {
                        Wait::For(limit) => started.after(limit).since(self.engine.clock.now()),
                        Wait::No | Wait::Forever => Duration::MAX,
                    };
                    // If this times out, the cleanup continues in the background.
                    Box::pin(within(&self.engine.clock, time_left, attempt_guard.abandon_from_caller(&error))).await;
                }
                return Err(error);
            }
        };
        let span = tracing::debug_span!(
            "acquire",
            lock.name = self.spec.target.name.as_str(),
            lock.backend = self.engine.kind,
            lock.primitive = self.spec.target.primitive.as_str(),
        );
        let waited = async {
            let started = if is_timed { started } else { self.engine.clock.now() };
            let slot = if had_slot && slot.is_none() && step.is_none() {
                let now = self.engine.clock.now();
                self.readmit(if entry.is_brief { now } else { started }, now)
            } else {
                slot
            };
            let mut acquired = match wait {
                Wait::No => self.attempt_on_io_thread(step, started, slot, entry.is_brief).await?,
                Wait::For(_) | Wait::Forever => {
                    // After an attempt that has timed out, the first probe is due at once.
                    let admitted = slot.as_ref().filter(|_| evidence == Evidence::Nothing);
                    let admitted = admitted.map_or(started, |slot| slot.admitted);
                    let limit = TimeLimit::new(self, wait, started, admitted, evidence);
                    QueuedWait::new(self, limit, started, reserved_ticket, evidence, slot)?.await?
                }
            };
            acquired.iter_mut().for_each(Ownership::mark_received);
            Ok(acquired)
        };
        let answer: Result<Option<Ownership>> = Box::pin(waited.instrument(span)).await;
        let is_failed_timed_wait = matches!(wait, Wait::For(_)) && !matches!(answer, Ok(Some(_)));
        // If too few nodes could vote, report the missing quorum instead of contention.
        if is_failed_timed_wait && answer.as_ref().err().is_none_or(|error| error.kind() == ErrorKind::Unavailable) {
            self.check_quorum()?;
            if let Route::Local(local) = self.engine.route() {
                catch_panic(|| local.confirm_contention()).map_err(|error| self.add_context(error))?;
            }
        }
        answer
    }

    /// Returns whether a wait has reached its timeout, and the lock was taken in that time.
    fn is_timed_out_by_rival(&self, wait: Wait, started: Time) -> bool {
        matches!(wait, Wait::For(limit) if self.engine.clock.now() >= started.after(limit))
            && (self.is_at_hold_limit() || self.was_contended_since(started))
    }

    /// Makes one attempt with a system call. A caller that is willing to wait never overtakes other waiters.
    fn attempt_locally(self: &Arc<Self>, local: &dyn LocalBackend, wait: Wait) -> Result<FirstAttempt> {
        let engine = &*self.engine;
        if self.spec.lease.is_some() || self.spec.options.hold_at_most.is_some() {
            engine.check_timer_and_io().map_err(|error| self.add_context(error))?;
        }
        // A system call overlaps no other request, so only an older stray can explain its refusal.
        let has_stray = wait == Wait::No && !self.contention.state().is_empty() && self.has_stray(engine.clock.now());
        let refusal = |reserved_ticket| {
            if has_stray && !self.is_held_here() {
                return Ok(FirstAttempt::Doubtful(None));
            }
            self.note_rival();
            Ok(FirstAttempt::Missed(reserved_ticket, Evidence::Contended))
        };
        let is_yielding = wait != Wait::No && self.yields_until(&*engine.clock).is_some();
        let mut reserved_ticket = if is_yielding { None } else { self.queue().reserve() };
        if reserved_ticket.is_none() && wait == Wait::No && engine.backend.is_left_free(&self.spec) {
            reserved_ticket = self.queue().reserve_ahead_of_waiters();
        }
        if reserved_ticket.is_none() {
            // Other tasks are ahead, which normally means that the lock is taken. But if the backend is failing, the
            // lock might be free, and those tasks might just be waiting for the backend to recover.
            return if self.is_failing() { Ok(UNDECIDED) } else { refusal(None) };
        }
        let sent_at = if self.spec.lease.is_some() { engine.clock.now() } else { Time::ZERO };
        let attempt = engine.new_attempt(self, false);
        let outcome = catch_panic(|| match wait {
            Wait::No if !self.spec.options.will_wait => local.try_acquire(&attempt),
            _ => local.begin_wait(&attempt),
        });
        match outcome {
            Ok(Outcome::Granted(grant)) => self.grant(attempt, grant, sent_at).map(FirstAttempt::Acquired),
            Ok(Outcome::Contended { .. }) => {
                self.update(Queue::unreserve);
                refusal(reserved_ticket)
            }
            Err(error) => {
                let attempt_guard = AttemptGuard::from_attempt(self, attempt, reserved_ticket);
                Ok(FirstAttempt::Failed(self.add_context(error), Some(attempt_guard)))
            }
        }
    }

    /// Makes one attempt in the caller's own future.
    async fn attempt_directly(
        self: &Arc<Self>,
        direct: &dyn DirectBackend,
        wait: Wait,
        entry: Entry,
        started: Time,
        slot: &mut Option<AttemptSlot>,
    ) -> Result<FirstAttempt> {
        let engine = &*self.engine;
        engine.check_timer_and_io().map_err(|error| self.add_context(error))?;
        loop {
            if wait != Wait::No && self.yields_until(&*engine.clock).is_some() {
                return Ok(UNDECIDED);
            }
            let Some(attempt_guard) = AttemptGuard::reserve(self) else { return Ok(UNDECIDED) };
            attempt_guard.begin_request(wait != Wait::No);
            let attempt = attempt_guard.get().clone();
            let sent_at = attempt_guard.sent();
            let reserved_ticket = attempt_guard.reserved_ticket();
            let ends = match wait {
                // If this loop repeats, the new attempt gets only the rest of the wait.
                Wait::For(wait) => started.after(wait).max(sent_at).after(GRACE),
                Wait::No | Wait::Forever => {
                    slot.as_ref().filter(|_| entry.is_brief).map_or(Time::NEVER, AttemptSlot::ends_briefly)
                }
            };
            let call = Call::ending_by(&engine.pace, CallKind::Limited, self.spec.operation_timeout(), ends);
            let reply = match wait {
                Wait::No => direct.try_acquire(&attempt),
                Wait::For(_) | Wait::Forever => direct.begin_wait(&attempt),
            };
            let _slot = call.occupy(slot.take());
            let answer = engine.request(attempt.id, &call, attempt_guard, reply).await;
            call.free_slot(matches!(answer, Answer::Received(_, Ok(Some(_)))));
            return match answer {
                Answer::Received(attempt_guard, Ok(Some(Outcome::Granted(grant)))) => {
                    call.measure();
                    match self.grant(attempt_guard.granted(), grant, sent_at) {
                        // The lease has already run out. The backend replied in time, so this process must have
                        // stalled. Try again instead of reporting an outage.
                        Err(error) if error.is_retryable() => {
                            Ok(FirstAttempt::Missed(reserved_ticket, Evidence::Nothing))
                        }
                        granted => granted.map(FirstAttempt::Acquired),
                    }
                }
                Answer::Received(mut attempt_guard, Ok(outcome)) => {
                    attempt_guard.refused();
                    Ok(match outcome.map(|_| self.judge_refusal(Some(attempt.id), started)) {
                        Some(Refusal::Rival) => FirstAttempt::Missed(reserved_ticket, Evidence::Contended),
                        Some(_) if wait == Wait::No => FirstAttempt::Doubtful(Some(attempt_guard)),
                        _ => FirstAttempt::Missed(reserved_ticket, Evidence::Nothing),
                    })
                }
                Answer::Received(attempt_guard, Err(error)) => {
                    Ok(FirstAttempt::Failed(self.add_context(error), Some(attempt_guard)))
                }
                Answer::TimedOut | Answer::PolledLate if engine.is_closed() => {
                    Err(self.add_context(closed_during_wait()))
                }
                Answer::TimedOut if wait == Wait::No => {
                    Ok(FirstAttempt::Failed(self.add_context(no_answer(call.timeout)), None))
                }
                // Join the queue: the acquire task may find a working connection.
                Answer::TimedOut => Ok(FirstAttempt::Missed(reserved_ticket, Evidence::Asked)),
                // The future was polled too late, and its attempt has already been abandoned.
                Answer::PolledLate if matches!(engine.route(), Route::Direct(_)) => {
                    let now = engine.clock.now();
                    *slot = self.readmit(now, now);
                    continue;
                }
                Answer::PolledLate => Ok(UNDECIDED),
            };
        }
    }

    /// Starts or continues, on the I/O thread, a call that doesn't wait.
    async fn attempt_on_io_thread(
        self: &Arc<Self>,
        step: Option<Box<Step>>,
        started: Time,
        slot: Option<AttemptSlot>,
        is_brief: bool,
    ) -> Result<Option<Ownership>> {
        let step = match step.map(|step| *step).or_else(|| AttemptGuard::reserve(self).map(Step::Ask)) {
            Some(step) => step,
            None if self.is_held_here() => return Ok(None),
            // Another task is acquiring right now. That doesn't prove contention: the backend may be down.
            None => Step::Ask(AttemptGuard::new(self, false)),
        };
        let (answer, receiver) = oneshot::channel();
        let lock_queue = self.clone();
        let mut waiter = Waiter { is_brief, ..Waiter::new(answer, started) };
        self.engine.spawn(async move {
            let answer = lock_queue.conclude(step, Some(&mut waiter), slot).await;
            waiter.send(answer);
        })?;
        receiver.await.unwrap_or_else(|_| Err(self.add_context(runtime_ended())))
    }

    /// Fails if too few nodes voted to form a quorum.
    fn check_quorum(&self) -> Result<()> {
        let votes = self.engine.backend.refusal(&self.spec);
        match votes.filter(|votes| votes.verdict() == Verdict::NoQuorum) {
            None => Ok(()),
            Some(votes) => Err(self.add_context(
                Error::new(ErrorKind::NoQuorum, "too few nodes voted before the timeout")
                    .with_advice("check the nodes that failed, or wait longer for quarantined nodes")
                    .with_votes(votes),
            )),
        }
    }

    /// Removes a waiter. If it was the last one, tells the acquire task that there is nobody left to acquire for.
    fn cancel(&self, ticket: u64) {
        let (cancelled, is_empty) = {
            let mut queue = self.queue();
            (queue.cancel(ticket), queue.len() == 0)
        };
        if cancelled.is_none() {
            self.disown_hand_off(ticket);
        } else if is_empty {
            self.changed.notify_one();
        }
        // A waiter that got its answer is no longer queued, but a poll or probe for it may still be in flight.
        if is_empty {
            self.emptied.notify_waiters();
        }
    }
}

/// Returns the error for a waiter whose channel was closed without an answer. That happens when the user's runtime
/// shuts down.
fn runtime_ended() -> Error {
    Error::new(ErrorKind::Closed, "the runtime shut down during the acquire")
}

/// A future that waits in the queue. Resolves to `None` if the lock is still taken at the timeout.
struct QueuedWait {
    lock_queue: Arc<LockQueue>,
    /// `None` once the wait is over.
    ticket: Option<u64>,
    receiver: Receiver,
    limit: TimeLimit,
    since: Stopwatch,
}

impl QueuedWait {
    fn new(
        lock_queue: &Arc<LockQueue>,
        limit: TimeLimit,
        started: Time,
        reserved_ticket: Option<u64>,
        evidence: Evidence,
        slot: Option<AttemptSlot>,
    ) -> Result<Self> {
        let engine = &lock_queue.engine;
        engine.check_timer_and_io().map_err(|error| lock_queue.add_context(error))?;
        let since = Stopwatch::start(&*engine.clock);
        let (answer, receiver) = oneshot::channel();
        let waiter = Waiter { ends: limit.ends, ..Waiter::new(answer, started) };
        let (ticket, length, task, has_reason) = {
            let mut queue = lock_queue.queue();
            // Log the wait now only if there is a known reason for it. Otherwise it is logged when the backend reports
            // that the lock is taken.
            let has_reason = queue.len() > 0 || lock_queue.is_at_hold_limit() || evidence == Evidence::Contended;
            waiter.is_logged.set(has_reason);
            let (ticket, task) = match reserved_ticket {
                Some(reserved_ticket) => (reserved_ticket, queue.put_back((reserved_ticket, waiter))),
                None => queue.push(waiter),
            };
            (ticket, queue.len(), task, has_reason)
        };
        lock_queue.metrics.queue_length(length);
        if has_reason {
            lock_queue.log_waiting();
        }
        // Check again: if `close` ran after the acquire began but before the waiter was queued, nothing else would wake
        // this waiter.
        if let Err(closed) = engine.check_open() {
            lock_queue.fail_all_waiters(&closed);
        }
        lock_queue.apply_with_slot(task, slot);
        Ok(Self { lock_queue: lock_queue.clone(), ticket: Some(ticket), receiver, limit, since })
    }

    /// Leaves the queue, if the wait isn't over yet.
    fn leave(&mut self) {
        if let Some(ticket) = self.ticket.take() {
            // Close first, so that a failed hand-off can't requeue this waiter.
            self.receiver.close();
            self.lock_queue.metrics.waited(self.since, &*self.lock_queue.engine.clock);
            self.lock_queue.cancel(ticket);
        }
    }
}

impl Future for QueuedWait {
    type Output = Result<Option<Ownership>>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        if let Poll::Ready(answer) = Pin::new(&mut this.receiver).poll(cx) {
            this.leave();
            return Poll::Ready(answer.unwrap_or_else(|_| Err(this.lock_queue.add_context(runtime_ended()))));
        }
        let timeout_result = std::task::ready!(this.limit.poll(&this.lock_queue, cx));
        this.leave();
        // Accept a grant that raced with the timeout.
        Poll::Ready(this.receiver.try_recv().unwrap_or_else(|_| timeout_result.map(|()| None)))
    }
}

impl Drop for QueuedWait {
    fn drop(&mut self) {
        // An `Ownership` left in the channel releases its hold on drop.
        self.leave();
    }
}
