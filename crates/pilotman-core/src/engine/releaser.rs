//! Releases dropped guards and abandons cancelled attempts in the background. Jobs that pile up while the I/O thread is
//! busy are sent as a batch.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tracing::Instrument;

use super::adapter::no_answer;
use super::contention::UnansweredRequest;
use super::select::within;
use super::wait_group::{Pending, WaitGroup};
use super::{Engine, ExitDelay};
use crate::backend::{Attempt, Holding, Released, operation_limit};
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
pub(super) struct Releaser {
    engine: Weak<Engine>,
    queued: Mutex<Jobs>,
    in_flight: Arc<WaitGroup>,
    /// Counts the releases that are being retried. Their lock queues no longer count them as holds.
    pub(super) retried: Arc<WaitGroup>,
}

#[derive(Default)]
struct Jobs {
    releases: Vec<Box<dyn ReleaseJob>>,
    /// Lost holds whose leftovers must be removed from the backend. Their lock queues no longer count them.
    clean_ups: Vec<CleanUp>,
    abandons: Vec<Stray>,
}

type CleanUp = (Arc<Holding>, (Pending, Option<ExitDelay>));

impl Jobs {
    fn len(&self) -> usize {
        self.releases.len() + self.clean_ups.len() + self.abandons.len()
    }
}

/// A cancelled or failed attempt that the backend may have granted.
pub(super) struct Stray {
    pub(super) attempt: Attempt,
    pub(super) metrics: LockMetrics,
    /// Keeps the lock queue alive, so that a new handle of the same lock finds the count of open attempts.
    pub(super) _lock_queue: Arc<dyn Send + Sync>,
    /// Makes the lock queue count this attempt as open, because a stray grant could block new attempts.
    pub(super) _open_attempt: Pending,
    pub(super) _unanswered: Option<UnansweredRequest>,
    pub(super) _pending: Pending,
    pub(super) _exit_delay: Option<ExitDelay>,
}

/// What the releaser needs from the owner of a release. Dropping the job before `complete` must count as a failure.
pub(super) trait ReleaseJob: Send {
    fn lease(&self) -> Option<Duration>;

    /// Returns the hold to pass to the backend. Called once per request.
    fn begin_request(&self) -> Arc<Holding>;

    /// Called when a request has failed and will be repeated.
    fn will_retry(&mut self, error: Error);

    /// Called once, with the last reply.
    fn complete(&mut self, reply: Result<Released>);
}

impl Releaser {
    pub(super) fn new(engine: Weak<Engine>) -> Self {
        Self { engine, queued: Mutex::default(), in_flight: Arc::default(), retried: Arc::default() }
    }

    pub(super) fn release(&self, job: Box<dyn ReleaseJob>) {
        self.push(|jobs| jobs.releases.push(job));
    }

    pub(super) fn clean_up(&self, holding: Arc<Holding>) {
        let job = (holding, (self.begin(), self.engine.upgrade().and_then(|engine| engine.delay_exit())));
        self.push(|jobs| jobs.clean_ups.push(job));
    }

    pub(super) fn abandon(&self, stray: Stray) {
        if let Some(engine) = self.engine.upgrade() {
            engine.unconfirmed_releases.fetch_add(1, Ordering::AcqRel);
        }
        self.push(|jobs| jobs.abandons.push(stray));
    }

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

    fn push(&self, add: impl FnOnce(&mut Jobs)) {
        let Some(engine) = self.engine.upgrade() else { return };
        let is_first_job = {
            let mut queued = lock(&self.queued);
            add(&mut queued);
            queued.len() == 1
        };
        if !is_first_job {
            return;
        }
        let flush = Flush { engine: engine.clone(), ran: false };
        if let Err(error) = engine.spawn(flush.run()) {
            tracing::warn!(%error, lock.backend = engine.kind, "can't release locks in the background");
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
        let Jobs { releases, clean_ups, abandons } = std::mem::take(&mut *lock(&engine.releaser.queued));
        drop(self);
        let engine = &engine;
        // Fast path: a single release needs no task of its own.
        if releases.len() == 1 && clean_ups.is_empty() && abandons.is_empty() {
            let lease = releases[0].lease();
            let span =
                tracing::debug_span!("give_back", lock.backend = engine.kind, lock.count = 1, operation = "release");
            return release_all(engine.clone(), lease, releases).instrument(span).await;
        }
        // Group by kind and lease, so that each group runs independently and with its own timeout.
        for (lease, jobs) in group_by_lease(releases, |job| job.lease()) {
            spawn(engine, "release", jobs.len(), release_all(engine.clone(), lease, jobs));
        }
        for (lease, jobs) in group_by_lease(clean_ups, |(hold, _)| hold.attempt.spec.lease) {
            spawn(engine, "clean_up", jobs.len(), clean_up_all(engine.clone(), lease, jobs));
        }
        for (lease, jobs) in group_by_lease(abandons, |stray| stray.attempt.spec.lease) {
            spawn(engine, "abandon", jobs.len(), abandon_all(engine.clone(), lease, jobs));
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

fn group_by_lease<T>(jobs: Vec<T>, lease: impl Fn(&T) -> Option<Duration>) -> BTreeMap<Option<Duration>, Vec<T>> {
    let mut groups: BTreeMap<_, Vec<T>> = BTreeMap::new();
    for job in jobs {
        groups.entry(lease(&job)).or_default().push(job);
    }
    groups
}

fn spawn(engine: &Arc<Engine>, operation: &'static str, count: usize, task: impl Future<Output = ()> + Send + 'static) {
    let span = tracing::debug_span!("give_back", lock.backend = engine.kind, lock.count = count, operation);
    if let Err(error) = engine.spawn(task.instrument(span)) {
        tracing::warn!(%error, lock.backend = engine.kind, "can't release locks in the background");
    }
}

async fn release_all(engine: Arc<Engine>, lease: Option<Duration>, mut jobs: Vec<Box<dyn ReleaseJob>>) {
    let mut budget = RetryBudget::new(&engine, lease);
    loop {
        let holdings: Vec<_> = jobs.iter().map(|job| job.begin_request()).collect();
        let answers = within(&engine.clock, budget.request_timeout, engine.backend.release(&holdings)).await;
        let mut answers = answers.unwrap_or_default().into_iter();
        let mut to_retry = Vec::new();
        for mut job in jobs {
            match answers.next().unwrap_or_else(|| Err(no_answer(budget.request_timeout))) {
                Err(error) if error.is_retryable() && !budget.is_exhausted(&engine) => {
                    job.will_retry(error);
                    to_retry.push(job);
                }
                answer => job.complete(answer),
            }
        }
        if to_retry.is_empty() {
            return;
        }
        jobs = to_retry;
        budget.pause(&engine).await;
    }
}

/// Removes the remains of lost holds. Doesn't retry, because any leftovers expire with their lease.
async fn clean_up_all(engine: Arc<Engine>, lease: Option<Duration>, jobs: Vec<CleanUp>) {
    let (holds, _pending): (Vec<_>, Vec<_>) = jobs.into_iter().unzip();
    let needs_request = |hold: &Arc<Holding>| {
        let reply = engine.release_if_local(hold);
        if let Some(Err(error)) = &reply {
            tracing::debug!(%error, "a lost hold could not be cleaned up");
        }
        reply.is_none()
    };
    let holds: Vec<_> = holds.into_iter().filter(needs_request).collect();
    if !holds.is_empty() {
        within(&engine.clock, operation_limit(lease), engine.backend.release(&holds)).await;
    }
}

async fn abandon_all(engine: Arc<Engine>, lease: Option<Duration>, mut strays: Vec<Stray>) {
    let mut budget = RetryBudget::new(&engine, lease);
    loop {
        let attempts: Vec<_> = strays.iter().map(|stray| stray.attempt.clone()).collect();
        let answers = within(&engine.clock, budget.request_timeout, engine.backend.abandon(&attempts)).await;
        let mut answers = answers.unwrap_or_default().into_iter();
        let mut to_retry = Vec::new();
        for stray in strays {
            match answers.next().unwrap_or_else(|| Err(no_answer(budget.request_timeout))) {
                Ok(()) => {
                    engine.unconfirmed_releases.fetch_sub(1, Ordering::AcqRel);
                }
                Err(error) if error.is_retryable() && !budget.is_exhausted(&engine) => to_retry.push(stray),
                Err(error) => {
                    stray.metrics.background_error("abandon");
                    tracing::warn!(
                        %error,
                        lock.name = stray.attempt.spec.target.name.as_str(),
                        lock.backend = engine.kind,
                        "an abandoned attempt could not be released; leaving it to the backend to free the lock"
                    );
                }
            }
        }
        if to_retry.is_empty() {
            return;
        }
        strays = to_retry;
        budget.pause(&engine).await;
    }
}

/// The request timeout, overall deadline and backoff of a retry loop.
struct RetryBudget {
    request_timeout: Duration,
    until: Time,
    pause: Duration,
}

impl RetryBudget {
    fn new(engine: &Engine, lease: Option<Duration>) -> Self {
        Self {
            request_timeout: operation_limit(lease),
            until: engine.clock.now().after(lease.unwrap_or(DEFAULT_RETRY_PERIOD).min(MAX_RETRY_PERIOD)),
            pause: INITIAL_PAUSE,
        }
    }

    fn is_exhausted(&self, engine: &Engine) -> bool {
        engine.clock.now() >= self.until
    }

    async fn pause(&mut self, engine: &Engine) {
        Sleep::new(engine.clock.clone(), self.pause).await;
        self.pause = (self.pause * 2).min(MAX_PAUSE);
    }
}
