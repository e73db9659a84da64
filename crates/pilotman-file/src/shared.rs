//! The state that all locks of a backend share.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{SystemTime, UNIX_EPOCH};

use pilotman_core::backend::{AttemptId, Environment};
use pilotman_core::clock::{Clock, SystemClock, Time};
use pilotman_core::random::{Random, SystemRandom};
use pilotman_core::unstable::{lock, logs};
use pilotman_core::{LossReason, Result, Waiver};

use crate::FileOptions;
use crate::disk::directory::Trust;
use crate::disk::file::LockFile;
use crate::disk::lock_path::LockPath;
use crate::disk::{mounts, sys};
use crate::wakeup::events::{Interest, Subscription, subscribe};
use crate::wakeup::waiters::{OtherWaiters, Waiters};

/// Without a waiter table, a release can't tell whether others wait. So once per this many releases, this
/// process assumes that they do, and lets them go first.
const RELEASES_PER_ASSUMED_WAITER: u32 = 16;
/// With `names=exact`, each lock can have its own directory, so only this many are remembered.
const MAX_ACCEPTED_DIRECTORIES: usize = 1024;

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) options: FileOptions,
    pub(crate) trust: Trust,
    environment: OnceLock<Environment>,
    waiters: Mutex<HashMap<PathBuf, Arc<Waiters>>>,
    releases_without_table: AtomicU32,
    /// The directories whose mount has passed its check.
    accepted_directories: Mutex<HashSet<PathBuf>>,
}

impl Shared {
    pub(crate) fn new(options: FileOptions) -> Self {
        let trust = Trust { shared: options.shared, user: sys::user_id() };
        Self {
            options,
            trust,
            environment: OnceLock::new(),
            waiters: Mutex::default(),
            releases_without_table: AtomicU32::new(0),
            accepted_directories: Mutex::default(),
        }
    }

    pub(crate) fn start(&self, environment: Environment) {
        if self.environment.set(environment).is_err() {
            logs::warn!("the file backend was started twice; keeping its first environment");
        }
    }

    pub(crate) fn allows_unsafe_mount(&self) -> bool {
        self.environment.get().is_some_and(|environment| environment.allows(Waiver::Mount))
    }

    /// Fails if `directory` is on a mount whose locks are known to be unsafe, unless the program accepts that.
    pub(crate) fn check_mount(&self, directory: &Path) -> Result<()> {
        if lock(&self.accepted_directories).contains(directory) || self.allows_unsafe_mount() {
            return Ok(());
        }
        mounts::check(directory)?;
        let mut accepted = lock(&self.accepted_directories);
        if accepted.len() == MAX_ACCEPTED_DIRECTORIES {
            accepted.clear();
        }
        accepted.insert(directory.to_owned());
        Ok(())
    }

    /// Returns the labels that this program attaches to its holds, such as `deploy=blue`, or an empty string.
    pub(crate) fn labels(&self) -> &str {
        self.environment.get().map_or("", |environment| environment.labels.as_str())
    }

    /// Returns whether to record holders. This is always true if the program has labels, because labels are only
    /// visible in holder records.
    pub(crate) fn records_holders(&self) -> bool {
        self.options.record_holder || !self.labels().is_empty()
    }

    /// Returns the time used to schedule path checks. Every acquire and release calls this, so it uses the cheapest
    /// clock.
    pub(crate) fn now(&self) -> Time {
        #[cfg(all(target_os = "linux", not(pilotman_portable)))]
        {
            let now = rustix::time::clock_gettime(rustix::time::ClockId::MonotonicCoarse);
            Time::from_nanos(now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64)
        }
        #[cfg(any(not(target_os = "linux"), pilotman_portable))]
        SystemClock::new().now()
    }

    pub(crate) fn clock(&self) -> Arc<dyn Clock> {
        self.environment
            .get()
            .map_or_else(|| Arc::new(SystemClock::new()) as _, |environment| environment.clock.clone())
    }

    pub(crate) fn random(&self) -> u64 {
        self.environment.get().map_or_else(|| SystemRandom::new().next(), |environment| environment.random.next())
    }

    /// Returns a directory's waiter table, the file in which processes record which locks they wait for.
    pub(crate) fn waiters(&self, directory: &Path) -> Arc<Waiters> {
        let now = self.now();
        let mut waiters = lock(&self.waiters);
        if let Some(known) = waiters.get(directory).filter(|known| known.is_current(now)) {
            return known.clone();
        }
        // With `names=exact`, each lock can have its own directory. So close the tables that no lock uses.
        waiters.retain(|_, known| Arc::strong_count(known) > 1);
        let opened = Arc::new(Waiters::open(directory, self.trust));
        waiters.insert(directory.to_owned(), opened.clone());
        opened
    }

    /// Wakes the waiters for `key` after `file` was unlocked. Returns whether any are known or assumed to exist.
    pub(crate) fn wake_waiters(&self, file: &LockFile, waiters: &Waiters, key: u64) -> bool {
        match waiters.take(key) {
            OtherWaiters::Nobody => false,
            OtherWaiters::Somebody => {
                file.trigger_event();
                true
            }
            OtherWaiters::Unknown => {
                file.trigger_event();
                self.releases_without_table.fetch_add(1, Ordering::Relaxed) % RELEASES_PER_ASSUMED_WAITER
                    == RELEASES_PER_ASSUMED_WAITER - 1
            }
        }
    }

    pub(crate) fn report_pruned(&self, leftovers: usize) {
        if let Some(environment) = self.environment.get() {
            environment.events.pruned(leftovers);
        }
    }

    /// Reports a hold as lost when its file is no longer at its path.
    pub(crate) fn observe(&self, id: AttemptId, file: &Arc<LockFile>, lock_path: &LockPath) -> Option<Subscription> {
        let events = self.environment.get()?.events.clone();
        observe(file, lock_path, move |reason| events.lost(id, reason))
    }
}

/// Calls `lost` when `file` is no longer at its path. May call it more than once.
pub(crate) fn observe(
    file: &Arc<LockFile>,
    lock_path: &LockPath,
    lost: impl Fn(LossReason) + Send + Sync + 'static,
) -> Option<Subscription> {
    let watched = Arc::downgrade(file);
    let path = lock_path.raw.clone();
    let check = Arc::new(move || {
        if let Some(reason) = watched.upgrade().and_then(|file| file.loss(&path)) {
            lost(reason);
        }
    });
    let listener = check.clone();
    let subscription = match subscribe(file.fd(), Interest::Loss, Arc::new(move |_| listener())) {
        Ok(subscription) => Some(subscription),
        Err(errno) => {
            logs::warn!(%errno, "can't watch a lock file; its loss is only noticed when the guard is checked");
            None
        }
    };
    // The subscription doesn't report earlier changes.
    check();
    subscription
}

/// Returns the Unix time in milliseconds. Unlike the monotonic clock, it is the same in all time namespaces.
pub(crate) fn unix_millis() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}
