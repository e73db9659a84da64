//! The attempt that a caller makes itself, before it joins the lock queue. A free lock needs nothing else.

use super::Caller;
use super::attempt::AttemptGuard;
use super::time_limit::{Evidence, GRACE};
use crate::backend::{DirectBackend, Grant, LocalBackend, Outcome};
use crate::calls::budget::{Call, CallKind, no_answer};
use crate::calls::lateness::unpolled_error;
use crate::clock::Time;
use crate::engine::contention::Refusal;
use crate::engine::queue::Queue;
use crate::engine::route::adapter::catch_panic;
use crate::engine::route::request::Answer;
use crate::engine::{Ownership, Wait, closed_during_wait};
use crate::{Error, Result};

/// The result of the attempt that the caller makes before joining the queue.
pub(super) enum FirstAttempt {
    Acquired(Ownership),
    /// The caller has no hold. Carries its ticket, if any, which keeps its position in the lock queue. Unless the lock
    /// is known to be taken, the I/O thread must ask the backend.
    Missed(Option<u64>, Evidence),
    /// The caller doesn't wait, and a request of this client may be why it was refused.
    Unproven(Option<AttemptGuard>),
    /// The attempt was abandoned, because the caller was late to read the answer.
    PolledLate,
    /// The attempt failed. If the `AttemptGuard` is present, the backend may still have granted the lock.
    Failed(Error, Option<AttemptGuard>),
}

/// The caller has no answer, and leaves the attempt to the I/O thread.
pub(super) const UNDECIDED: FirstAttempt = FirstAttempt::Missed(None, Evidence::Nothing);

impl Caller<'_> {
    /// Makes one attempt with a system call. A caller that is willing to wait never overtakes other waiters.
    pub(super) fn attempt_locally(&self, local: &dyn LocalBackend) -> Result<FirstAttempt> {
        let Self { lock_queue, wait, .. } = *self;
        let engine = &*lock_queue.engine;
        if lock_queue.spec.lease.is_some() || lock_queue.spec.options.hold_at_most.is_some() {
            self.check_timer_and_io()?;
        }

        // A system call overlaps no other request, so only an older stray can explain its refusal.
        let has_stray = wait == Wait::No
            && !lock_queue.name_state.lock().is_empty()
            && lock_queue.contention().has_stray(engine.clock.now());
        let refusal = |reserved_ticket| {
            if has_stray && !lock_queue.contention().is_held_here() {
                return Ok(FirstAttempt::Unproven(None));
            }
            lock_queue.contention().note_rival();
            Ok(FirstAttempt::Missed(reserved_ticket, Evidence::Contended))
        };

        // Reserve room for the hold in the lock queue.
        let is_yielding = wait != Wait::No && lock_queue.yields_until(&*engine.clock).is_some();
        let mut reserved_ticket = if is_yielding { None } else { lock_queue.queue().reserve() };
        if reserved_ticket.is_none() && wait == Wait::No && engine.is_left_free(&lock_queue.spec) {
            reserved_ticket = lock_queue.queue().reserve_ahead_of_waiters();
        }
        if reserved_ticket.is_none() {
            // Other tasks are ahead, which normally means that the lock is taken. But if the backend is failing, the
            // lock might be free, and those tasks might just be waiting for the backend to recover.
            return if lock_queue.contention().is_failing() { Ok(UNDECIDED) } else { refusal(None) };
        }

        // Ask.
        let sent_at = if lock_queue.spec.lease.is_some() { engine.clock.now() } else { Time::ZERO };
        let attempt = engine.new_attempt(lock_queue, false);
        let outcome = catch_panic(|| match wait {
            Wait::No if !lock_queue.spec.options.will_wait => local.try_acquire(&attempt),
            _ => local.begin_wait(&attempt),
        });
        match outcome {
            Ok(Outcome::Granted(grant)) => lock_queue.grant(attempt, grant, sent_at).map(FirstAttempt::Acquired),
            Ok(Outcome::Contended { .. }) => {
                lock_queue.update(Queue::unreserve);
                refusal(reserved_ticket)
            }
            Err(error) => {
                let attempt_guard = AttemptGuard::from_attempt(lock_queue, attempt, reserved_ticket);
                Ok(FirstAttempt::Failed(lock_queue.add_context(error), Some(attempt_guard)))
            }
        }
    }

    /// Makes one attempt in the caller's own future.
    pub(super) async fn attempt_directly(&mut self, direct: &dyn DirectBackend) -> Result<FirstAttempt> {
        let Self { lock_queue, wait, .. } = *self;
        let engine = &*lock_queue.engine;
        self.check_timer_and_io()?;
        self.had_slot = self.slot.is_some();

        if wait != Wait::No && lock_queue.yields_until(&*engine.clock).is_some() {
            return Ok(UNDECIDED);
        }
        let Some(attempt_guard) = AttemptGuard::reserve(lock_queue) else { return Ok(UNDECIDED) };

        // Ask. The request owns the guard, so that its timeout abandons the attempt even if nobody polls it.
        attempt_guard.begin_request(wait != Wait::No);
        let attempt = attempt_guard.get().clone();
        let reserved_ticket = attempt_guard.reserved_ticket();
        let ends = self.request_deadline(attempt_guard.sent());
        let call = Call::ending_by(&engine.pace, CallKind::Limited, lock_queue.spec.operation_timeout(), ends);
        let reply = match wait {
            Wait::No => direct.try_acquire(&attempt),
            Wait::For(_) | Wait::Forever => direct.begin_wait(&attempt),
        };
        let _slot = call.occupy(self.slot.take());
        let answer = engine.request(attempt.id, &call, attempt_guard, reply).await;
        call.free_slot(matches!(answer, Answer::Received(_, Ok(Some(_)))));
        // A request that got no answer is silence, however late its caller learns of that.
        if let Some(polled) = call.late_poll()
            && wait == Wait::No
            && !matches!(answer, Answer::TimedOut)
        {
            self.extension.note_late_poll(polled, call.timeout);
        }

        match answer {
            Answer::Received(attempt_guard, Ok(Some(Outcome::Granted(grant)))) => {
                call.measure();
                self.accept_grant(attempt_guard, grant)
            }
            Answer::Received(attempt_guard, Ok(Some(Outcome::Contended { .. }))) => {
                Ok(self.accept_refusal(attempt_guard))
            }
            // The backend leaves this attempt to the I/O thread.
            Answer::Received(mut attempt_guard, Ok(None)) => {
                attempt_guard.refused();
                Ok(FirstAttempt::Missed(reserved_ticket, Evidence::Nothing))
            }
            Answer::Received(attempt_guard, Err(error)) => {
                Ok(FirstAttempt::Failed(lock_queue.add_context(error), Some(attempt_guard)))
            }
            Answer::TimedOut | Answer::PolledLate if engine.is_closed() => {
                Err(lock_queue.add_context(closed_during_wait()))
            }
            Answer::TimedOut if wait == Wait::No => {
                let is_cut_short = ends != Time::NEVER && lock_queue.admission().is_behind_unpolled(self.started);
                let error = if is_cut_short { unpolled_error().into_timeout() } else { no_answer(call.timeout) };
                Ok(FirstAttempt::Failed(lock_queue.add_context(error), None))
            }
            // Join the queue: the acquire task may find a working connection.
            Answer::TimedOut => Ok(FirstAttempt::Missed(reserved_ticket, Evidence::Asked)),
            // The attempt has been abandoned. The I/O thread makes the next one, because a caller that is always late
            // would never read an answer in time.
            Answer::PolledLate if call.late_poll().is_none() => Ok(UNDECIDED),
            Answer::PolledLate => Ok(FirstAttempt::PolledLate),
        }
    }

    /// Returns the caller's own deadline for a request that goes out at `sent_at`.
    fn request_deadline(&self, sent_at: Time) -> Time {
        match (self.wait, &self.slot) {
            (Wait::For(limit), _) => self.started.after(limit).max(sent_at).after(GRACE),
            (_, Some(slot)) if self.arrival.is_brief => slot.ends_briefly(),
            _ => Time::NEVER,
        }
    }

    fn accept_grant(&self, attempt_guard: AttemptGuard, grant: Grant) -> Result<FirstAttempt> {
        let sent_at = attempt_guard.sent();
        let reserved_ticket = attempt_guard.reserved_ticket();
        match self.lock_queue.grant(attempt_guard.granted(), grant, sent_at) {
            // The lease has already run out. The backend replied in time, so this process must have stalled. Try again
            // instead of reporting an outage.
            Err(error) if error.is_retryable() => Ok(FirstAttempt::Missed(reserved_ticket, Evidence::Nothing)),
            granted => granted.map(FirstAttempt::Acquired),
        }
    }

    fn accept_refusal(&self, mut attempt_guard: AttemptGuard) -> FirstAttempt {
        let reserved_ticket = attempt_guard.reserved_ticket();
        attempt_guard.refused();
        match self.lock_queue.contention().judge_refusal(Some(attempt_guard.id()), self.started) {
            Refusal::Rival => FirstAttempt::Missed(reserved_ticket, Evidence::Contended),
            _ if self.wait == Wait::No => FirstAttempt::Unproven(Some(attempt_guard)),
            _ => FirstAttempt::Missed(reserved_ticket, Evidence::Nothing),
        }
    }
}
