//! In-process locks, for tests and single-process programs.

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

#[cfg(feature = "url")]
pub use self::url::URL_FORMAT;
use crate::backend::{
    Attempt, AttemptId, Backend, BoxFuture, Detach, Environment, Extensions, ForceRelease, Grant, Holder, Holding,
    Inspect, Inspection, Leftover, List, ListFilter, LocalBackend, OPERATION_LIMIT, Outcome, Page, Prepared, Prune,
    Released, Renewal, Upgrade,
};
use crate::clock::{Sleep, SystemClock};
use crate::random::SystemRandom;
use crate::select::{Either, either};
use crate::sync::lock;
use crate::testing::Failures;
use crate::{
    Capabilities, Error, ErrorKind, Fencing, Labels, LeaseBounds, LockOptions, LossReason, Result, Target, Waiting,
};

mod entry;
mod records;
mod space;
#[cfg(feature = "url")]
mod url;

use space::{Key, Space};

/// A backend that keeps its locks in this process.
///
/// Holds don't expire, unless a lock sets a [lease](crate::Lock::lease) or the backend has a [default
/// one](Self::default_lease). With leases, the backend behaves like a server, which is useful in tests. Each hold has a
/// fencing token, drawn from one counter for all names. Waiters get the lock in arrival order, and a waiting writer
/// keeps new readers out. Unused names take no memory.
pub struct MemoryBackend {
    space: Arc<Space>,
    default_lease: Option<Duration>,
    /// Each hold keeps a clone, for its labels and events.
    environment: OnceLock<Arc<Environment>>,
    /// Failures injected by a test.
    failures: Option<Failures>,
}

impl MemoryBackend {
    /// Creates a backend with a private namespace.
    pub fn new() -> Self {
        Self::in_space(Arc::default())
    }

    /// Creates a backend that shares its locks with all backends of the same `name` in this process. Once the last of
    /// them is dropped, their records are forgotten and their fencing tokens start over.
    pub fn shared(name: &str) -> Self {
        static SPACES: OnceLock<Mutex<HashMap<String, Weak<Space>>>> = OnceLock::new();
        let mut spaces = SPACES.get_or_init(Mutex::default).lock().unwrap();
        spaces.retain(|_, space| space.strong_count() > 0);
        if let Some(space) = spaces.get(name).and_then(Weak::upgrade) {
            return Self::in_space(space);
        }
        let backend = Self::new();
        spaces.insert(name.to_owned(), Arc::downgrade(&backend.space));
        backend
    }

    fn in_space(space: Arc<Space>) -> Self {
        Self { space, default_lease: None, environment: OnceLock::new(), failures: None }
    }

    /// Creates a backend with a private namespace, injected failures, and leases that never run out.
    pub(crate) fn for_tests(failures: Failures) -> Self {
        Self { failures: Some(failures), ..Self::in_space(Arc::new(Space::always_renewed())) }
    }

    /// Returns another backend that shares these locks.
    pub(crate) fn sibling(&self) -> Self {
        Self::in_space(self.space.clone())
    }

    /// Sets the lease used when a lock's options don't set one.
    #[must_use]
    pub fn default_lease(mut self, lease: Duration) -> Self {
        self.default_lease = Some(lease);
        self
    }

    fn environment(&self) -> &Arc<Environment> {
        // Tests may use the backend without an engine. Events are then discarded.
        self.environment.get_or_init(|| {
            Arc::new(Environment {
                clock: Arc::new(SystemClock::new()),
                random: Arc::new(SystemRandom::new()),
                events: crate::backend::Events::new(Weak::<crate::engine::Engine>::new()),
                labels: Labels::new(),
                operation_timeout: OPERATION_LIMIT,
                waivers: BTreeSet::new(),
            })
        })
    }

    /// Fails if a test has injected a failure for the attempt's lock.
    fn check_injected_failure(&self, attempt: &Attempt) -> Result<()> {
        let name = attempt.spec.target.name.as_str();
        self.failures.as_ref().and_then(|failures| lock(failures).get(name).cloned()).map_or(Ok(()), Err)
    }

    /// Fails if a test has injected an outage for any lock.
    fn check_injected_outage(&self) -> Result<()> {
        let Some(failures) = &self.failures else { return Ok(()) };
        let is_outage = |error: &&Error| matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::NoQuorum);
        lock(failures).values().find(is_outage).cloned().map_or(Ok(()), Err)
    }

    /// Ends the selected holds and notifies their holders.
    fn evict(&self, target: &Target, is_selected: impl Fn(&Holder) -> bool) -> Vec<Holder> {
        let now = self.environment().clock.now();
        let evicted = self.space.with(&Key::for_target(target), now, |entry| entry.evict(now, is_selected));
        let _held_back = crate::logs::hold_back();
        for (_, environment, id) in &evicted {
            environment.events.lost(*id, LossReason::Gone);
        }
        evicted.into_iter().map(|(holder, ..)| holder).collect()
    }

    fn release_one(&self, hold: &Holding) -> Released {
        let now = self.environment().clock.now();
        let gone =
            self.space.with(&Key::for_target(&hold.attempt.spec.target), now, |entry| !entry.release(hold.attempt.id));
        if gone { Released::Gone(LossReason::Gone) } else { Released::Free { others_wait: false } }
    }
}

impl Default for MemoryBackend {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for MemoryBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryBackend").field("default_lease", &self.default_lease).finish_non_exhaustive()
    }
}

impl Backend for MemoryBackend {
    fn kind(&self) -> &'static str {
        "memory"
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            mutex: true,
            rw_lock: true,
            semaphore: true,
            writer_preference: true,
            fifo: true,
            fencing: Fencing::Always,
            fencing_scope: "Tokens increase strictly across all lock names, until the last `Locks` is dropped.",
            waiting: Waiting::Queue,
            lease: Some(LeaseBounds::new(Duration::from_millis(10), Duration::MAX, self.default_lease)),
            loss: true,
            cross_process: false,
            local: true,
            frees_dead_holder_within: Duration::ZERO,
            force_release_ends_session: false,
            physical_names: true,
            ..self.extensions().capabilities()
        }
    }

    fn extensions(&self) -> Extensions<'_> {
        Extensions {
            inspect: Some(self),
            list: Some(self),
            force_release: Some(self),
            prune: Some(self),
            records: Some(self),
            detach: Some(self),
            upgrade: Some(self),
            ..Extensions::default()
        }
    }

    fn start(&self, environment: Environment) {
        // A backend belongs to one engine, so later calls are ignored.
        let _ = self.environment.set(Arc::new(environment));
    }

    fn prepare(&self, _: &Target, _: &LockOptions) -> Result<Prepared> {
        Ok(Arc::new(()))
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        Ok(target.name.as_str().to_owned())
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async { self.check_injected_outage() })
    }

    fn local(&self) -> Option<&dyn LocalBackend> {
        Some(self)
    }

    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async { LocalBackend::try_acquire(self, attempt) })
    }

    fn enqueue<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Grant>> {
        Box::pin(async move {
            self.check_injected_failure(attempt)?;
            let environment = self.environment();
            let clock = &environment.clock;
            let key = Key::for_target(&attempt.spec.target);
            let mut receiver = match self.space.with(&key, clock.now(), |entry| entry.enqueue(attempt, environment)) {
                Ok(grant) => return Ok(grant),
                Err(receiver) => receiver,
            };
            loop {
                // An expired lease is noticed only when its lock is accessed, so the waiter has to wake up at the next
                // expiry. Detaching a hold can bring that forward.
                let detached = std::pin::pin!(self.space.hold_detached.notified());
                let expiry = self.space.with(&key, clock.now(), |entry| entry.next_expiry_ahead_of(attempt.id));
                let expired = std::pin::pin!(Sleep::until(clock.clone(), expiry));
                match either(std::pin::pin!(&mut receiver), std::pin::pin!(either(expired, detached))).await {
                    Either::First(grant) => {
                        return grant.map_err(|_| Error::new(ErrorKind::Internal, "the queue was dropped"));
                    }
                    Either::Second(_) => {}
                }
            }
        })
    }

    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>> {
        Box::pin(async move {
            let now = self.environment().clock.now();
            let abandon = |attempt: &Attempt| {
                self.space.with(&Key::for_target(&attempt.spec.target), now, |entry| entry.abandon(attempt.id));
                Ok(())
            };
            attempts.iter().map(abandon).collect()
        })
    }

    fn renew<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Renewal>>> {
        Box::pin(async move {
            let now = self.environment().clock.now();
            let renew = |hold: &Arc<Holding>| {
                let attempt = &hold.attempt;
                let key = Key::for_target(&attempt.spec.target);
                Ok(if self.space.with(&key, now, |entry| entry.renew(attempt)) {
                    Renewal::Renewed { valid_from: None }
                } else {
                    Renewal::Gone(LossReason::Gone)
                })
            };
            holds.iter().map(renew).collect()
        })
    }

    fn release<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>> {
        Box::pin(async move { holds.iter().map(|hold| Ok(self.release_one(hold))).collect() })
    }

    fn mint<'a>(&'a self, hold: &'a Holding) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async { LocalBackend::mint(self, hold) })
    }

    fn verify(&self, hold: &Holding) -> Option<LossReason> {
        let now = self.environment().clock.now();
        let key = Key::for_target(&hold.attempt.spec.target);
        let held = self.space.with(&key, now, |entry| entry.holds(hold.attempt.id));
        (!held).then_some(LossReason::Gone)
    }

    fn observe(&self, hold: &Arc<Holding>) {
        // Report a loss that happened before this call.
        if let Some(reason) = self.verify(hold) {
            self.environment().events.lost(hold.attempt.id, reason);
        }
    }
}

impl Inspect for MemoryBackend {
    fn inspect<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Inspection>> {
        Box::pin(async move {
            let now = self.environment().clock.now();
            let key = Key::for_target(target);
            Ok(self.space.with(&key, now, |entry| entry.inspect(target.name.as_str(), now)))
        })
    }
}

impl List for MemoryBackend {
    fn list(&self, _: ListFilter, _: Option<String>) -> BoxFuture<'_, Result<Page<Inspection>>> {
        Box::pin(Page::whole(async { Ok(self.space.list(self.environment().clock.now())) }))
    }
}

impl ForceRelease for MemoryBackend {
    fn force_release<'a>(
        &'a self,
        target: &'a Target,
        only: Option<&'a [Holder]>,
    ) -> BoxFuture<'a, Result<Vec<Holder>>> {
        Box::pin(async move { Ok(self.evict(target, |holder| only.is_none_or(|only| holder.is_among(only)))) })
    }
}

impl Prune for MemoryBackend {
    fn prune(
        &self,
        older_than: Duration,
        is_dry_run: bool,
        _: Option<String>,
    ) -> BoxFuture<'_, Result<Page<Leftover>>> {
        Box::pin(Page::whole(async move { Ok(self.prune_records(older_than, is_dry_run)) }))
    }
}

impl Detach for MemoryBackend {
    fn detach<'a>(&'a self, hold: &'a Holding, id: AttemptId, duration: Duration) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let key = Key::for_target(&hold.attempt.spec.target);
            let now = self.environment().clock.now();
            let is_held = self.space.with(&key, now, |entry| entry.detach(hold.attempt.id, id, duration));
            self.space.hold_detached.notify_waiters();
            Ok(is_held)
        })
    }

    fn renew_detached<'a>(&'a self, hold: &'a Holding, duration: Duration) -> BoxFuture<'a, Result<bool>> {
        // An expired hold is removed before any access, so this can't revive one.
        self.detach(hold, hold.attempt.id, duration)
    }

    fn release_detached<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<Released>> {
        Box::pin(async { Ok(self.release_one(hold)) })
    }
}

impl Upgrade for MemoryBackend {
    fn upgrade<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let clock = &self.environment().clock;
            let key = Key::for_target(&hold.attempt.spec.target);
            let id = hold.attempt.id;
            let _withdraw = UpgradeGuard { backend: self, key: key.clone(), id };
            let mut receiver = match self.space.with(&key, clock.now(), |entry| entry.upgrade(id)) {
                Some(receiver) => receiver,
                None => return Err(Error::lost(LossReason::Gone)),
            };
            loop {
                let expiry = self.space.with(&key, clock.now(), |entry| entry.next_expiry());
                let expired = std::pin::pin!(Sleep::until(clock.clone(), expiry));
                match either(std::pin::pin!(&mut receiver), expired).await {
                    Either::First(Ok(())) => return Ok(()),
                    Either::First(Err(_)) => return Err(Error::lost(LossReason::Gone)),
                    Either::Second(()) => {}
                }
            }
        })
    }

    fn try_upgrade<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let now = self.environment().clock.now();
            let key = Key::for_target(&hold.attempt.spec.target);
            self.space
                .with(&key, now, |entry| entry.try_upgrade(hold.attempt.id))
                .ok_or_else(|| Error::lost(LossReason::Gone))
        })
    }
}

impl LocalBackend for MemoryBackend {
    fn try_acquire(&self, attempt: &Attempt) -> Result<Outcome> {
        self.check_injected_failure(attempt)?;
        let environment = self.environment();
        let clock = &environment.clock;
        let now = clock.now();
        Ok(self
            .space
            .with(&Key::for_target(&attempt.spec.target), now, |entry| entry.try_acquire(attempt, environment)))
    }

    fn release(&self, hold: &Holding) -> Result<Released> {
        Ok(self.release_one(hold))
    }

    fn mint(&self, hold: &Holding) -> Result<u64> {
        let now = self.environment().clock.now();
        let minted =
            self.space.with(&Key::for_target(&hold.attempt.spec.target), now, |entry| entry.mint(hold.attempt.id));
        minted.ok_or_else(|| Error::lost(LossReason::Gone))
    }
}

/// Cancels a pending upgrade when its future is dropped.
struct UpgradeGuard<'a> {
    backend: &'a MemoryBackend,
    key: Key,
    id: crate::backend::AttemptId,
}

impl Drop for UpgradeGuard<'_> {
    fn drop(&mut self) {
        let now = self.backend.environment().clock.now();
        self.backend.space.with(&self.key, now, |entry| entry.withdraw_upgrade(self.id));
    }
}
