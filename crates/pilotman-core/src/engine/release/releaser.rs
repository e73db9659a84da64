//! Releases dropped guards and abandons cancelled attempts in the background. Cleanups that pile up while the I/O
//! thread is busy are sent as a batch.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::oneshot;

use super::wait_group::{Pending, WaitGroup};
use crate::backend::{Attempt, BackendError, Effect, Holding, Released};
use crate::calls::budget::CallKind;
use crate::clock::{Sleep, Time};
use crate::engine::contention::Stray;
use crate::engine::queue::Queue;
use crate::engine::release::runtime_ended;
use crate::engine::route::batches::Batches;
use crate::engine::{Engine, ExitDelay, Hold, LockQueue};
use crate::sync::lock;
use crate::{Error, Release, Result, logs};

/// How long to retry the release of a hold that has no lease.
const DEFAULT_RETRY_PERIOD: Duration = Duration::from_secs(10);
/// The upper bound on the retry period, however long the lease is.
const MAX_RETRY_PERIOD: Duration = Duration::from_secs(60);
/// The pause after the first failure; it doubles up to [`MAX_PAUSE`].
const INITIAL_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// The queue of background releases. Also counts the work that `close` waits for.
#[derive(Default)]
pub(crate) struct Releaser {
    queued: Mutex<Cleanups>,
    in_flight: Arc<WaitGroup>,
    /// The number of releases that have no final reply yet. During a retry, the lock queue no longer counts the hold.
    pub(crate) running: AtomicUsize,
    /// The number of [`Gathering`]s.
    gatherings: AtomicUsize,
}

#[derive(Default)]
struct Cleanups {
    cleanups: Vec<Cleanup>,
    is_flush_scheduled: bool,
}

/// Makes `close` wait until it is dropped, and perhaps a normal exit too.
pub(crate) struct Delay {
    _close: Pending,
    _exit: Option<ExitDelay>,
}

/// What a cleanup undoes.
pub(crate) enum Work {
    /// `is_retried` is set at the first failure, when the lock queue stops counting the hold.
    Release { hold: Arc<Hold>, reply: Option<oneshot::Sender<Result<Release>>>, is_retried: bool },
    /// What is left of a lost hold. Its lock queue no longer counts it.
    RemoveLost(Arc<Holding>),
    /// A cancelled or failed attempt that the backend may have granted.
    Abandon(Attempt),
}

struct Cleanup {
    lock_queue: Arc<LockQueue>,
    work: Work,
    is_complete: bool,
    delay: Option<Delay>,
}

impl Cleanup {
    fn operation(&self) -> Operation {
        match self.work {
            Work::Release { .. } => Operation::Release,
            Work::RemoveLost(_) => Operation::RemoveLost,
            Work::Abandon(_) => Operation::Abandon,
        }
    }

    /// Returns what to pass to the backend. Called once for each request.
    fn begin_request(&self) -> Arc<Holding> {
        match &self.work {
            Work::Release { hold, .. } => hold.begin_release_request().clone(),
            Work::RemoveLost(holding) => holding.clone(),
            Work::Abandon(attempt) => Arc::new(Holding { attempt: attempt.clone(), state: None }),
        }
    }

    /// Called when a request has failed and will be repeated.
    fn will_retry(&mut self, error: Error) {
        let lock_queue = &self.lock_queue;
        match &mut self.work {
            Work::Release { reply, is_retried, .. } => {
                if !std::mem::replace(is_retried, true) {
                    // Let the waiters ask the backend themselves, so that they notice an outage like any other waiter.
                    lock_queue.update(Queue::returned);
                }
                // The caller may have dropped the release future.
                if let Some(reply) = reply.take() {
                    let _ = reply.send(Err(lock_queue.add_context(error)));
                }
            }
            // A lost hold expires anyway, so `close` and the exit wait only for the first try.
            Work::RemoveLost(_) => self.delay = None,
            Work::Abandon(attempt) => lock_queue.name_state.lock().undo_failed(attempt.id, Time::NEVER),
        }
    }

    /// Called once, with the last reply.
    fn complete(&mut self, answer: Result<Released>) {
        self.is_complete = true;
        let LockQueue { engine, name_state, metrics, .. } = &*self.lock_queue;
        match (&mut self.work, answer) {
            (Work::Release { hold, reply, is_retried }, answer) => {
                let answer = self.lock_queue.after_release(hold, answer, *is_retried);
                if let Some(reply) = reply.take() {
                    // The receiver may have left.
                    let _ = reply.send(answer);
                }
            }
            (Work::RemoveLost(holding), Ok(_)) => name_state.record(|state| state.settled(holding.attempt.id)),
            (Work::RemoveLost(_), Err(error)) => logs::debug!(%error, "a lost hold could not be cleaned up"),
            (Work::Abandon(attempt), Ok(_)) => name_state.record(|state| state.settled(attempt.id)),
            (Work::Abandon(attempt), Err(error)) => {
                name_state.lock().undo_failed(attempt.id, engine.lapse(attempt));
                metrics.background_error("abandon");
                logs::warn!(
                    %error,
                    lock.name = attempt.spec.target.name.as_str(),
                    lock.backend = engine.kind,
                    "an abandoned attempt could not be released; leaving it to the backend to free the lock"
                );
            }
        }
    }
}

/// A release updates its lock queue even if the releaser's task never runs.
impl Drop for Cleanup {
    fn drop(&mut self) {
        if !self.is_complete && self.operation() == Operation::Release {
            self.complete(Err(runtime_ended().with_effect(Effect::Unknown)));
        }
    }
}

impl Releaser {
    /// Registers an operation that [`Self::idle`] waits for.
    pub(crate) fn begin(&self) -> Pending {
        self.in_flight.begin()
    }

    /// Returns the number of pending operations.
    pub(crate) fn pending(&self) -> usize {
        self.in_flight.pending()
    }

    /// Waits until no operation is pending.
    pub(crate) async fn idle(&self) {
        self.in_flight.idle().await;
    }

    pub(crate) fn is_gathering(&self) -> bool {
        self.gatherings.load(Ordering::SeqCst) > 0
    }
}

impl LockQueue {
    /// Removes what is left of a hold that is lost, or whose grant came too late.
    pub(crate) fn clean_up(self: &Arc<Self>, holding: Arc<Holding>) {
        let engine = &self.engine;
        engine.add_stray(&self.name_state, holding.attempt.id, Stray::lapsing(engine.lapse(&holding.attempt)));
        self.in_background(Work::RemoveLost(holding), Some(engine.delay(engine.delay_exit())));
    }

    pub(crate) fn abandon(self: &Arc<Self>, attempt: Attempt, delays_exit: bool) {
        let engine = &self.engine;
        let spares_waits = !self.name_state.lock().is_asking(attempt.id);
        let stray = Stray { spares_waits, ..Stray::undoing(engine.lapse(&attempt)) };
        engine.add_stray(&self.name_state, attempt.id, stray);
        let exit = if delays_exit { engine.delay_exit_for_cleanup() } else { None };
        self.in_background(Work::Abandon(attempt), Some(engine.delay(exit)));
    }

    pub(crate) fn in_background(self: &Arc<Self>, work: Work, delay: Option<Delay>) {
        let releaser = &self.engine.releaser;
        lock(&releaser.queued).cleanups.push(Cleanup { lock_queue: self.clone(), work, is_complete: false, delay });
        if !releaser.is_gathering() {
            self.engine.schedule_flush();
        }
    }
}

impl Engine {
    /// Returns when the backend has freed, at the latest, the lock of an attempt that is given up now.
    pub(crate) fn lapse(&self, attempt: &Attempt) -> Time {
        let lease = attempt.spec.lease.unwrap_or(MAX_RETRY_PERIOD);
        self.clock.now().after(lease).after(self.capabilities.frees_dead_holder_within)
    }

    pub(crate) fn delay(&self, exit: Option<ExitDelay>) -> Delay {
        Delay { _close: self.releaser.begin(), _exit: exit }
    }

    /// Holds back releases until the returned value is dropped, so that they go out as full batches. Sent one by one,
    /// the last of them could time out behind the others.
    pub(crate) fn gather_releases(self: &Arc<Self>) -> Gathering {
        self.releaser.gatherings.fetch_add(1, Ordering::SeqCst);
        Gathering(self.clone())
    }

    fn schedule_flush(self: &Arc<Self>) {
        {
            let mut queued = lock(&self.releaser.queued);
            if queued.cleanups.is_empty() || std::mem::replace(&mut queued.is_flush_scheduled, true) {
                return;
            }
        }
        self.spawn_or_warn(Flush { engine: self.clone(), ran: false }.run());
    }

    fn spawn_or_warn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Err(error) = self.spawn(task) {
            logs::warn!(%error, lock.backend = self.kind, "can't release locks in the background");
        }
    }
}

/// See [`Engine::gather_releases`].
pub(crate) struct Gathering(Arc<Engine>);

impl Drop for Gathering {
    fn drop(&mut self) {
        self.0.releaser.gatherings.fetch_sub(1, Ordering::SeqCst);
        // In a forked child, the queued cleanups belong to the parent.
        if !self.0.is_forked() {
            self.0.schedule_flush();
        }
    }
}

/// The task that sends the queued cleanups. If it is dropped without running, it drops the cleanups, so that their
/// destructors still update the lock queues and the count of pending operations.
struct Flush {
    engine: Arc<Engine>,
    ran: bool,
}

impl Flush {
    async fn run(mut self) {
        self.ran = true;
        let engine = self.engine.clone();
        let Cleanups { cleanups, .. } = std::mem::take(&mut *lock(&engine.releaser.queued));
        drop(self);
        // Fast path: a single release needs no task of its own.
        if let [cleanup] = &cleanups[..]
            && cleanup.operation() == Operation::Release
        {
            return Group::of(cleanup).send(engine, cleanups).await;
        }
        let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for cleanup in cleanups {
            groups.entry(Group::of(&cleanup)).or_default().push(cleanup);
        }
        for (group, cleanups) in groups {
            engine.spawn_or_warn(group.send(engine.clone(), cleanups));
        }
    }
}

impl Drop for Flush {
    fn drop(&mut self) {
        if !self.ran {
            let unsent = std::mem::take(&mut *lock(&self.engine.releaser.queued));
            drop(unsent);
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Operation {
    Release,
    RemoveLost,
    Abandon,
}

/// Cleanups of one kind with the same time limits. Each group runs independently, and with its own timeout.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Group {
    operation: Operation,
    /// How long to retry without any success.
    retry_period: Duration,
    timeout: Duration,
}

impl Group {
    fn of(cleanup: &Cleanup) -> Self {
        let spec = &cleanup.lock_queue.spec;
        let retry_period = spec.lease.unwrap_or(DEFAULT_RETRY_PERIOD).min(MAX_RETRY_PERIOD);
        Self { operation: cleanup.operation(), retry_period, timeout: spec.operation_timeout() }
    }

    fn send(self, engine: Arc<Engine>, cleanups: Vec<Cleanup>) -> impl Future<Output = ()> + Send {
        let operation = ["release", "clean_up", "abandon"][self.operation as usize];
        let span = logs::debug_span!("give_back", lock.backend = engine.kind, lock.count = cleanups.len(), operation);
        span.around(self.send_with_retries(engine, cleanups))
    }

    async fn send_with_retries(self, engine: Arc<Engine>, mut cleanups: Vec<Cleanup>) {
        let clock = &engine.clock;
        let is_for_lost = self.operation == Operation::RemoveLost;
        if is_for_lost {
            cleanups.retain_mut(|cleanup| {
                let holding = cleanup.begin_request();
                // Only the cleanups for a server remain.
                let Some(answer) = engine.release_if_local(&holding) else { return true };
                cleanup.complete(answer);
                false
            });
        }

        // Send the cleanups in batches, and keep those that may succeed later.
        let mut until = clock.now().after(self.retry_period);
        let mut pause = INITIAL_PAUSE;
        loop {
            let unsent = std::mem::take(&mut cleanups);
            let mut batches = Batches::new(&engine, CallKind::Cleanup, self.timeout, self.retry_period, unsent);
            while let Some(batch) = batches.next_batch() {
                let answers = self.send_batch(&engine, &mut batches, &batch).await;
                if !is_for_lost && answers.iter().any(Result::is_ok) {
                    until = clock.now().after(self.retry_period);
                    pause = INITIAL_PAUSE;
                }
                for (mut cleanup, answer) in batch.into_iter().zip(answers) {
                    match answer {
                        Err(error) if error.is_retryable() && clock.now() < until => {
                            cleanup.will_retry(error);
                            cleanups.push(cleanup);
                        }
                        answer => cleanup.complete(answer),
                    }
                }
            }

            if cleanups.is_empty() || is_for_lost && engine.is_closed() {
                return;
            }
            Sleep::new(clock.clone(), pause).await;
            pause = (pause * 2).min(MAX_PAUSE);
        }
    }

    async fn send_batch(
        self,
        engine: &Engine,
        batches: &mut Batches<'_, Cleanup>,
        batch: &[Cleanup],
    ) -> Vec<Result<Released>> {
        let holdings: Vec<_> = batch.iter().map(Cleanup::begin_request).collect();
        if self.operation != Operation::Abandon {
            let is_freed = |released: &Released| matches!(released, Released::Free { .. });
            return batches.send(batch.len(), is_freed, || engine.backend.release(&holdings)).await;
        }
        let attempts: Vec<_> = holdings.iter().map(|holding| holding.attempt.clone()).collect();
        let answers = batches.send(batch.len(), |()| false, || engine.backend.abandon(&attempts)).await;
        answers.into_iter().map(|answer| answer.map(|()| Released::Free { others_wait: false })).collect()
    }
}
