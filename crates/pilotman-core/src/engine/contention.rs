//! Whether others are known to have a lock. A wait that ends without the lock is *contended* only if a server said so
//! during the wait, or if this process itself held the lock. Otherwise it is the server that failed.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use super::{Engine, LockQueue, acquire_task};
use crate::backend::AttemptId;
use crate::clock::Time;
use crate::sync::lock;
use crate::{Error, Primitive, Target, Waiting};

/// What this process knows about the other holders of a lock.
#[derive(Default)]
pub(super) struct Contention {
    /// When somebody was last known to have the lock, in nanoseconds plus one; zero: never.
    known_at: AtomicU64,
    /// Holds of this process that are neither lost nor released.
    live_holds: AtomicU32,
    /// A question is under way.
    is_asking: AtomicBool,
    /// Why the last question got no answer, and when.
    failure: Mutex<Option<(Time, Error)>>,
}

impl LockQueue {
    /// Somebody has the lock, now.
    pub(super) fn note_contended(&self) {
        let now = self.engine.clock.now().as_nanos().saturating_add(1);
        self.contention.known_at.fetch_max(now, Ordering::AcqRel);
    }

    pub(super) fn hold_began(&self) {
        self.contention.live_holds.fetch_add(1, Ordering::AcqRel);
    }

    /// To be called once for each hold, at its loss or its release.
    pub(super) fn hold_ended(&self) {
        if !self.engine.is_local {
            // Those who waited behind the hold know why.
            self.note_contended();
        }
        self.contention.live_holds.fetch_sub(1, Ordering::AcqRel);
    }

    pub(super) fn has_live_holds(&self) -> bool {
        self.contention.live_holds.load(Ordering::Acquire) > 0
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

    /// Whether somebody was known to have the lock at any time since then.
    pub(crate) fn was_contended_since(&self, since: Time) -> bool {
        self.contention.known_at.load(Ordering::Acquire) > since.as_nanos()
    }

    /// As [`Self::was_contended_since`]; a hold of this process counts as an answer of the server.
    pub(super) fn is_contended_since(&self, since: Time) -> bool {
        let was_contended = self.was_contended_since(since);
        if !was_contended && self.is_held_here() {
            self.note_contended();
            return true;
        }
        was_contended
    }

    /// Whether holds of this process keep the lock from being acquired.
    pub(super) fn is_held_here(&self) -> bool {
        let limit = self.spec.target.primitive.limit();
        limit.is_some_and(|limit| self.contention.live_holds.load(Ordering::Acquire) >= limit)
            || self.engine.has_obstacle(&self.spec.target)
    }

    /// Whether waits go on after this error until their time is over, because their options say so.
    pub(crate) fn waits_out(&self, error: &Error) -> bool {
        self.spec.options.retry_unreachable && error.is_outage()
    }

    /// Asks the backend once whether others have the lock, unless that is being asked: where waiting is a series of attempts, these
    /// tell.
    pub(super) fn ask_in_background(self: &Arc<Self>) {
        let tells = self.engine.capabilities.waiting != Waiting::Queue && self.queue().has_task();
        if tells || self.contention.is_asking.swap(true, Ordering::AcqRel) {
            return;
        }
        let question = Question(self.clone());
        let spawned = self.engine.spawn(async move {
            let lock_queue = &question.0;
            let asked = lock_queue.engine.clock.now();
            match acquire_task::attempt_behind(lock_queue).await {
                Ok(None) if lock_queue.was_contended_since(asked) => lock_queue.log_waiting(),
                // It gives itself back: those who wanted the lock have left.
                Ok(unwanted) => drop(unwanted),
                Err(error) => lock_queue.note_failure(error),
            }
        });
        if let Err(error) = spawned {
            self.note_failure(self.about(error));
        }
    }

    pub(super) fn note_failure(&self, error: Error) {
        *lock(&self.contention.failure) = Some((self.engine.clock.now(), error));
    }

    /// Why a wait ended of which nobody knows whether others had the lock.
    pub(super) fn no_answer(&self, since: Time, limit: Duration) -> Error {
        match &*lock(&self.contention.failure) {
            Some((at, error)) if *at >= since => error.clone(),
            _ => self.about(
                Error::unavailable(format!("the backend gave no answer within {limit:?}"))
                    .with_advice("check that it runs and can be reached, or wait longer"),
            ),
        }
    }
}

/// An attempt in the backend's queue, whose reports reach the lock queue.
pub(super) struct Enqueued {
    lock_queue: Weak<LockQueue>,
    /// Others were reported to have the lock.
    is_contended: bool,
}

/// Lets the backend's reports about an attempt reach the lock queue, for as long as it lives.
pub(super) struct Reports<'a>(&'a Engine, AttemptId);

impl Drop for Reports<'_> {
    fn drop(&mut self) {
        lock(&self.0.enqueued).remove(&self.1);
    }
}

impl Engine {
    pub(super) fn report_contention_to(&self, lock_queue: &Arc<LockQueue>, id: AttemptId) -> Reports<'_> {
        lock(&self.enqueued).insert(id, Enqueued { lock_queue: Arc::downgrade(lock_queue), is_contended: false });
        Reports(self, id)
    }

    /// The backend reports that others have the lock for which an attempt waits.
    pub(super) fn contention_reported(&self, id: AttemptId) {
        let reported = lock(&self.enqueued)
            .get_mut(&id)
            .map(|enqueued| (enqueued.lock_queue.upgrade(), std::mem::replace(&mut enqueued.is_contended, true)));
        if let Some((Some(lock_queue), was_contended)) = reported {
            lock_queue.note_contended();
            if !was_contended {
                lock_queue.log_waiting();
            }
        }
    }
}

/// A question that is under way.
struct Question(Arc<LockQueue>);

impl Drop for Question {
    fn drop(&mut self) {
        self.0.contention.is_asking.store(false, Ordering::Release);
    }
}

impl Engine {
    /// Whether live holds of this process, with whatever options, keep this target from being acquired.
    fn has_obstacle(&self, target: &Target) -> bool {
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

/// Whether a hold of one primitive may keep out another one of the same name.
fn excludes(held: Primitive, wanted: Primitive) -> bool {
    use Primitive::{Mutex, Permit, Read, UpgradeableRead, Write};
    match (held, wanted) {
        (Mutex, Mutex) | (Write, Read) | (Read | UpgradeableRead | Write, Write) => true,
        (UpgradeableRead | Write, UpgradeableRead) => true,
        (Permit(held), Permit(wanted)) => held == wanted,
        _ => false,
    }
}
