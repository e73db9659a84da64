//! Releases dropped guards and abandons cancelled attempts in the background. Jobs that pile up while the I/O thread is
//! busy are sent as a batch.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tracing::Instrument;

use super::batches::Batches;
use super::budget::CallKind;
use super::ledger::Stray;
use super::wait_group::{Pending, WaitGroup};
use super::{Engine, ExitDelay};
use crate::backend::{Attempt, Holding, Released, Spec};
use crate::clock::{Sleep, Time};
use crate::metrics::LockMetrics;
use crate::sync::lock;
use crate::{Error, Result};

/// How long to retry the release of a hold that has no lease.
const DEFAULT_RETRY_PERIOD: Duration = Duration::from_secs(10);
/// The upper bound on the retry period, however long the lease is.
const MAX_RETRY_PERIOD: Duration = Duration::from_secs(60);
/// The pause after the first failure; it doubles up to [`MAX_PAUSE`].
const INITIAL_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// The queue of background releases. Also counts the work that `close` waits for.
#[derive(Default)]
pub(super) struct Releaser {
    queued: Mutex<Jobs>,
    in_flight: Arc<WaitGroup>,
    /// The number of releases that have no final reply yet. During a retry, the lock queue no longer counts the hold.
    pub(super) running: AtomicUsize,
    /// The number of [`Gathering`]s.
    gatherings: AtomicUsize,
}

#[derive(Default)]
struct Jobs {
    releases: Vec<Box<dyn ReleaseJob>>,
    /// Lost holds whose leftovers must be removed from the backend. Their lock queues no longer count them.
    clean_ups: Vec<CleanUp>,
    abandons: Vec<Abandon>,
    is_flush_scheduled: bool,
}

/// Makes `close` and the exit wait for a job.
type Delays = (Pending, Option<ExitDelay>);
type CleanUp = (Arc<Holding>, Delays);

impl Jobs {
    fn len(&self) -> usize {
        self.releases.len() + self.clean_ups.len() + self.abandons.len()
    }
}

/// A cancelled or failed attempt that the backend may have granted.
struct Abandon {
    attempt: Attempt,
    metrics: LockMetrics,
    _delays: Delays,
}

/// What the releaser needs from the owner of a release. Dropping the job before `complete` must count as a failure.
pub(super) trait ReleaseJob: Send {
    fn spec(&self) -> &Spec;

    /// Returns the hold to pass to the backend. Called once per request.
    fn begin_request(&self) -> Arc<Holding>;

    /// Called when a request has failed and will be repeated.
    fn will_retry(&mut self, error: Error);

    /// Called once, with the last reply.
    fn complete(&mut self, reply: Result<Released>);
}

impl Releaser {
    /// Registers an operation that [`Self::idle`] waits for.
    pub(super) fn begin(&self) -> Pending {
        self.in_flight.begin()
    }

    /// Returns the number of pending operations.
    pub(super) fn pending(&self) -> usize {
        self.in_flight.pending()
    }

    /// Waits until no operation is pending.
    pub(super) async fn idle(&self) {
        self.in_flight.idle().await;
    }

    pub(super) fn is_gathering(&self) -> bool {
        self.gatherings.load(Ordering::SeqCst) > 0
    }
}

impl Engine {
    /// Returns when the backend has freed, at the latest, the lock of an attempt that is given up `now`.
    pub(super) fn lapse(&self, attempt: &Attempt, now: Time) -> Time {
        now.after(attempt.spec.lease.unwrap_or(MAX_RETRY_PERIOD)).after(self.capabilities.frees_dead_holder_within)
    }

    pub(super) fn release_in_background(self: &Arc<Self>, job: Box<dyn ReleaseJob>) {
        self.push_job(|jobs| jobs.releases.push(job));
    }

    /// Removes what is left of a hold that is lost, or whose grant came too late.
    pub(super) fn clean_up(self: &Arc<Self>, holding: Arc<Holding>) {
        let (attempt, now) = (&holding.attempt, self.clock.now());
        self.ledger.add_stray(attempt.id, &attempt.spec.target.name, Stray::lapsing(self.lapse(attempt, now)), now);
        let job = (holding, (self.releaser.begin(), self.delay_exit()));
        self.push_job(|jobs| jobs.clean_ups.push(job));
    }

    pub(super) fn abandon(self: &Arc<Self>, attempt: Attempt, metrics: LockMetrics, delays_exit: bool) {
        let now = self.clock.now();
        let stray =
            Stray { spares_waits: !self.ledger.is_asking(attempt.id), ..Stray::undoing(self.lapse(&attempt, now)) };
        self.ledger.add_stray(attempt.id, &attempt.spec.target.name, stray, now);
        let _delays = (self.releaser.begin(), if delays_exit { self.delay_exit_for_cleanup() } else { None });
        self.push_job(|jobs| jobs.abandons.push(Abandon { attempt, metrics, _delays }));
    }

    fn push_job(self: &Arc<Self>, add: impl FnOnce(&mut Jobs)) {
        add(&mut lock(&self.releaser.queued));
        if !self.releaser.is_gathering() {
            self.schedule_flush();
        }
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
            if queued.len() == 0 || std::mem::replace(&mut queued.is_flush_scheduled, true) {
                return;
            }
        }
        let flush = Flush { engine: self.clone(), ran: false };
        if let Err(error) = self.spawn(flush.run()) {
            tracing::warn!(%error, lock.backend = self.kind, "can't release locks in the background");
        }
    }
}

/// See [`Engine::gather_releases`].
pub(crate) struct Gathering(Arc<Engine>);

impl Drop for Gathering {
    fn drop(&mut self) {
        self.0.releaser.gatherings.fetch_sub(1, Ordering::SeqCst);
        // In a forked child, the queued jobs belong to the parent.
        if !self.0.is_forked() {
            self.0.schedule_flush();
        }
    }
}

/// The task that sends the queued jobs. If it is dropped without running, it drops the jobs, so that their destructors
/// still update the lock queues and the count of pending operations.
struct Flush {
    engine: Arc<Engine>,
    ran: bool,
}

impl Flush {
    async fn run(mut self) {
        self.ran = true;
        let engine = self.engine.clone();
        let Jobs { releases, clean_ups, abandons, .. } = std::mem::take(&mut *lock(&engine.releaser.queued));
        drop(self);
        let engine = &engine;
        // Fast path: a single release needs no task of its own.
        if releases.len() == 1 && clean_ups.is_empty() && abandons.is_empty() {
            let limits = Limits::of(releases[0].spec());
            let span =
                tracing::debug_span!("give_back", lock.backend = engine.kind, lock.count = 1, operation = "release");
            return release_all(engine.clone(), limits, releases).instrument(span).await;
        }
        // Group by kind and time limits, so that each group runs independently and with its own timeout.
        for (limits, jobs) in group_by_limits(releases, |job| job.spec()) {
            spawn(engine, "release", jobs.len(), release_all(engine.clone(), limits, jobs));
        }
        for (limits, jobs) in group_by_limits(clean_ups, |(hold, _)| &hold.attempt.spec) {
            spawn(engine, "clean_up", jobs.len(), clean_up_all(engine.clone(), limits, jobs));
        }
        for (limits, jobs) in group_by_limits(abandons, |job| &job.attempt.spec) {
            spawn(engine, "abandon", jobs.len(), abandon_all(engine.clone(), limits, jobs));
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

/// The time limits of a job.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Limits {
    /// How long to retry without any success.
    retry_period: Duration,
    timeout: Duration,
}

impl Limits {
    fn of(spec: &Spec) -> Self {
        let retry_period = spec.lease.unwrap_or(DEFAULT_RETRY_PERIOD).min(MAX_RETRY_PERIOD);
        Self { retry_period, timeout: spec.operation_timeout() }
    }

    fn batches<J>(self, engine: &Engine, jobs: Vec<J>) -> Batches<'_, J> {
        Batches::new(engine, CallKind::Cleanup, self.timeout, self.retry_period, jobs)
    }
}

fn group_by_limits<T>(jobs: Vec<T>, spec: impl Fn(&T) -> &Spec) -> BTreeMap<Limits, Vec<T>> {
    let mut groups: BTreeMap<_, Vec<T>> = BTreeMap::new();
    for job in jobs {
        groups.entry(Limits::of(spec(&job))).or_default().push(job);
    }
    groups
}

fn spawn(engine: &Arc<Engine>, operation: &'static str, count: usize, task: impl Future<Output = ()> + Send + 'static) {
    let span = tracing::debug_span!("give_back", lock.backend = engine.kind, lock.count = count, operation);
    if let Err(error) = engine.spawn(task.instrument(span)) {
        tracing::warn!(%error, lock.backend = engine.kind, "can't release locks in the background");
    }
}

fn is_freed(released: &Released) -> bool {
    matches!(released, Released::Free { .. })
}

async fn release_all(engine: Arc<Engine>, limits: Limits, mut jobs: Vec<Box<dyn ReleaseJob>>) {
    let mut retries = Retries::new(&engine, limits);
    loop {
        let mut batches = limits.batches(&engine, std::mem::take(&mut jobs));
        while let Some(batch) = batches.next_batch() {
            let holdings: Vec<_> = batch.iter().map(|job| job.begin_request()).collect();
            let answers = batches.send(batch.len(), is_freed, || engine.backend.release(&holdings)).await;
            retries.note(&answers);
            for (mut job, answer) in batch.into_iter().zip(answers) {
                match answer {
                    Err(error) if retries.allow(&error) => {
                        job.will_retry(error);
                        jobs.push(job);
                    }
                    answer => job.complete(answer),
                }
            }
        }
        if jobs.is_empty() {
            return;
        }
        retries.pause().await;
    }
}

/// Removes the remains of lost holds. They expire anyway, so `close` and the exit wait only for the first try.
async fn clean_up_all(engine: Arc<Engine>, limits: Limits, jobs: Vec<CleanUp>) {
    let (mut holds, mut delays): (Vec<_>, Vec<_>) = jobs.into_iter().unzip();
    let mut retries = Retries::new(&engine, limits);
    let finish = |hold: &Holding, reply: Result<Released>| match reply {
        Ok(_) => engine.ledger.settle(hold.attempt.id),
        Err(error) => tracing::debug!(%error, "a lost hold could not be cleaned up"),
    };
    holds.retain(|hold| engine.release_if_local(hold).map(|reply| finish(hold, reply)).is_none());
    loop {
        let mut batches = limits.batches(&engine, std::mem::take(&mut holds));
        while let Some(batch) = batches.next_batch() {
            let replies = batches.send(batch.len(), is_freed, || engine.backend.release(&batch)).await;
            for (hold, reply) in batch.into_iter().zip(replies) {
                match reply {
                    Err(error) if retries.allow(&error) => holds.push(hold),
                    reply => finish(&hold, reply),
                }
            }
        }
        if holds.is_empty() || engine.is_closed() {
            return;
        }
        delays.clear();
        retries.pause().await;
    }
}

async fn abandon_all(engine: Arc<Engine>, limits: Limits, mut jobs: Vec<Abandon>) {
    let mut retries = Retries::new(&engine, limits);
    loop {
        let mut batches = limits.batches(&engine, std::mem::take(&mut jobs));
        while let Some(batch) = batches.next_batch() {
            let attempts: Vec<_> = batch.iter().map(|job| job.attempt.clone()).collect();
            let answers = batches.send(batch.len(), |()| false, || engine.backend.abandon(&attempts)).await;
            retries.note(&answers);
            for (job, answer) in batch.into_iter().zip(answers) {
                match answer {
                    Ok(()) => engine.ledger.settle(job.attempt.id),
                    Err(error) if retries.allow(&error) => {
                        engine.ledger.fail(job.attempt.id, Time::NEVER);
                        jobs.push(job);
                    }
                    Err(error) => {
                        engine.ledger.fail(job.attempt.id, engine.lapse(&job.attempt, engine.clock.now()));
                        job.metrics.background_error("abandon");
                        tracing::warn!(
                            %error,
                            lock.name = job.attempt.spec.target.name.as_str(),
                            lock.backend = engine.kind,
                            "an abandoned attempt could not be released; leaving it to the backend to free the lock"
                        );
                    }
                }
            }
        }
        if jobs.is_empty() {
            return;
        }
        retries.pause().await;
    }
}

/// The deadline and backoff of a retry loop.
struct Retries<'a> {
    engine: &'a Engine,
    period: Duration,
    until: Time,
    pause: Duration,
}

impl<'a> Retries<'a> {
    fn new(engine: &'a Engine, limits: Limits) -> Self {
        let period = limits.retry_period;
        Self { engine, period, until: engine.clock.now().after(period), pause: INITIAL_PAUSE }
    }

    /// Starts over if any job has succeeded.
    fn note<T>(&mut self, answers: &[Result<T>]) {
        if answers.iter().any(Result::is_ok) {
            (self.until, self.pause) = (self.engine.clock.now().after(self.period), INITIAL_PAUSE);
        }
    }

    fn allow(&self, error: &Error) -> bool {
        error.is_retryable() && self.engine.clock.now() < self.until
    }

    async fn pause(&mut self) {
        Sleep::new(self.engine.clock.clone(), self.pause).await;
        self.pause = (self.pause * 2).min(MAX_PAUSE);
    }
}
