//! The per-process state of one lock.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::{Notify, oneshot};

use super::acquire::admit::LockAdmission;
use super::contention::{Contention, SharedNameState};
use super::queue::Queue;
use super::{Engine, GRACE, Ownership};
use crate::backend::Spec;
use crate::calls::lateness::LATE;
use crate::clock::{Clock, Time};
use crate::metrics::LockMetrics;
use crate::sync::lock;
use crate::{Error, Result, Waiting, logs};

/// A task that is waiting for the lock.
pub(crate) struct Waiter {
    pub(super) answer: oneshot::Sender<Result<Option<Ownership>>>,
    /// When the call began.
    pub(super) since: Time,
    /// When the call times out.
    pub(super) ends: Time,
    /// A waiter that is still there at this time isn't being polled, and would keep a lock for nobody.
    pub(super) expires: Time,
    /// Whether the wait has been logged.
    pub(super) is_logged: Cell<bool>,
    /// Whether a grant for this waiter has expired before it arrived.
    pub(super) had_late_grant: bool,
    /// Whether this is a single attempt that doesn't wait for the program's pool.
    pub(super) is_brief: bool,
}

impl Waiter {
    pub(super) fn new(answer: oneshot::Sender<Result<Option<Ownership>>>, since: Time) -> Self {
        Self {
            answer,
            since,
            ends: Time::NEVER,
            expires: Time::NEVER,
            is_logged: Cell::new(false),
            had_late_grant: false,
            is_brief: false,
        }
    }

    /// Sets the timeout. Even if that has passed by `now`, the caller gets a moment to end the wait itself.
    pub(super) fn ending_at(self, ends: Time, now: Time) -> Self {
        Self { ends, expires: ends.max(now).after(GRACE + LATE), ..self }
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
    /// What this client knows about the name, and this lock's place in that.
    pub(super) name_state: Arc<SharedNameState>,
    pub(super) place: usize,
    /// The [`Time`] until which this process yields to waiters in other processes, or zero if it isn't yielding.
    yield_until: AtomicU64,
    /// Tells the acquire task that the queue has changed. That task waits at the backend on the first waiter's behalf.
    pub(super) changed: Notify,
    /// Tells the attempts in flight that the last waiter has left.
    pub(super) emptied: Notify,
    pub(super) engine: Arc<Engine>,
}

impl LockQueue {
    pub(super) fn new(spec: Arc<Spec>, name_state: Arc<SharedNameState>, engine: &Arc<Engine>) -> Self {
        let place = name_state.lock().open(spec.target.primitive);
        Self {
            metrics: LockMetrics::new(engine.kind, &spec.target),
            queue: Mutex::new(Queue::new(spec.target.primitive.limit(), engine.capabilities.waiting == Waiting::Queue)),
            spec,
            name_state,
            place,
            yield_until: AtomicU64::new(0),
            changed: Notify::new(),
            emptied: Notify::new(),
            engine: engine.clone(),
        }
    }

    pub(super) fn queue(&self) -> MutexGuard<'_, Queue<Waiter>> {
        lock(&self.queue)
    }

    pub(super) fn admission(&self) -> LockAdmission<'_> {
        LockAdmission::of(self)
    }

    pub(crate) fn contention(&self) -> Contention<'_> {
        Contention::of(self)
    }

    /// Returns whether the options ask waiters to retry after this error until their timeout.
    pub(crate) fn should_retry(&self, error: &Error) -> bool {
        let options = &self.spec.options;
        options.retry_unreachable && error.is_outage() || options.awaits_new_primary() && error.is_old_primary()
    }

    /// Logs the first waiter's wait, unless it has been logged. The others were logged when they joined the queue.
    pub(super) fn log_first_waiter(&self) {
        let was_logged = match self.queue().first_waiter() {
            Some(waiter) => waiter.is_logged.replace(true),
            None => return,
        };
        if !was_logged {
            self.log_waiting();
        }
    }

    pub(super) fn log_waiting(&self) {
        // Among the fields, the queue would stay locked while the log blocks.
        let length = self.queue().len();
        logs::debug!(
            lock.name = self.spec.target.name.as_str(),
            lock.backend = self.engine.kind,
            lock.primitive = self.spec.target.primitive.as_str(),
            lock.queue = length,
            "waiting"
        );
    }

    /// Delays the next acquire so that waiters in other processes get a turn.
    pub(super) fn let_others_go_first(&self, clock: &dyn Clock) {
        let default = match self.engine.capabilities.waiting {
            // Every waiter in another process polls at least once in this time.
            Waiting::Poll => self.max_poll_interval(),
            Waiting::Queue | Waiting::Watch => YIELD_PAUSE,
        };
        let pause = self.engine.tuning.yield_pause.unwrap_or(default);
        self.yield_until.store(clock.now().after(pause).as_nanos(), Ordering::Relaxed);
    }

    /// Returns the upper bound of the poll interval.
    pub(super) fn max_poll_interval(&self) -> Duration {
        let shortest = self.engine.tuning.min_poll_interval.unwrap_or_default();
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
        self.engine.add_context(&self.spec.target.name, error)
    }

    /// Returns how long an attempt waits for the program's pool: until the first waiter's timeout, or for a lease.
    pub(super) fn patience(&self) -> Duration {
        let ends = self.queue().first_waiter().map(|waiter| waiter.ends).filter(|ends| *ends != Time::NEVER);
        // The timeout itself ends that waiter's wait, and must not end that of the others.
        let time_left = ends.map(|ends| ends.since(self.engine.clock.now()) + self.spec.operation_timeout());
        self.engine.patience(self.spec.lease).max(time_left.unwrap_or_default())
    }

    /// Completes once `caller` has left, or without one, once no waiter is left.
    pub(super) async fn left(&self, caller: Option<&mut Waiter>) {
        if let Some(caller) = caller {
            return caller.answer.closed().await;
        }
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
        self.contention().close();
        let keep_spec = !engine.is_closed() && !engine.is_forked();
        engine.registry.remove(self, keep_spec);
    }
}
