//! The backend that the engine uses.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use pilotman_core::backend::{
    Attempt, AttemptId, Backend, BoxFuture, Budget, Describe, Detach, Diagnose, Environment, Extensions, Failover,
    Finding, ForceRelease, Grant, Holder, Holding, Identity, Inspect, Inspection, Leftover, List, ListFilter, Outcome,
    Page, Prepared, Prune, Purpose, Released, Renewal, Severity, SharedReads, Spec, Stage, Support, Tuning,
};
use pilotman_core::{Capabilities, Fencing, LeaseBounds, LockOptions, Name, Primitive, Result, Target, Waiting};

use crate::lock::Lock;
use crate::lock_record::MAY_BE_HELD;
use crate::requests::Requests;
use crate::{Family, Store, locked};

const SHORTEST_LEASE: Duration = Duration::from_secs(1);
const LONGEST_LEASE: Duration = Duration::from_secs(24 * 3600);
/// How many locks that are no longer in use keep their last state, which saves their next acquire a read.
const REMEMBERED_LOCKS: usize = 4096;
/// A longer name is not stored, so listings show only its key.
const MAX_STORED_NAME: usize = 4096;

/// Mutexes, reader-writer locks, semaphores, elections and jobs on a [`Store`].
pub struct StoreBackend<S: Store> {
    pub(crate) requests: Arc<Requests<S>>,
    locks: Mutex<KnownLocks<S>>,
}

struct KnownLocks<S: Store> {
    by_key: BTreeMap<String, Arc<Lock<S>>>,
    /// The number at which those that are not in use are forgotten.
    limit: usize,
}

impl<S: Store> StoreBackend<S> {
    /// Creates the backend. It makes no request before its first use.
    pub fn new(store: S) -> Self {
        let locks = Mutex::new(KnownLocks { by_key: BTreeMap::new(), limit: REMEMBERED_LOCKS });
        Self { requests: Arc::new(Requests::new(store)), locks }
    }

    /// Returns the store.
    pub fn store(&self) -> &S {
        &self.requests.store
    }

    pub(crate) fn lock_of(&self, target: &Target) -> Result<Arc<Lock<S>>> {
        self.lock(&target.name, family(target))
    }

    pub(crate) fn lock(&self, name: &Name, family: Family) -> Result<Arc<Lock<S>>> {
        let key = self.requests.store.key(name, family)?;
        let mut locks = locked(&self.locks);
        if locks.by_key.len() >= locks.limit {
            locks.by_key.retain(|_, lock| Arc::strong_count(lock) > 1);
            locks.limit = locks.by_key.len() * 2 + REMEMBERED_LOCKS;
        }
        let lock = locks.by_key.entry(key).or_insert_with_key(|key| {
            let is_stored = !name.is_physical() && name.as_str().len() <= MAX_STORED_NAME;
            Arc::new(Lock::new(self.requests.clone(), key.clone(), is_stored.then(|| name.as_str().to_owned())))
        });
        Ok(lock.clone())
    }
}

fn prepared_lock<S: Store>(spec: &Spec) -> &Arc<Lock<S>> {
    spec.prepared()
}

fn family(target: &Target) -> Family {
    match target.primitive {
        Primitive::Mutex => Family::Mutex,
        Primitive::Permit(_) => Family::Semaphore,
        _ => Family::RwLock,
    }
}

/// Runs `change` once for each lock, with the ids of its attempts. Returns one result for each attempt.
fn for_each_lock<'a, S: Store, T: Send + 'a>(
    attempts: impl Iterator<Item = &'a Attempt>,
    change: impl Fn(&'a Arc<Lock<S>>, Vec<AttemptId>) -> BoxFuture<'a, Result<Vec<T>>>,
) -> BoxFuture<'a, Vec<Result<T>>> {
    let mut groups: BTreeMap<&str, Vec<(usize, &Attempt)>> = BTreeMap::new();
    for (index, attempt) in attempts.enumerate() {
        groups.entry(&prepared_lock::<S>(&attempt.spec).key).or_default().push((index, attempt));
    }
    let run = |group: Vec<(usize, &'a Attempt)>| {
        let spec = &group[0].1.spec;
        let changed = change(prepared_lock(spec), group.iter().map(|(_, one)| one.id).collect());
        async move {
            // A change that is stuck behind a hung write must not cost the results of the other locks.
            let results: Vec<_> = match Budget::current().request(changed).await {
                Ok(results) => results.into_iter().map(Ok).collect(),
                Err(error) => group.iter().map(|_| Err(error.clone())).collect(),
            };
            group.into_iter().map(|(index, _)| index).zip(results).collect::<Vec<_>>()
        }
    };
    let all = join_all(groups.into_values().map(run).collect::<Vec<_>>());
    Box::pin(async move { all.await.into_iter().flatten().collect::<BTreeMap<_, _>>().into_values().collect() })
}

impl<S: Store> fmt::Debug for StoreBackend<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("StoreBackend").field(self.store()).finish()
    }
}

impl<S: Store> Backend for StoreBackend<S> {
    fn kind(&self) -> &'static str {
        self.requests.settings.kind
    }

    fn capabilities(&self) -> Capabilities {
        let settings = &self.requests.settings;
        let mut can = self.extensions().capabilities();
        can.mutex = true;
        can.rw_lock = true;
        can.semaphore = true;
        can.writer_preference = true;
        can.loss = true;
        can.cross_process = true;
        can.fencing = Fencing::Always;
        can.fencing_scope = "Tokens follow the store's clock, so they also increase over a deleted or restored record.";
        can.waiting = Waiting::Queue;
        can.lease = Some(LeaseBounds::new(SHORTEST_LEASE, LONGEST_LEASE, Some(settings.default_lease)));
        let longest_pause = settings.poll.map_or(Duration::ZERO, |(_, longest)| longest);
        can.frees_dead_holder_within = settings.default_lease / 8 + settings.clock_resolution * 2 + longest_pause;
        can.physical_names = settings.physical_names;
        can.unverified = settings.unverified;
        can.needs_runtime = settings.needs_runtime;
        can
    }

    fn extensions(&self) -> Extensions<'_> {
        let mut extensions = Extensions::default();
        extensions.inspect = Some(self);
        extensions.list = Some(self);
        extensions.force_release = Some(self);
        extensions.prune = Some(self);
        extensions.diagnose = Some(self);
        extensions.describe = Some(self);
        extensions.records = Some(self);
        extensions.detach = Some(self);
        extensions.shared_reads = Some(self);
        extensions.failover = self.requests.settings.failover.map(|_| self as _);
        extensions
    }

    fn tuning(&self) -> Tuning {
        let mut tuning = Tuning::default();
        tuning.default_timeout = self.requests.settings.default_timeout;
        tuning.bounds_attempts = true;
        tuning.queues_single_attempts = true;
        tuning
    }

    fn start(&self, environment: Environment) {
        self.requests.start(environment);
    }

    fn prepare(&self, target: &Target, _: &LockOptions) -> Result<Prepared> {
        // A decision may outlive a borrow, so the operations need the `Arc` itself.
        Ok(Arc::new(self.lock_of(target)?))
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        self.requests.store.key(&target.name, family(target))
    }

    fn ready(&self, purpose: Purpose) -> Option<BoxFuture<'_, Result<()>>> {
        let can_read = self.requests.is_ready();
        match purpose {
            Purpose::Read if can_read => None,
            Purpose::Read => Some(Box::pin(self.requests.ready())),
            Purpose::Hold if can_read && self.store().ready(Purpose::Hold).is_none() => None,
            Purpose::Hold => Some(Box::pin(self.ready_to_write())),
        }
    }

    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(prepared_lock::<S>(&attempt.spec).try_acquire(attempt))
    }

    fn enqueue<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Grant>> {
        Box::pin(async move {
            if let Some(ready) = self.ready(Purpose::Hold) {
                ready.await?;
            }
            prepared_lock::<S>(&attempt.spec).wait(attempt).await
        })
    }

    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>> {
        for_each_lock::<S, _>(attempts.iter(), |lock, ids| Box::pin(async move { lock.abandon(&ids).await }))
    }

    fn renew<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Renewal>>> {
        let attempts = holds.iter().map(|hold| &hold.attempt);
        for_each_lock::<S, _>(attempts, |lock, ids| Box::pin(async move { lock.renew(&ids).await }))
    }

    fn release<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>> {
        let attempts = holds.iter().map(|hold| &hold.attempt);
        for_each_lock::<S, _>(attempts, |lock, ids| Box::pin(async move { lock.release(&ids).await }))
    }

    fn mint<'a>(&'a self, hold: &'a Holding) -> BoxFuture<'a, Result<u64>> {
        let Attempt { id, spec, .. } = &hold.attempt;
        Box::pin(async { Ok(prepared_lock::<S>(spec).mint(*id, 1).await?[0]) })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.requests.store.close())
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.reach())
    }
}

impl<S: Store> Inspect for StoreBackend<S> {
    fn inspect<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Inspection>> {
        Box::pin(self.inspect_lock(target))
    }
}

impl<S: Store> List for StoreBackend<S> {
    fn list(&self, filter: ListFilter, cursor: Option<String>) -> BoxFuture<'_, Result<Page<Inspection>>> {
        // An inspection of a store shows no waiters.
        Box::pin(self.list_locks(cursor, (filter == ListFilter::InUse).then_some(MAY_BE_HELD)))
    }
}

impl<S: Store> ForceRelease for StoreBackend<S> {
    fn force_release<'a>(
        &'a self,
        target: &'a Target,
        only: Option<&'a [Holder]>,
    ) -> BoxFuture<'a, Result<Vec<Holder>>> {
        Box::pin(self.end_holds(target, only))
    }
}

impl<S: Store> Prune for StoreBackend<S> {
    fn prune(
        &self,
        older_than: Duration,
        is_dry_run: bool,
        cursor: Option<String>,
    ) -> BoxFuture<'_, Result<Page<Leftover>>> {
        Box::pin(self.prune_locks(older_than, is_dry_run, cursor))
    }

    fn support(&self) -> Support {
        Support::from(self.requests.settings.can_delete)
    }
}

impl<S: Store> Diagnose for StoreBackend<S> {
    fn diagnose(&self) -> BoxFuture<'_, Result<Vec<Finding>>> {
        Box::pin(self.findings())
    }

    fn warnings(&self, stage: Stage) -> Vec<Finding> {
        if stage != Stage::Running {
            return Vec::new();
        }
        let mut warnings = self.store().warnings();
        warnings.extend(self.requests.store_clock.last_offset().map(|offset| offset.finding(Severity::Warning)));
        warnings
    }
}

impl<S: Store> Describe for StoreBackend<S> {
    fn identity(&self, _: &str) -> Result<Identity> {
        Ok(self.store().identity().map(Identity::of).unwrap_or_default())
    }
}

impl<S: Store> Detach for StoreBackend<S> {
    fn detach<'a>(&'a self, hold: &'a Holding, id: AttemptId, duration: Duration) -> BoxFuture<'a, Result<bool>> {
        Box::pin(prepared_lock::<S>(&hold.attempt.spec).detach(hold.attempt.id, id, duration))
    }

    fn renew_detached<'a>(&'a self, hold: &'a Holding, duration: Duration) -> BoxFuture<'a, Result<bool>> {
        Box::pin(prepared_lock::<S>(&hold.attempt.spec).renew_detached(hold.attempt.id, duration))
    }

    fn release_detached<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<Released>> {
        Box::pin(prepared_lock::<S>(&hold.attempt.spec).release_detached(hold.attempt.id))
    }
}

impl<S: Store> Failover for StoreBackend<S> {
    fn longest_failover(&self) -> Duration {
        self.requests.settings.failover.unwrap_or_default()
    }

    fn any_member_answers(&self) -> BoxFuture<'_, bool> {
        Box::pin(self.store().any_member_answers())
    }
}

impl<S: Store> SharedReads for StoreBackend<S> {
    fn confirm<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<()>> {
        Box::pin(prepared_lock::<S>(&hold.attempt.spec).confirm(hold.attempt.id))
    }

    fn can_mint_several(&self) -> bool {
        true
    }

    fn mint_several<'a>(&'a self, hold: &'a Holding, count: usize) -> BoxFuture<'a, Result<Vec<u64>>> {
        Box::pin(prepared_lock::<S>(&hold.attempt.spec).mint(hold.attempt.id, count))
    }
}
