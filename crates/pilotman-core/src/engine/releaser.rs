//! Gives back in the background: holds whose guards were dropped, and whatever abandoned attempts were granted. What
//! gathers while the I/O thread is busy goes out together.

use std::collections::HashMap;
use std::future::Future;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::oneshot;
use tracing::Instrument;

use super::adapter::no_answer;
use super::select::within;
use super::under_way::{Pending, UnderWay};
use super::{Engine, Hold, LockQueue};
use crate::backend::{Attempt, Holding, Released, operation_limit};
use crate::clock::{Sleep, Time};
use crate::primitives::Release;
use crate::sync::lock;
use crate::{Error, ErrorKind, Result};

/// How long giving back is tried where no lease bounds it.
const PATIENCE: Duration = Duration::from_secs(10);
/// How long it is tried at most.
const LONGEST_PATIENCE: Duration = Duration::from_secs(60);
/// The pause after the first failure; it doubles up to [`LONGEST_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

type Reply = Option<oneshot::Sender<Result<Release>>>;

/// See the [module](self).
pub(super) struct Releaser {
    engine: Weak<Engine>,
    queued: Mutex<Jobs>,
    under_way: Arc<UnderWay>,
}

#[derive(Default)]
struct Jobs {
    releases: Vec<PendingRelease>,
    /// Holds that are lost and accounted for.
    clean_ups: Vec<(Arc<Holding>, Pending)>,
    abandons: Vec<Stray>,
}

impl Jobs {
    fn len(&self) -> usize {
        self.releases.len() + self.clean_ups.len() + self.abandons.len()
    }
}

/// An attempt that may have been granted something that nobody wants.
pub(super) struct Stray {
    pub(super) attempt: Attempt,
    /// The lock knows that this may be in its way.
    pub(super) _lock_queue: (Arc<LockQueue>, Pending),
    pub(super) _pending: Pending,
}

/// A hold that is to be released. If nobody does so, because a task was dropped, it is accounted for all the same.
struct PendingRelease {
    hold: Option<Arc<Hold>>,
    reply: Reply,
    _pending: Pending,
}

impl PendingRelease {
    fn settle(&mut self, released: Result<Released>) {
        let Some(hold) = self.hold.take() else { return };
        let answer = hold.lock_queue().after_release(&hold, released, false);
        if let Some(reply) = self.reply.take() {
            // Whoever dropped the release future doesn't want to know.
            let _ = reply.send(answer);
        }
    }

    fn lease(&self) -> Option<Duration> {
        self.hold.as_ref().and_then(|hold| hold.lock_queue().spec.lease)
    }
}

impl Drop for PendingRelease {
    fn drop(&mut self) {
        self.settle(Err(
            Error::new(ErrorKind::Closed, "the runtime that should have released the lock has ended").no_effect(false)
        ));
    }
}

impl Releaser {
    pub(super) fn new(engine: Weak<Engine>) -> Self {
        Self { engine, queued: Mutex::default(), under_way: Arc::default() }
    }

    pub(super) fn release(&self, hold: Arc<Hold>, reply: Reply) {
        let owed = PendingRelease { hold: Some(hold), reply, _pending: self.begin() };
        self.push(|jobs| jobs.releases.push(owed));
    }

    pub(super) fn clean_up(&self, hold: &Hold) {
        let job = (hold.holding().clone(), self.begin());
        self.push(|jobs| jobs.clean_ups.push(job));
    }

    pub(super) fn abandon(&self, stray: Stray) {
        self.push(|jobs| jobs.abandons.push(stray));
    }

    /// Counts something as under way, for [`Self::idle`].
    pub(super) fn begin(&self) -> Pending {
        self.under_way.begin()
    }

    /// How much is under way.
    pub(super) fn pending(&self) -> usize {
        self.under_way.pending()
    }

    /// Waits until nothing is under way.
    pub(super) async fn idle(&self) {
        self.under_way.idle().await;
    }

    fn push(&self, add: impl FnOnce(&mut Jobs)) {
        let Some(engine) = self.engine.upgrade() else { return };
        let first = {
            let mut queued = lock(&self.queued);
            add(&mut queued);
            queued.len() == 1
        };
        if !first {
            return;
        }
        let flush = Flush { engine: engine.clone(), ran: false };
        if let Err(error) = engine.spawn(flush.run()) {
            tracing::warn!(%error, lock.backend = engine.kind, "can't release locks in the background");
        }
    }
}

/// Sends out what is queued. If it never runs, what is queued is dropped with it and so accounted for.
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
        // By far the most often there is but one release, which needs no task of its own.
        if releases.len() == 1 && clean_ups.is_empty() && abandons.is_empty() {
            let lease = releases[0].lease();
            let span =
                tracing::debug_span!("give_back", lock.backend = engine.kind, lock.count = 1, operation = "release");
            return release_all(engine.clone(), lease, releases).instrument(span).await;
        }
        // Apart by lease and kind: none of them is held up by another, or given less time than it has.
        for (lease, jobs) in grouped(releases, PendingRelease::lease) {
            spawn(engine, "release", jobs.len(), release_all(engine.clone(), lease, jobs));
        }
        for (lease, jobs) in grouped(clean_ups, |(hold, _)| hold.attempt.spec.lease) {
            spawn(engine, "clean_up", jobs.len(), clean_up_all(engine.clone(), lease, jobs));
        }
        for (lease, jobs) in grouped(abandons, |stray| stray.attempt.spec.lease) {
            spawn(engine, "abandon", jobs.len(), abandon_all(engine.clone(), lease, jobs));
        }
    }
}

impl Drop for Flush {
    fn drop(&mut self) {
        if !self.ran {
            let left = std::mem::take(&mut *lock(&self.engine.releaser.queued));
            drop(left);
        }
    }
}

fn grouped<T>(jobs: Vec<T>, lease: impl Fn(&T) -> Option<Duration>) -> HashMap<Option<Duration>, Vec<T>> {
    let mut groups: HashMap<_, Vec<T>> = HashMap::new();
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

async fn release_all(engine: Arc<Engine>, lease: Option<Duration>, mut jobs: Vec<PendingRelease>) {
    let mut budget = RetryBudget::new(&engine, lease);
    loop {
        let holdings: Vec<_> =
            jobs.iter().filter_map(|job| job.hold.as_ref()).map(|hold| hold.holding().clone()).collect();
        let answers = within(&engine.clock, budget.limit, engine.backend.release(&holdings)).await;
        let mut answers = answers.unwrap_or_default().into_iter();
        let mut again = Vec::new();
        for mut job in jobs {
            match answers.next().unwrap_or_else(|| Err(no_answer(budget.limit))) {
                Err(error) if error.is_retryable() && !budget.is_over(&engine) => {
                    // Who waits for the release is told now; giving back goes on behind it.
                    if let (Some(reply), Some(hold)) = (job.reply.take(), &job.hold) {
                        let _ = reply.send(Err(hold.lock_queue().about(error)));
                    }
                    again.push(job);
                }
                answer => job.settle(answer),
            }
        }
        if again.is_empty() {
            return;
        }
        jobs = again;
        budget.pause(&engine).await;
    }
}

/// Once is enough here: what is left, if anything, ends with its lease.
async fn clean_up_all(engine: Arc<Engine>, lease: Option<Duration>, jobs: Vec<(Arc<Holding>, Pending)>) {
    let (holds, _pending): (Vec<_>, Vec<_>) = jobs.into_iter().unzip();
    let needs_request = |hold: &Arc<Holding>| {
        let reply = engine.release_now(hold);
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
        let answers = within(&engine.clock, budget.limit, engine.backend.abandon(&attempts)).await;
        let mut answers = answers.unwrap_or_default().into_iter();
        let mut again = Vec::new();
        for stray in strays {
            match answers.next().unwrap_or_else(|| Err(no_answer(budget.limit))) {
                Ok(()) => {}
                Err(error) if error.is_retryable() && !budget.is_over(&engine) => again.push(stray),
                Err(error) => tracing::warn!(
                    %error,
                    lock.name = stray.attempt.spec.target.name.as_str(),
                    lock.backend = engine.kind,
                    "an abandoned attempt could not be released; the backend frees the lock itself"
                ),
            }
        }
        if again.is_empty() {
            return;
        }
        strays = again;
        budget.pause(&engine).await;
    }
}

/// How long and how often something is tried.
struct RetryBudget {
    limit: Duration,
    until: Time,
    pause: Duration,
}

impl RetryBudget {
    fn new(engine: &Engine, lease: Option<Duration>) -> Self {
        Self {
            limit: operation_limit(lease),
            until: engine.clock.now().after(lease.unwrap_or(PATIENCE).min(LONGEST_PATIENCE)),
            pause: FIRST_PAUSE,
        }
    }

    fn is_over(&self, engine: &Engine) -> bool {
        engine.clock.now() >= self.until
    }

    async fn pause(&mut self, engine: &Engine) {
        Sleep::new(engine.clock.clone(), self.pause).await;
        self.pause = (self.pause * 2).min(LONGEST_PAUSE);
    }
}
