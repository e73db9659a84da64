//! Implements the `Backend` trait on top of the shared-memory lock table.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use pilotman_core::backend::{
    Attempt, Backend, BoxFuture, Describe, Diagnose, Environment, Extensions, Finding, ForceRelease, Grant, Holder,
    Holding, Inspect, Inspection, List, ListFilter, LocalBackend, Outcome, Page, Prepared, Released, Tuning, Watch,
};
use pilotman_core::unstable::{lock, logs};
use pilotman_core::{Capabilities, Error, ErrorKind, Fencing, LockOptions, LossReason, Result, Target, Waiting};

use super::doctor;
use super::entries::AttemptResult;
use super::inspect;
use super::latch::{ATTEMPT_TIMEOUT, RELEASE_TIMEOUT, RETRY_TIMEOUT};
use super::lock_id::{LockId, domain, physical_name};
use super::second_table;
use super::shared::Shared;
use super::watch::{BUSY_RETRY_INTERVAL, OsWatch};
use crate::OsOptions;

/// A backend that uses operating system primitives to coordinate the processes on one machine.
///
/// # Rare cases
///
/// - A power failure can leave a new table on a disk blank. Locks then fail until you remove it.
pub struct OsBackend {
    shared: Arc<Shared>,
}

impl OsBackend {
    /// Creates a backend with these options. The backend opens the lock table when the first lock is taken.
    ///
    /// # Errors
    ///
    /// Returns [`Misconfigured`](pilotman_core::ErrorKind::Misconfigured) for Windows-only options or a relative directory, and
    /// [`Unsupported`](pilotman_core::ErrorKind::Unsupported) on a system other than Linux and Windows.
    pub fn new(options: OsOptions) -> Result<Self> {
        Ok(Self { shared: Arc::new(Shared::new(options)?) })
    }

    /// Returns the options.
    pub fn options(&self) -> &OsOptions {
        &self.shared.options
    }

    /// Makes one attempt. If the caller will wait, leaves a free lock to earlier waiters.
    fn attempt(&self, attempt: &Attempt, caller_will_wait: bool) -> Result<Outcome> {
        if attempt.waits {
            // The holder may have released the lock because the table was removed. A hold there would be lost at once.
            self.shared.recheck_table();
        }
        // A waiter must not block during a reset of the table, because only the engine knows its timeout. A single
        // attempt does block: otherwise it would report a free lock as held.
        let process = if caller_will_wait { self.shared.try_join_table()? } else { Some(self.shared.join_table()?) };
        let result = match process {
            Some(process) => {
                second_table::check(&process)?;
                let lock_id = attempt.spec.prepared::<LockId>();
                if process.removed.have_hold_on(lock_id.key) {
                    AttemptResult::Contended
                } else {
                    process.attempt(lock_id, attempt.id, attempt.waits, caller_will_wait)?
                }
            }
            None => AttemptResult::Busy,
        };
        Ok(match result {
            AttemptResult::Granted(token) => Outcome::Granted(Grant { token: Some(token), ..Grant::default() }),
            AttemptResult::Contended => Outcome::Contended { retry_after: None },
            AttemptResult::Busy => Outcome::Contended { retry_after: Some(BUSY_RETRY_INTERVAL) },
        })
    }
}

impl fmt::Debug for OsBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OsBackend").field("options", &self.shared.options).finish_non_exhaustive()
    }
}

impl Backend for OsBackend {
    fn kind(&self) -> &'static str {
        "os"
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.extensions().capabilities();
        capabilities.mutex = true;
        capabilities.rw_lock = true;
        capabilities.semaphore = true;
        capabilities.writer_preference = true;
        capabilities.fencing = Fencing::Always;
        capabilities.fencing_scope = "Tokens keep increasing unless the system clock goes back. A new lock table, \
                                      such as after a reboot, starts counting at the current time in microseconds \
                                      since 1970.";
        capabilities.waiting = Waiting::Watch;
        capabilities.loss = true;
        capabilities.cross_process = true;
        capabilities.local = true;
        capabilities.frees_dead_holder_within = Duration::from_millis(250);
        capabilities.physical_names = true;
        capabilities
    }

    fn extensions(&self) -> Extensions<'_> {
        let mut extensions = Extensions::default();
        extensions.inspect = Some(self);
        extensions.list = Some(self);
        extensions.force_release = Some(self);
        extensions.diagnose = Some(self);
        extensions.describe = Some(self);
        extensions
    }

    fn tuning(&self) -> Tuning {
        let mut tuning = Tuning::default();
        tuning.may_block = true;
        tuning
    }

    fn start(&self, environment: Environment) {
        self.shared.start(environment);
    }

    fn prepare(&self, target: &Target, _: &LockOptions) -> Result<Prepared> {
        Ok(Arc::new(LockId::new(self.shared.options.names, &self.shared.location, target)?))
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        let lock_id = LockId::new(self.shared.options.names, &self.shared.location, target)?;
        Ok(physical_name(&self.shared.location, domain(lock_id.kind), lock_id.key))
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async { second_table::check(&*self.shared.join_table()?) })
    }

    fn local(&self) -> Option<&dyn LocalBackend> {
        Some(self)
    }

    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move { LocalBackend::try_acquire(self, attempt) })
    }

    fn watch<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Box<dyn Watch>>> {
        Box::pin(async move {
            let lock_id = attempt.spec.prepared.clone().downcast::<LockId>().map_err(|_| not_prepared())?;
            let watch = OsWatch::new(&self.shared, lock_id, attempt.id, attempt.spec.options.retry)?;
            Ok(Box::new(watch) as Box<dyn Watch>)
        })
    }

    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>> {
        Box::pin(async move {
            let abandon = |attempt: &Attempt| {
                let lock_id = attempt.spec.prepared::<LockId>();
                self.shared
                    .find_in_tables(|process| process.release(lock_id, attempt.id, true, RETRY_TIMEOUT))
                    .map(drop)
            };
            attempts.iter().map(abandon).collect()
        })
    }

    fn release<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>> {
        Box::pin(async move { holds.iter().map(|hold| LocalBackend::release(self, hold)).collect() })
    }

    fn mint<'a>(&'a self, hold: &'a Holding) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move { LocalBackend::mint(self, hold) })
    }

    fn verify(&self, hold: &Holding) -> Option<LossReason> {
        let lock_id = hold.attempt.spec.prepared::<LockId>();
        let is_replaced = self.shared.find_in_tables(|process| {
            let held = process.find_hold(lock_id, hold.attempt.id, ATTEMPT_TIMEOUT)?.is_some();
            Ok(held.then(|| process.table.is_replaced()))
        });
        match is_replaced {
            Ok(Some(false)) => None,
            Ok(Some(true)) => Some(LossReason::Replaced),
            Ok(None) => Some(LossReason::Gone),
            Err(error) => {
                logs::debug!(%error, "can't check a hold");
                None
            }
        }
    }

    fn observe(&self, hold: &Arc<Holding>) {
        let Some(environment) = self.shared.environment() else { return };
        let lock_id = hold.attempt.spec.prepared::<LockId>();
        let id = hold.attempt.id;
        let observed = self.shared.find_in_tables(|process| {
            let Some(entry) = process.find_hold(lock_id, id, RELEASE_TIMEOUT)? else { return Ok(None) };
            if lock(&process.observed).insert(id, (entry, environment.events.clone())).is_none() {
                process.observed_count.fetch_add(1, Ordering::SeqCst);
            }
            process.wake(process.member());
            Ok(Some(()))
        });
        match observed {
            Ok(Some(())) => {}
            Ok(None) => environment.events.lost(id, LossReason::Gone),
            Err(error) => {
                logs::debug!(%error, "can't watch a hold; its loss is noticed when its guard is checked")
            }
        }
    }
}

impl Inspect for OsBackend {
    fn inspect<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Inspection>> {
        Box::pin(async move { inspect::inspect(&self.shared, target).await })
    }

    fn shows_all_kinds(&self) -> bool {
        true
    }
}

impl List for OsBackend {
    fn list(&self, _: ListFilter, _: Option<String>) -> BoxFuture<'_, Result<Page<Inspection>>> {
        Box::pin(Page::whole(async move { inspect::list(&self.shared).await }))
    }
}

impl ForceRelease for OsBackend {
    fn force_release<'a>(
        &'a self,
        target: &'a Target,
        only: Option<&'a [Holder]>,
    ) -> BoxFuture<'a, Result<Vec<Holder>>> {
        Box::pin(async move { inspect::force_release(&self.shared, target, only).await })
    }
}

impl Diagnose for OsBackend {
    fn diagnose(&self) -> BoxFuture<'_, Result<Vec<Finding>>> {
        Box::pin(async move { doctor::diagnose(&self.shared) })
    }
}

impl Describe for OsBackend {
    fn identity(&self, _: &str) -> Result<pilotman_core::backend::Identity> {
        let mut identity = pilotman_core::backend::Identity::default();
        identity.directories = vec![self.shared.location.directory.clone()];
        Ok(identity)
    }
}

impl LocalBackend for OsBackend {
    fn try_acquire(&self, attempt: &Attempt) -> Result<Outcome> {
        self.attempt(attempt, attempt.waits)
    }

    fn begin_wait(&self, attempt: &Attempt) -> Result<Outcome> {
        self.attempt(attempt, true)
    }

    fn confirm_contention(&self) -> Result<()> {
        self.shared.check_no_reset()
    }

    fn release(&self, hold: &Holding) -> Result<Released> {
        let lock_id = hold.attempt.spec.prepared::<LockId>();
        let id = hold.attempt.id;
        let released = self.shared.find_in_tables(|process| {
            if process.observed_count.load(Ordering::SeqCst) > 0 && lock(&process.observed).remove(&id).is_some() {
                process.observed_count.fetch_sub(1, Ordering::SeqCst);
            }
            let others_wait = process.release(lock_id, id, true, RELEASE_TIMEOUT)?;
            Ok(others_wait.map(|others_wait| (others_wait, process.is_stale())))
        })?;
        Ok(match released {
            Some((others_wait, false)) => Released::Free { others_wait },
            Some((_, true)) => Released::Gone(LossReason::Replaced),
            None => Released::Gone(LossReason::Gone),
        })
    }

    fn mint(&self, hold: &Holding) -> Result<u64> {
        let lock_id = hold.attempt.spec.prepared::<LockId>();
        let id = hold.attempt.id;
        let minted = self.shared.find_in_tables(|process| process.next_token(lock_id, id))?;
        minted.ok_or_else(|| Error::lost(LossReason::Gone))
    }
}

fn not_prepared() -> Error {
    Error::new(ErrorKind::Internal, "the backend did not prepare this lock")
}
