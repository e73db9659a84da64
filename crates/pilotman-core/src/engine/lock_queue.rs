//! The per-process state of one lock.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use tokio::sync::{Notify, oneshot};

use super::contention::Contention;
use super::queue::{Queue, TaskAction, Ticketed};
use super::wait_group::{Pending, WaitGroup};
use super::{Engine, Ownership, acquire_task, closed_during_wait};
use crate::backend::Spec;
use crate::clock::{Clock, Time};
use crate::metrics::LockMetrics;
use crate::{Error, Result, Waiting};

/// A task that is waiting for the lock.
pub(super) struct Waiter {
    pub(super) answer: oneshot::Sender<Result<Option<Ownership>>>,
    /// When the task joined the queue.
    pub(super) since: Time,
    /// Whether the wait has been logged.
    pub(super) is_logged: Cell<bool>,
    /// Whether a grant for this waiter has expired before it arrived.
    pub(super) had_late_grant: bool,
}

impl Waiter {
    pub(super) fn new(answer: oneshot::Sender<Result<Option<Ownership>>>, since: Time) -> Self {
        Self { answer, since, is_logged: Cell::new(false), had_late_grant: false }
    }

    /// Sends the result. If the waiter has left, the result is dropped, which releases any hold in it.
    pub(super) fn send(self, answer: Result<Option<Ownership>>) {
        drop(self.answer.send(answer));
    }
}

/// How long this process pauses after releasing a lock that other processes are waiting for. A waiting process needs
/// about a tenth of this time to wake up. Without the pause, a holder that re-acquires immediately would always win.
const YIELD_PAUSE: Duration = Duration::from_millis(1);

/// The default upper bound of the poll interval.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A lock's name, options and waiters in this process. All handles with the same target and options share one
/// `LockQueue`.
pub(crate) struct LockQueue {
    pub(crate) spec: Arc<Spec>,
    pub(crate) metrics: LockMetrics,
    queue: Mutex<Queue<Waiter>>,
    pub(super) contention: Contention,
    /// The [`Time`] until which this process yields to waiters in other processes, or zero if it isn't yielding.
    yield_until: AtomicU64,
    /// Counts the *open* attempts: those that are in flight or still being abandoned.
    attempts: OnceLock<Arc<WaitGroup>>,
    /// Tells the acquire task that the queue has changed. That task waits at the backend on the first waiter's behalf.
    pub(super) changed: Notify,
    /// Tells the attempts in flight that the last waiter has left.
    pub(super) emptied: Notify,
    pub(super) engine: Arc<Engine>,
}

impl LockQueue {
    pub(super) fn new(spec: Arc<Spec>, engine: &Arc<Engine>) -> Self {
        Self {
            metrics: LockMetrics::new(engine.kind, &spec),
            queue: Mutex::new(Queue::new(spec.target.primitive.limit(), engine.capabilities.waiting == Waiting::Queue)),
            spec,
            contention: Contention::default(),
            yield_until: AtomicU64::new(0),
            attempts: OnceLock::new(),
            changed: Notify::new(),
            emptied: Notify::new(),
            engine: engine.clone(),
        }
    }

    pub(super) fn queue(&self) -> MutexGuard<'_, Queue<Waiter>> {
        // The queue's methods never panic midway, so poisoning can be ignored.
        self.queue.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// Changes the queue, then starts the acquire task if the change calls for one.
    pub(super) fn update(self: &Arc<Self>, change: impl FnOnce(&mut Queue<Waiter>) -> TaskAction) {
        let action = change(&mut self.queue());
        self.apply(action);
    }

    /// Performs the action returned by a queue update. The caller must not hold the queue's mutex.
    pub(super) fn apply(self: &Arc<Self>, action: TaskAction) {
        if action == TaskAction::Start {
            acquire_task::start(self);
        }
    }

    /// Returns a waiter to its position in the queue, after the hold that was meant for it has failed.
    pub(super) fn requeue(self: &Arc<Self>, waiter: Ticketed<Waiter>) {
        // Check under the mutex: a waiter that leaves, and `close`, set their flags before they change the queue.
        let mut queue = self.queue();
        if waiter.1.answer.is_closed() || self.engine.is_closed() {
            drop(queue);
            return waiter.1.send(Err(self.add_context(closed_during_wait())));
        }
        let action = queue.put_back(waiter);
        drop(queue);
        self.apply(action);
    }

    /// Delays the next acquire so that waiters in other processes get a turn.
    pub(super) fn let_others_go_first(&self, clock: &dyn Clock) {
        let default = match self.engine.capabilities.waiting {
            // Every waiter in another process polls at least once in this time.
            Waiting::Poll => self.max_poll_interval(),
            Waiting::Queue | Waiting::Watch => YIELD_PAUSE,
        };
        let pause = self.engine.capabilities.yield_pause.unwrap_or(default);
        self.yield_until.store(clock.now().after(pause).as_nanos(), Ordering::Relaxed);
    }

    /// Counts an attempt as open until the returned guard is dropped.
    pub(super) fn begin_attempt(&self) -> Pending {
        // Allocate lazily: most locks on local backends never need the counter.
        self.attempts.get_or_init(Arc::default).begin()
    }

    /// Returns the number of attempts whose outcome is unknown.
    pub(super) fn open_attempts(&self) -> usize {
        self.attempts.get().map_or(0, |attempts| attempts.pending())
    }

    /// Waits until all open attempts have been resolved.
    pub(super) async fn attempts_settled(&self) {
        if let Some(attempts) = self.attempts.get() {
            attempts.idle().await;
        }
    }

    /// Returns whether the apparent holder may be a *stray*: an attempt of this process that is still being abandoned.
    /// `had_strays` says whether any attempts were open before the request.
    pub(super) fn may_be_blocked_by_stray(&self, had_strays: bool) -> bool {
        (had_strays || self.open_attempts() > 0) && {
            let queue = self.queue();
            queue.len() == 0 && queue.hold_count() == 0
        }
    }

    /// Returns the upper bound of the poll interval.
    pub(super) fn max_poll_interval(&self) -> Duration {
        let shortest = self.engine.capabilities.min_poll_interval.unwrap_or_default();
        self.spec.options.retry.unwrap_or(MAX_POLL_INTERVAL).max(shortest)
    }

    /// Returns the time until which this process yields to waiters in other processes, if it is yielding.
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

    /// Adds the names of the lock and the backend to an error.
    pub(super) fn add_context(&self, error: Error) -> Error {
        error.with_lock(self.spec.target.name.as_str()).with_backend(self.engine.kind)
    }

    /// Completes once no waiter is left.
    pub(super) async fn all_waiters_left(&self) {
        loop {
            let emptied = self.emptied.notified();
            if self.queue().len() == 0 {
                return;
            }
            emptied.await;
        }
    }

    /// Ends all waits with an error.
    pub(super) fn fail_all_waiters(&self, error: &Error) {
        let waiters = self.queue().drain();
        self.changed.notify_one();
        self.emptied.notify_waiters();
        self.fail_waiters(waiters, error);
    }

    /// Sends `error` to each of `waiters`.
    pub(super) fn fail_waiters(&self, waiters: Vec<Waiter>, error: &Error) {
        for waiter in waiters {
            waiter.send(Err(self.add_context(error.clone())));
        }
    }
}

impl Drop for LockQueue {
    fn drop(&mut self) {
        let engine = &self.engine;
        let keep_spec = !engine.is_closed() && !engine.is_forked();
        engine.registry.remove(self, keep_spec);
    }
}
