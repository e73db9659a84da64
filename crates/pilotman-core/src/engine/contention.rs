//! Distinguishes contention from an outage. A call counts as *contended* only if it had a rival: this process held the
//! lock, or the server refused a request that nothing in the [ledger](super::ledger) explains.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use super::{Call, Engine, Hold, LockQueue};
use crate::backend::{AttemptId, Report};
use crate::clock::Time;
use crate::sync::lock;
use crate::{Error, Primitive, Target};

/// What this process knows about the other holders of a lock.
#[derive(Default)]
pub(super) struct Contention {
    /// When the lock was last seen taken, in nanoseconds plus 1, so that 0 can mean "never".
    last_seen_taken: AtomicU64,
    /// What `last_seen_taken` was before a failure that the backend retries by itself.
    seen_before_failure: AtomicU64,
    /// The number of this process's holds that are neither lost nor released.
    live_holds: AtomicU32,
    /// Whether a *probe* is in flight: an extra attempt that shows whether the lock is taken.
    pub(super) is_probing: AtomicBool,
    /// The holds whose next token is on its way, by the ticket of the waiter that gets them.
    pub(super) hand_offs: Mutex<Vec<(u64, Weak<Hold>)>>,
    enqueued: Mutex<Option<Enqueued>>,
    /// The time and error of the last failed attempt.
    failure: Mutex<Option<(Time, Error)>>,
}

/// The attempt that waits in the backend's queue.
struct Enqueued {
    id: AttemptId,
    call: Arc<Call>,
    state: WaitState,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WaitState {
    Unreported,
    Refused,
    /// No rival explains the wait, so the server may have granted it in a reply that was lost.
    Doubtful,
    /// A doubtful wait may be why another attempt was refused. The acquire task must abandon it to find out.
    Suspected,
}

impl LockQueue {
    /// Decides whether the refusal of an attempt proves a rival to a call that began at `since`, and tells the waiters
    /// what it proves to them. Returns `None` while that depends on the reply to another request.
    pub(super) fn judge_refusal(&self, id: Option<AttemptId>, since: Time) -> Option<bool> {
        let mut until = match id {
            Some(id) if !self.is_leaving() => self.engine.ledger.rival_until(id, self.name())?,
            _ => Time::ZERO,
        };
        let is_doubtful = matches!(self.wait_state(), WaitState::Doubtful | WaitState::Suspected);
        if (until != Time::NEVER || is_doubtful) && self.is_held_here() {
            until = Time::NEVER;
        } else if is_doubtful && std::mem::replace(&mut until, Time::ZERO) > since {
            self.set_wait_state(WaitState::Suspected);
            self.changed.notify_one();
        }
        self.note_rival(until);
        Some(until > since)
    }

    pub(super) fn wait_state(&self) -> WaitState {
        lock(&self.contention.enqueued).as_ref().map_or(WaitState::Unreported, |enqueued| enqueued.state)
    }

    fn set_wait_state(&self, state: WaitState) {
        lock(&self.contention.enqueued).iter_mut().for_each(|enqueued| enqueued.state = state);
    }

    /// Records that the lock had a holder until just before `until`, or has one now.
    pub(super) fn note_rival(&self, until: Time) {
        let now = self.engine.clock.now().as_nanos().saturating_add(1);
        self.contention.last_seen_taken.fetch_max(now.min(until.as_nanos()), Ordering::AcqRel);
    }

    /// Returns whether the waiters' attempt is about to become a stray.
    fn is_leaving(&self) -> bool {
        self.wait_state() == WaitState::Suspected || self.queue().has_task_without_waiters()
    }

    /// Returns whether this client's own strays could keep out a call that began at `since`.
    pub(super) fn has_stray(&self, since: Time) -> bool {
        self.is_leaving() || self.engine.ledger.has_stray(self.name(), since, self.engine.clock.now())
    }

    pub(super) fn hold_began(&self) {
        self.contention.live_holds.fetch_add(1, Ordering::AcqRel);
    }

    /// Stops counting a hold, and returns whether a caller had it until now. One that nobody took has kept nobody out.
    pub(super) fn hold_ended(&self, hold: &Hold, had_holder: bool) -> bool {
        if !hold.is_rival.swap(false, Ordering::AcqRel) {
            return false;
        }
        if had_holder && self.engine.adapter.has_outages && self.is_at_hold_limit() {
            // Until now, this process's own holds kept its waiters out, so those waits count as contended.
            self.note_rival(Time::NEVER);
        }
        self.contention.live_holds.fetch_sub(1, Ordering::AcqRel);
        had_holder
    }

    /// Makes a stray of the hold that is on its way to a waiter who has left. It is released when its token arrives.
    pub(super) fn disown_hand_off(&self, ticket: u64) {
        // Keep the mutex, so that the release comes after this.
        let hand_offs = lock(&self.contention.hand_offs);
        if let Some(hold) = hand_offs.iter().find(|(waiter, _)| *waiter == ticket).and_then(|(_, hold)| hold.upgrade())
        {
            hold.disable_hand_off();
            if self.hold_ended(&hold, true) {
                self.note_release(&hold, true);
            }
        }
    }

    /// Returns whether this lock queue already has as many live holds as the primitive allows.
    pub(super) fn is_at_hold_limit(&self) -> bool {
        let max_holds = self.spec.target.primitive.limit();
        max_holds.is_some_and(|max_holds| self.contention.live_holds.load(Ordering::Acquire) >= max_holds)
    }

    /// Logs the first waiter's wait, unless it has been logged. The others were logged when they joined the queue.
    pub(super) fn log_first_waiter(&self) {
        let is_new = self.queue().first_waiter().is_some_and(|waiter| !waiter.is_logged.replace(true));
        if is_new {
            self.log_waiting();
        }
    }

    pub(super) fn log_waiting(&self) {
        tracing::debug!(
            lock.name = self.spec.target.name.as_str(),
            lock.backend = self.engine.kind,
            lock.primitive = self.spec.target.primitive.as_str(),
            lock.queue = self.queue().len(),
            "waiting"
        );
    }

    /// Returns whether the lock has been seen taken at or after `since`.
    pub(crate) fn was_contended_since(&self, since: Time) -> bool {
        self.contention.last_seen_taken.load(Ordering::Acquire) > since.as_nanos()
    }

    /// Returns whether the lock has been seen taken at or after `since`, or is held by this process now.
    pub(super) fn is_contended_since(&self, since: Time) -> bool {
        let was_contended = self.was_contended_since(since);
        if !was_contended && self.is_held_here() {
            self.note_rival(Time::NEVER);
            return true;
        }
        was_contended
    }

    /// Returns whether this process's own holds keep a new caller from acquiring the lock.
    pub(super) fn is_held_here(&self) -> bool {
        self.is_at_hold_limit()
            || self.engine.registry.has_namesakes(self.name()) && self.engine.has_conflicting_hold(&self.spec.target)
    }

    /// Returns whether the options ask waiters to retry after this error until their timeout.
    pub(crate) fn should_retry(&self, error: &Error) -> bool {
        self.spec.options.retry_unreachable && error.is_outage()
    }

    /// Returns whether the enqueued attempt has had an answer after `since`, and is asking again, as after a lost race.
    /// A probe would only be one more rival. Nor would it overtake an attempt that waits inside this process.
    pub(super) fn is_racing_since(&self, since: Time) -> bool {
        lock(&self.contention.enqueued).as_ref().is_some_and(|Enqueued { id, call, state }| {
            call.is_in_line()
                || *state == WaitState::Unreported && call.is_answered_since(since) && self.engine.ledger.is_asking(*id)
        })
    }

    /// Records that the wait at the backend has failed. The rival may leave unnoticed, so older refusals stop counting.
    /// Returns whether there was one at or after `since`.
    pub(super) fn note_outage(&self, error: Error, since: Time) -> bool {
        self.note_failure(self.add_context(error));
        self.forget_refusals();
        self.contention.seen_before_failure.swap(0, Ordering::AcqRel) > since.as_nanos()
    }

    fn forget_refusals(&self) -> bool {
        let seen = self.contention.last_seen_taken.swap(0, Ordering::AcqRel);
        self.contention.seen_before_failure.fetch_max(seen, Ordering::AcqRel);
        seen > 0
    }

    pub(super) fn has_failed_since(&self, since: Time) -> bool {
        lock(&self.contention.failure).as_ref().is_some_and(|(failed_at, _)| *failed_at >= since)
    }

    pub(super) fn note_failure(&self, error: Error) {
        *lock(&self.contention.failure) = Some((self.engine.clock.now(), error));
    }

    /// Returns whether an attempt has failed, and the lock has not been seen taken since.
    pub(super) fn is_failing(&self) -> bool {
        let failed_at = lock(&self.contention.failure).as_ref().map(|(failed_at, _)| *failed_at);
        failed_at.is_some_and(|failed_at| !self.is_contended_since(failed_at))
    }

    /// Returns whether the waiters' attempt has been unable to ask for so long that its last refusal says nothing.
    pub(super) fn is_stuck_in_line(&self) -> bool {
        lock(&self.contention.enqueued).as_ref().is_some_and(|enqueued| enqueued.call.is_stuck_in_line())
    }

    /// Returns the error for a wait that timed out with no evidence of contention.
    pub(super) fn no_answer(&self, since: Time, limit: Duration) -> Error {
        let failure = lock(&self.contention.failure).clone().filter(|(failed_at, _)| *failed_at >= since);
        let in_line = || lock(&self.contention.enqueued).as_ref()?.call.queue_error();
        let bottleneck = || in_line().or_else(|| self.bottleneck(since));
        let error = failure.map(|(_, error)| error).or_else(|| bottleneck().map(Error::may_have_taken_effect));
        self.add_context(error.unwrap_or_else(|| {
            Error::unavailable(format!("the backend gave no answer within {limit:?}"))
                .with_advice("check that it is running and reachable, or use a longer timeout")
        }))
    }
}

/// While this value exists, the backend's reports about an attempt are forwarded to the attempt's lock queue.
pub(super) struct ContentionSubscription<'a>(&'a LockQueue, AttemptId);

impl Drop for ContentionSubscription<'_> {
    fn drop(&mut self) {
        lock(&self.0.engine.enqueued).remove(&self.1);
        *lock(&self.0.contention.enqueued) = None;
    }
}

impl Engine {
    pub(super) fn report_contention_to<'a>(
        &self,
        lock_queue: &'a Arc<LockQueue>,
        id: AttemptId,
        call: &Arc<Call>,
    ) -> ContentionSubscription<'a> {
        lock(&self.enqueued).insert(id, (Arc::downgrade(lock_queue), call.clone()));
        *lock(&lock_queue.contention.enqueued) =
            Some(Enqueued { id, call: call.clone(), state: WaitState::Unreported });
        // A backend need not report its requests. Then any stray since the start of the wait may have overlapped them.
        self.ledger.ask(id, lock_queue.name(), true, self.clock.now());
        self.ledger.answer(id, lock_queue.name(), false);
        ContentionSubscription(lock_queue, id)
    }

    /// Handles a backend's report about a request of an attempt.
    pub(super) fn request_reported(&self, id: AttemptId, report: Report) {
        let enqueued = lock(&self.enqueued).get(&id).and_then(|(queue, call)| Some((queue.upgrade()?, call.clone())));
        if let Some((_, call)) = enqueued.as_ref().filter(|_| !matches!(report, Report::Asking)) {
            // What follows is a wait for a rival, or a pause.
            call.free_slot(!matches!(report, Report::Failed));
        }
        match (report, enqueued) {
            (Report::RivalShown, None) => self.ledger.show_rival(id),
            (_, None) => {}
            (Report::RivalShown, Some((lock_queue, _))) => lock_queue.note_rival(Time::NEVER),
            (Report::Asking, Some((lock_queue, _))) => self.ledger.ask(id, lock_queue.name(), true, self.clock.now()),
            (Report::Crowded, Some((lock_queue, _))) => {
                lock_queue.note_failure(lock_queue.add_context(Error::crowded()))
            }
            (Report::Failed, Some((lock_queue, _))) => {
                self.ledger.answer(id, lock_queue.name(), true);
                lock_queue.set_wait_state(WaitState::Doubtful);
                if lock_queue.forget_refusals() {
                    lock_queue.probe_in_background();
                }
            }
            (Report::Refused, Some((lock_queue, call))) => {
                call.measure();
                self.ledger.answer(id, lock_queue.name(), false);
                lock_queue.set_wait_state(WaitState::Refused);
                let since = lock_queue.queue().first_waiter().map_or(Time::ZERO, |waiter| waiter.since);
                if lock_queue.judge_refusal(Some(id), since) == Some(false) && !lock_queue.was_contended_since(since) {
                    lock_queue.set_wait_state(WaitState::Doubtful);
                }
                lock_queue.log_first_waiter();
            }
        }
    }

    /// Returns whether this process's live holds block `target`, including holds acquired with other options.
    fn has_conflicting_hold(&self, target: &Target) -> bool {
        let lock_queues =
            self.registry.in_use(|held| held.name == target.name && excludes(held.primitive, target.primitive));
        let holds: u32 =
            lock_queues.iter().map(|lock_queue| lock_queue.contention.live_holds.load(Ordering::Acquire)).sum();
        match target.primitive {
            Primitive::Permit(permits) => holds >= permits.get(),
            _ => holds > 0,
        }
    }
}

/// Returns whether a hold of `held` can block an acquire of `wanted` under the same name.
fn excludes(held: Primitive, wanted: Primitive) -> bool {
    use Primitive::{Mutex, Permit, Read, UpgradeableRead, Write};
    match (held, wanted) {
        (Mutex, Mutex) | (Write, Read) | (Read | UpgradeableRead | Write, Write) => true,
        (UpgradeableRead | Write, UpgradeableRead) => true,
        (Permit(held), Permit(wanted)) => held == wanted,
        _ => false,
    }
}
