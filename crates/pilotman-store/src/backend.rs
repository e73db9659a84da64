//! The backend that the engine uses.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use pilotman_core::backend::{
    Attempt, AttemptId, Backend, BoxFuture, Budget, Environment, Finding, Grant, Holder, Holding, Identity, Inspection,
    Leftover, Outcome, Page, Prepared, RecordStore, Released, Renewal, Severity, SharedReads, Spec,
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
        S::KIND
    }

    fn capabilities(&self) -> Capabilities {
        let mut can = Capabilities::default();
        can.mutex = true;
        can.rw_lock = true;
        can.semaphore = true;
        can.writer_preference = true;
        can.loss = true;
        can.cross_process = true;
        can.records = true;
        can.detach = true;
        can.inspect = true;
        can.list = true;
        can.force_release = true;
        can.prune = S::DELETES;
        can.fencing = Fencing::Always;
        can.fencing_scope = "Tokens follow the store's clock, so they also increase over a deleted or restored record.";
        can.default_timeout = S::DEFAULT_TIMEOUT;
        can.failover = S::FAILOVER;
        can.waiting = Waiting::Queue;
        can.bounds_attempts = true;
        can.queues_single_attempts = true;
        can.lease = Some(LeaseBounds::new(SHORTEST_LEASE, LONGEST_LEASE, Some(S::DEFAULT_LEASE)));
        let longest_pause = S::POLL.map_or(Duration::ZERO, |(_, longest)| longest);
        can.frees_dead_holder_within = S::DEFAULT_LEASE / 8 + S::CLOCK_RESOLUTION * 2 + longest_pause;
        can.physical_names = S::PHYSICAL_NAMES;
        can.unverified = S::UNVERIFIED;
        can.needs_runtime = self.requests.store.needs_runtime();
        can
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

    fn ready(&self) -> Option<BoxFuture<'_, Result<()>>> {
        let is_ready = self.requests.is_ready() && self.store().ready_to_write().is_none();
        if is_ready { None } else { Some(Box::pin(self.ready_to_write())) }
    }

    fn ready_to_read(&self) -> Option<BoxFuture<'_, Result<()>>> {
        if self.requests.is_ready() { None } else { Some(Box::pin(self.requests.ready())) }
    }

    fn any_member_answers(&self) -> BoxFuture<'_, bool> {
        Box::pin(self.store().any_member_answers())
    }

    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(prepared_lock::<S>(&attempt.spec).try_acquire(attempt))
    }

    fn enqueue<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Grant>> {
        Box::pin(async move {
            if let Some(ready) = self.ready() {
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

    fn shared_reads(&self) -> Option<&dyn SharedReads> {
        Some(self)
    }

    fn detach<'a>(&'a self, hold: &'a Holding, id: AttemptId, duration: Duration) -> BoxFuture<'a, Result<bool>> {
        Box::pin(prepared_lock::<S>(&hold.attempt.spec).detach(hold.attempt.id, id, duration))
    }

    fn renew_detached<'a>(&'a self, hold: &'a Holding, duration: Duration) -> BoxFuture<'a, Result<bool>> {
        Box::pin(prepared_lock::<S>(&hold.attempt.spec).renew_detached(hold.attempt.id, duration))
    }

    fn release_detached<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<Released>> {
        Box::pin(prepared_lock::<S>(&hold.attempt.spec).release_detached(hold.attempt.id))
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.requests.store.close())
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.reach())
    }

    fn inspect<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Inspection>> {
        Box::pin(self.inspect_lock(target))
    }

    fn list(&self) -> BoxFuture<'_, Result<Vec<Inspection>>> {
        Box::pin(Page::collect(|cursor| self.list_page(cursor)))
    }

    fn list_page(&self, cursor: Option<String>) -> BoxFuture<'_, Result<Page<Inspection>>> {
        Box::pin(self.list_locks(cursor, None))
    }

    fn list_page_in_use(&self, cursor: Option<String>) -> BoxFuture<'_, Result<Page<Inspection>>> {
        // An inspection of a store shows no waiters.
        Box::pin(self.list_locks(cursor, Some(MAY_BE_HELD)))
    }

    fn force_release<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Vec<Holder>>> {
        Box::pin(self.end_holds(target, None))
    }

    fn force_release_of<'a>(&'a self, target: &'a Target, holders: &'a [Holder]) -> BoxFuture<'a, Result<Vec<Holder>>> {
        Box::pin(self.end_holds(target, Some(holders)))
    }

    fn prune(&self, older_than: Duration, is_dry_run: bool) -> BoxFuture<'_, Result<Vec<Leftover>>> {
        Box::pin(Page::collect(move |cursor| self.prune_page(older_than, is_dry_run, cursor)))
    }

    fn prune_page(
        &self,
        age: Duration,
        is_dry_run: bool,
        cursor: Option<String>,
    ) -> BoxFuture<'_, Result<Page<Leftover>>> {
        Box::pin(self.prune_locks(age, is_dry_run, cursor))
    }

    fn warnings(&self) -> Vec<Finding> {
        let mut warnings = self.store().warnings();
        warnings.extend(self.requests.store_clock.last_offset().map(|offset| offset.finding(Severity::Warning)));
        warnings
    }

    fn diagnose(&self) -> BoxFuture<'_, Result<Vec<Finding>>> {
        Box::pin(self.findings())
    }

    fn identity(&self, _: &str) -> Result<Identity> {
        Ok(self.store().identity().map(Identity::of).unwrap_or_default())
    }

    fn records(&self) -> Option<&dyn RecordStore> {
        Some(self)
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
