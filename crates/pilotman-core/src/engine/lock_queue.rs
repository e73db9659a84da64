//! One lock of this process: its queue, and what the backend prepared for it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use tokio::sync::{Notify, oneshot};

use super::contention::Contention;
use super::queue::{Queue, TaskAction};
use super::under_way::{Pending, UnderWay};
use super::{Engine, Ownership, acquire_task};
use crate::backend::Spec;
use crate::clock::{Clock, Time};
use crate::metrics::Labels;
use crate::{Error, Result, Waiting};

/// Where a waiter gets what it waits for.
pub(super) struct Waiter {
    pub(super) answer: oneshot::Sender<Result<Option<Ownership>>>,
    /// When it came.
    pub(super) since: Time,
}

impl Waiter {
    /// Whoever has left gets nothing: a ownership gives itself back, and an error is of no use to it.
    pub(super) fn send(self, answer: Result<Option<Ownership>>) {
        drop(self.answer.send(answer));
    }
}

/// How long this process stands back when others were seen waiting for what it gave back. A waiter that is woken needs a
/// tenth of that; without the pause, who releases and comes again at once would always be faster.
const YIELD: Duration = Duration::from_millis(1);

/// Where waiting is polling, the longest pause unless the options say otherwise.
const POLL_LONGEST: Duration = Duration::from_millis(500);

/// See the [module](self). Shared by all handles of one name with equal options; forgotten with the last of them.
pub(crate) struct LockQueue {
    pub(crate) spec: Arc<Spec>,
    pub(crate) labels: Labels,
    queue: Mutex<Queue<Waiter>>,
    pub(super) contention: Contention,
    /// Until when others go first, as a [`Time`]; zero: they don't.
    yield_until: AtomicU64,
    /// Attempts whose outcome is open, and what they were granted in vain until that is given back.
    attempts: OnceLock<Arc<UnderWay>>,
    /// Tells the acquire task that the queue has changed.
    pub(super) changed: Notify,
    pub(super) engine: Arc<Engine>,
}

impl LockQueue {
    pub(super) fn new(spec: Arc<Spec>, engine: &Arc<Engine>) -> Self {
        Self {
            labels: Labels::new(engine.kind, &spec),
            queue: Mutex::new(Queue::new(spec.target.primitive.limit(), engine.capabilities.waiting == Waiting::Queue)),
            spec,
            contention: Contention::default(),
            yield_until: AtomicU64::new(0),
            attempts: OnceLock::new(),
            changed: Notify::new(),
            engine: engine.clone(),
        }
    }

    pub(super) fn queue(&self) -> MutexGuard<'_, Queue<Waiter>> {
        // The queue's methods don't panic half-way, so a poisoned mutex means no broken queue.
        self.queue.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// Changes the queue, then starts the acquire task if the change calls for one.
    pub(super) fn update(self: &Arc<Self>, change: impl FnOnce(&mut Queue<Waiter>) -> TaskAction) {
        let action = change(&mut self.queue());
        self.apply(action);
    }

    /// Carries out what a change of the queue has asked for. The caller must not hold the queue's mutex.
    pub(super) fn apply(self: &Arc<Self>, action: TaskAction) {
        if action == TaskAction::Start {
            acquire_task::start(self);
        }
    }

    /// Others were seen waiting when a hold was given back: they go first.
    pub(super) fn let_others_go_first(&self, clock: &dyn Clock) {
        let pause = match self.engine.capabilities.waiting {
            // They look again after this time at the latest.
            Waiting::Poll => self.longest_pause(),
            Waiting::Queue | Waiting::Watch => YIELD,
        };
        self.yield_until.store(clock.now().after(pause).as_nanos(), Ordering::Relaxed);
    }

    /// Counts an attempt whose outcome is open.
    pub(super) fn begin_attempt(&self) -> Pending {
        // Most locks of local backends never have one.
        self.attempts.get_or_init(Arc::default).begin()
    }

    /// How many attempts have an open outcome.
    pub(super) fn open_attempts(&self) -> usize {
        self.attempts.get().map_or(0, |attempts| attempts.pending())
    }

    /// Waits until no attempt has an open outcome.
    pub(super) async fn attempts_settled(&self) {
        if let Some(attempts) = self.attempts.get() {
            attempts.idle().await;
        }
    }

    /// Whether what others seem to have may be something that was granted to an attempt of ours that nobody wants any more.
    /// `had_strays`: there were attempts before the question.
    pub(super) fn is_in_its_own_way(&self, had_strays: bool) -> bool {
        (had_strays || self.open_attempts() > 0) && {
            let queue = self.queue();
            queue.len() == 0 && queue.out() == 0
        }
    }

    /// The longest pause between two attempts where waiting is polling.
    pub(super) fn longest_pause(&self) -> Duration {
        self.spec.options.retry.unwrap_or(POLL_LONGEST)
    }

    /// Until when others go first, if they do.
    pub(super) fn yields_until(&self, clock: &dyn Clock) -> Option<Time> {
        let until = Time::from_nanos(self.yield_until.load(Ordering::Relaxed));
        if until == Time::ZERO {
            return None;
        }
        if clock.now() < until {
            return Some(until);
        }
        self.yield_until.store(0, Ordering::Relaxed);
        None
    }

    /// Adds the lock and the backend to an error.
    pub(super) fn about(&self, error: Error) -> Error {
        error.with_lock(self.spec.target.name.as_str()).with_backend(self.engine.kind)
    }

    /// Ends all waits with an error.
    pub(super) fn refuse(&self, error: &Error) {
        let waiters = self.queue().drain();
        self.changed.notify_one();
        self.answer(waiters, error);
    }

    /// Tells an error to those who have waited.
    pub(super) fn answer(&self, waiters: Vec<Waiter>, error: &Error) {
        for waiter in waiters {
            waiter.send(Err(self.about(error.clone())));
        }
    }
}

impl Drop for LockQueue {
    fn drop(&mut self) {
        let engine = &self.engine;
        engine.registry.remove(self, !engine.is_closed() && !engine.is_forked());
    }
}
