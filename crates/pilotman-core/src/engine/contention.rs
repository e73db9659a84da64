//! Distinguishes contention from an outage. A timed-out wait counts as *contended* only if a server reported the lock
//! as taken during the wait, or if this process held it. Otherwise the backend counts as unavailable.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::{Call, Engine, LockQueue, acquire_task};
use crate::backend::AttemptId;
use crate::clock::Time;
use crate::sync::lock;
use crate::{Error, Primitive, Target};

/// What this process knows about the other holders of a lock.
#[derive(Default)]
pub(super) struct Contention {
    /// When the lock was last seen taken, in nanoseconds plus 1, so that 0 can mean "never".
    last_seen_taken: AtomicU64,
    /// The number of this process's holds that are neither lost nor released.
    live_holds: AtomicU32,
    /// Whether a *probe* is in flight: an extra attempt that shows whether the lock is taken.
    is_probing: AtomicBool,
    /// The number of [`UnansweredRequest`]s.
    unanswered_requests: AtomicU32,
    /// When an unanswered request last finished being abandoned, in nanoseconds.
    last_abandoned: AtomicU64,
    /// The latest request of the enqueued attempt, if the backend reports those requests.
    queue_request: Mutex<Option<QueueRequest>>,
    /// The time and error of the last failed attempt.
    failure: Mutex<Option<(Time, Error)>>,
}

struct QueueRequest {
    call: Arc<Call>,
    sent: Time,
    is_answered: bool,
}

impl LockQueue {
    /// Records that the lock is taken right now.
    pub(super) fn note_contended(&self) {
        let now = self.engine.clock.now().as_nanos().saturating_add(1);
        self.contention.last_seen_taken.fetch_max(now, Ordering::AcqRel);
    }

    pub(super) fn begin_request(self: &Arc<Self>) -> UnansweredRequest {
        self.contention.unanswered_requests.fetch_add(1, Ordering::AcqRel);
        UnansweredRequest(self.clone())
    }

    /// Returns whether a request that was sent at `sent` may have been refused because of another attempt for the same
    /// waiters, whose reply is late or lost. That is an outage.
    pub(super) fn may_have_blocked_itself(&self, sent: Time) -> bool {
        self.contention.unanswered_requests.load(Ordering::Acquire) > 0
            || self.last_abandoned() > sent
            || lock(&self.contention.queue_request).as_ref().is_some_and(|request| !request.is_answered)
    }

    /// Returns when an unanswered request last finished being abandoned.
    pub(super) fn last_abandoned(&self) -> Time {
        Time::from_nanos(self.contention.last_abandoned.load(Ordering::Acquire))
    }

    pub(super) fn hold_began(&self) {
        self.contention.live_holds.fetch_add(1, Ordering::AcqRel);
    }

    /// Must be called once per hold, when it is lost or released. A grant that no caller took has kept nobody out.
    pub(super) fn hold_ended(&self, had_holder: bool) {
        if had_holder && self.engine.adapter.has_outages && self.is_at_hold_limit() {
            // Until now, this process's own holds kept its waiters out, so those waits count as contended.
            self.note_contended();
        }
        self.contention.live_holds.fetch_sub(1, Ordering::AcqRel);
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
            self.note_contended();
            return true;
        }
        was_contended
    }

    /// Returns whether this process's own holds keep a new caller from acquiring the lock.
    pub(super) fn is_held_here(&self) -> bool {
        self.is_at_hold_limit() || self.engine.has_conflicting_hold(&self.spec.target)
    }

    /// Returns whether the options ask waiters to retry after this error until their timeout.
    pub(crate) fn should_retry(&self, error: &Error) -> bool {
        self.spec.options.retry_unreachable && error.is_outage()
    }

    /// Returns whether the enqueued attempt has had an answer after `since`, and is asking again, as after a lost race.
    /// A probe would only be one more rival, and until its end no report of contention would count.
    pub(super) fn is_racing_since(&self, since: Time) -> bool {
        let request = lock(&self.contention.queue_request);
        request.as_ref().is_some_and(|request| !request.is_answered && request.call.is_answered_since(since))
    }

    /// Probes the backend to find out whether the lock is taken. Does nothing if a probe is in flight.
    pub(super) fn probe_in_background(self: &Arc<Self>) {
        if self.contention.is_probing.swap(true, Ordering::AcqRel) {
            return;
        }
        let probe = ProbeGuard(self.clone());
        let spawned = self.engine.spawn(async move {
            let lock_queue = &probe.0;
            let probed_at = lock_queue.engine.clock.now();
            match acquire_task::attempt_behind_waiters(lock_queue, None).await {
                Ok(None) if lock_queue.was_contended_since(probed_at) => lock_queue.log_first_waiter(),
                // The call returns a hold only if no waiter took the grant. Drop such a hold to release it.
                Ok(unwanted) => drop(unwanted),
                Err(error) => lock_queue.note_failure(error),
            }
        });
        if let Err(error) = spawned {
            self.note_failure(self.add_context(error));
        }
    }

    pub(super) fn note_failure(&self, error: Error) {
        *lock(&self.contention.failure) = Some((self.engine.clock.now(), error));
    }

    /// Returns whether an attempt has failed, and the lock has not been seen taken since.
    pub(super) fn is_failing(&self) -> bool {
        let failed_at = lock(&self.contention.failure).as_ref().map(|(failed_at, _)| *failed_at);
        failed_at.is_some_and(|failed_at| !self.is_contended_since(failed_at))
    }

    /// Returns the error for a wait that timed out with no evidence of contention.
    pub(super) fn no_answer(&self, since: Time, limit: Duration) -> Error {
        match &*lock(&self.contention.failure) {
            Some((failed_at, error)) if *failed_at >= since => error.clone(),
            _ => self.add_context(
                Error::unavailable(format!("the backend gave no answer within {limit:?}"))
                    .with_advice("check that it is running and reachable, or use a longer timeout"),
            ),
        }
    }
}

/// While this value exists, the backend's reports about an attempt are forwarded to the attempt's lock queue.
pub(super) struct ContentionSubscription<'a>(&'a LockQueue, AttemptId);

impl Drop for ContentionSubscription<'_> {
    fn drop(&mut self) {
        lock(&self.0.engine.enqueued).remove(&self.1);
        *lock(&self.0.contention.queue_request) = None;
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
        ContentionSubscription(lock_queue, id)
    }

    fn find_enqueued(&self, id: AttemptId) -> Option<(Arc<LockQueue>, Arc<Call>)> {
        lock(&self.enqueued).get(&id).and_then(|(queue, call)| Some((queue.upgrade()?, call.clone())))
    }

    /// Handles the backend's report that an enqueued attempt sends a request.
    pub(super) fn request_reported(&self, id: AttemptId) {
        if let Some((lock_queue, call)) = self.find_enqueued(id) {
            let request = QueueRequest { call, sent: self.clock.now(), is_answered: false };
            *lock(&lock_queue.contention.queue_request) = Some(request);
        }
    }

    /// Handles the backend's report that an enqueued attempt found the lock taken.
    pub(super) fn contention_reported(&self, id: AttemptId) {
        if let Some((lock_queue, call)) = self.find_enqueued(id) {
            call.measure();
            let sent = lock(&lock_queue.contention.queue_request).as_mut().map(|request| {
                request.is_answered = true;
                request.sent
            });
            if !sent.is_some_and(|sent| lock_queue.may_have_blocked_itself(sent)) {
                lock_queue.note_contended();
            }
            lock_queue.log_first_waiter();
        }
    }

    /// Handles the backend's report that somebody else keeps an enqueued attempt out.
    pub(super) fn rival_reported(&self, id: AttemptId) {
        if let Some((lock_queue, _)) = self.find_enqueued(id) {
            lock_queue.note_contended();
        }
    }
}

/// A request that the backend may have granted. It exists until the reply arrives or the attempt has been abandoned.
pub(super) struct UnansweredRequest(Arc<LockQueue>);

impl Drop for UnansweredRequest {
    fn drop(&mut self) {
        self.0.contention.unanswered_requests.fetch_sub(1, Ordering::AcqRel);
    }
}

/// An unanswered request whose attempt is being abandoned. Until this value is dropped, it may block other requests.
pub(super) struct AbandonedRequest(pub(super) UnansweredRequest);

impl Drop for AbandonedRequest {
    fn drop(&mut self) {
        let UnansweredRequest(lock_queue) = &self.0;
        lock_queue.contention.last_abandoned.fetch_max(lock_queue.engine.clock.now().as_nanos(), Ordering::AcqRel);
    }
}

/// Clears `is_probing` on drop.
struct ProbeGuard(Arc<LockQueue>);

impl Drop for ProbeGuard {
    fn drop(&mut self) {
        self.0.contention.is_probing.store(false, Ordering::Release);
    }
}

impl Engine {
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
