//! Implements the `Backend` trait on top of lock files.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::{
    Attempt, Backend, BoxFuture, Describe, Diagnose, Environment, Extensions, Finding, ForceRelease, FreeTurns,
    Handles, Holder, Holding, Inspect, Inspection, LeaveFree, Leftover, List, ListFilter, LocalBackend, Outcome, Page,
    Prepared, Prune, Released, Spec, Support, Tuning, Watch,
};
use pilotman_core::{Capabilities, Error, Fencing, LockOptions, LossReason, Result, Target, Waiting};

use crate::acquire::slot::{self, FileSlot};
use crate::acquire::watch::FileWatch;
use crate::admin::{doctor, inspect};
use crate::disk::failure::failed;
use crate::disk::file::{LockFile, LockMode};
use crate::disk::lock_path::LockPath;
use crate::disk::open::{self, Access};
use crate::disk::{directory, sys};
use crate::shared::Shared;
use crate::{FileOptions, names};

/// A backend that uses file locks to coordinate processes sharing a directory.
pub struct FileBackend {
    pub(crate) shared: Arc<Shared>,
}

impl FileBackend {
    /// Creates a backend. It creates no files; the first acquire creates the directory.
    ///
    /// # Errors
    ///
    /// [`Misconfigured`](pilotman_core::ErrorKind::Misconfigured) if the directory's path is empty, contains a NUL, or
    /// is relative while the process has no working directory. Also if `leave_free` is more than 90 %.
    pub fn new(mut options: FileOptions) -> Result<Self> {
        let refuse = |message: String| Error::misconfigured(message).with_backend("file");
        let absolute = std::path::absolute(&options.directory).map_err(|error| {
            refuse(format!("'{}' is not a valid lock directory", options.directory.display())).with_source(error)
        })?;
        FreeTurns::with_share(options.leave_free).map_err(|error| error.with_backend("file"))?;
        // Normalize away a trailing slash and '.' components, so that they don't appear in physical names.
        options.directory = absolute.components().collect();
        if options.directory.as_os_str().as_encoded_bytes().contains(&0) {
            return Err(refuse("the path of the lock directory contains a NUL".into()));
        }
        Ok(Self { shared: Arc::new(Shared::new(options)) })
    }

    /// Returns the options, with the directory as an absolute path.
    pub fn options(&self) -> &FileOptions {
        &self.shared.options
    }

    /// Returns whether the directory exists. Fails if it exists but is not safe to use for locks.
    pub(crate) fn check_exists(&self) -> Result<bool> {
        Ok(directory::open(&self.shared.options.directory, self.shared.trust)?.is_some())
    }

    /// Locks the file of a lock. The caller must [confirm](Self::confirm) or [undo](Self::undo) a grant.
    pub(crate) fn try_lock(&self, attempt: &Attempt, caller_will_wait: bool) -> Result<Outcome> {
        attempt.spec.prepared::<FileSlot>().try_lock(&self.shared, attempt, caller_will_wait)
    }

    /// Completes an acquire, and returns its token.
    pub(crate) fn confirm(&self, hold: &Holding) -> Result<Option<u64>> {
        slot_of(hold).confirm(&self.shared, hold.attempt.id, hold.state())
    }

    /// Rolls back a hold in the fallback directory after the same lock couldn't be acquired in the main one. Wakes no
    /// waiters, because they couldn't acquire the lock in the main directory either.
    pub(crate) fn undo(&self, hold: &Holding) -> Result<()> {
        slot_of(hold).undo(hold)
    }

    /// Ensures that the lock's next token is greater than `token`.
    pub(crate) fn raise_token(&self, spec: &Spec, token: u64) -> Result<()> {
        spec.prepared::<FileSlot>().raise_token(&self.shared, token)
    }

    /// Replaces the token in a hold's holder record.
    pub(crate) fn record_token(&self, hold: &Holding, token: u64) {
        slot_of(hold).record_token(&self.shared, hold, token);
    }

    /// Implements [`Backend::observe`] for holds that are not in an `Arc`.
    pub(crate) fn observe_hold(&self, hold: &Holding) {
        slot_of(hold).observe(&self.shared, hold);
    }

    /// Implements [`Backend::watch`]. The waiter joins the lock's queue only if `joins_queue` is set.
    pub(crate) fn start_watch(&self, attempt: &Attempt, joins_queue: bool) -> Result<Box<dyn Watch>> {
        let slot = attempt.spec.prepared.clone().downcast::<FileSlot>().map_err(|_| foreign_spec_error())?;
        Ok(Box::new(FileWatch::new(&self.shared, slot, attempt, joins_queue)?))
    }

    pub(crate) fn check_mount(&self) -> Result<()> {
        self.shared.check_mount(&self.shared.options.directory)
    }

    /// Checks that locks work: creates, locks and removes a file.
    pub(crate) fn check_locking(&self) -> Result<()> {
        let shared = &self.shared;
        let path = &shared.options.directory;
        let directory = directory::open_or_create(path, shared.trust)?;
        let lock_path = LockPath::new(path, format!(".pilotman-check-{:016x}", shared.random()).into())?;
        let fail = |errno| failed("can't lock", &lock_path.path, errno);
        let file: LockFile = open::open_or_create(&lock_path, shared.trust, Access::Lock, Some("pilotman check\n"))?;
        let locked = file.try_lock(LockMode::Exclusive).map_err(fail);
        drop(file);
        sys::remove(&directory, &lock_path.name).map_err(fail)?;
        if locked? {
            Ok(())
        } else {
            Err(Error::misconfigured(format!("a new file in {} is already locked", path.display()))
                .with_advice("use another directory; some other program is locking new files in this one"))
        }
    }
}

impl fmt::Debug for FileBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileBackend").field("options", &self.shared.options).finish_non_exhaustive()
    }
}

impl Backend for FileBackend {
    fn kind(&self) -> &'static str {
        "file"
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.extensions().capabilities();
        capabilities.mutex = true;
        capabilities.rw_lock = true;
        capabilities.semaphore = true;
        capabilities.writer_preference = true;
        capabilities.fencing = Fencing::OnRequest;
        capabilities.fencing_scope = "Tokens follow the clock, so they also increase over a lost counter file and a \
                                      power failure, unless the clock goes back. Durable tokens cover a power failure \
                                      without the clock.";
        capabilities.waiting = Waiting::Watch;
        capabilities.loss = sys::CAN_REMOVE_HELD_FILE;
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
        extensions.prune = Some(self);
        extensions.diagnose = Some(self);
        extensions.describe = Some(self);
        extensions.records = Some(self);
        extensions.leave_free = Some(self);
        extensions.handles = Some(self);
        extensions
    }

    fn tuning(&self) -> Tuning {
        let mut tuning = Tuning::default();
        tuning.verifies_awaited_release = true;
        tuning.yield_pause = crate::acquire::watch::YIELD_PAUSE;
        tuning
    }

    fn start(&self, environment: Environment) {
        self.shared.start(environment);
    }

    fn prepare(&self, target: &Target, options: &LockOptions) -> Result<Prepared> {
        Ok(Arc::new(FileSlot::new(&self.shared, target, options)?))
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        let options = &self.shared.options;
        let base = names::for_target(&options.directory, options.names, target)?;
        let path = slot::lock_path(&base, target.primitive)?.path;
        // A directory may have several paths, so return the canonical one. The directory might not exist yet, so
        // canonicalize the nearest existing ancestor.
        let resolve = |ancestor: &Path| Some(sys::canonicalize(ancestor).ok()?.join(path.strip_prefix(ancestor).ok()?));
        let path = path.ancestors().skip(1).find_map(resolve).unwrap_or(path);
        Ok(path.display().to_string())
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async { self.check_mount().and_then(|()| self.check_locking()) })
    }

    fn local(&self) -> Option<&dyn LocalBackend> {
        Some(self)
    }

    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move { LocalBackend::try_acquire(self, attempt) })
    }

    fn watch<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Box<dyn Watch>>> {
        Box::pin(async move { self.start_watch(attempt, true) })
    }

    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>> {
        Box::pin(async move {
            let abandon = |attempt: &Attempt| attempt.spec.prepared::<FileSlot>().abandon(&self.shared, attempt.id);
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
        slot_of(hold).verify(hold)
    }

    fn observe(&self, hold: &Arc<Holding>) {
        self.observe_hold(hold);
    }
}

impl Inspect for FileBackend {
    fn inspect<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Inspection>> {
        Box::pin(async move { inspect::inspect(&self.shared, target) })
    }

    fn may_be_held<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move { inspect::has_lock_file(&self.shared, target) })
    }

    fn shows_all_kinds(&self) -> bool {
        true
    }
}

impl List for FileBackend {
    fn list(&self, _: ListFilter, _: Option<String>) -> BoxFuture<'_, Result<Page<Inspection>>> {
        Box::pin(Page::whole(async move { inspect::list(&self.shared) }))
    }
}

impl ForceRelease for FileBackend {
    fn force_release<'a>(
        &'a self,
        target: &'a Target,
        only: Option<&'a [Holder]>,
    ) -> BoxFuture<'a, Result<Vec<Holder>>> {
        Box::pin(async move { inspect::force_release(&self.shared, target, only) })
    }

    fn support(&self) -> Support {
        Support::from(sys::CAN_REMOVE_HELD_FILE)
    }

    fn breaks_readers_together(&self) -> bool {
        true
    }
}

impl Prune for FileBackend {
    fn prune(
        &self,
        older_than: Duration,
        is_dry_run: bool,
        _: Option<String>,
    ) -> BoxFuture<'_, Result<Page<Leftover>>> {
        Box::pin(Page::whole(async move { crate::admin::prune::prune(&self.shared, older_than, is_dry_run) }))
    }
}

impl Diagnose for FileBackend {
    fn diagnose(&self) -> BoxFuture<'_, Result<Vec<Finding>>> {
        Box::pin(async {
            // Don't create the directory here: it would belong to the user that runs `doctor`, who might not be the one
            // that runs the jobs.
            let path = &self.shared.options.directory;
            let mut findings = match directory::open(path, self.shared.trust)? {
                Some(_) => self.check_locking().and_then(|()| doctor::diagnose(&self.shared))?,
                None => vec![doctor::diagnose_missing(path)?],
            };
            findings.extend(doctor::diagnose_location(&self.shared));
            Ok(findings)
        })
    }
}

impl Describe for FileBackend {
    fn identity(&self, _: &str) -> Result<pilotman_core::backend::Identity> {
        let mut identity = pilotman_core::backend::Identity::default();
        identity.directories = vec![self.shared.options.directory.clone()];
        Ok(identity)
    }
}

impl LeaveFree for FileBackend {
    fn is_left_free(&self, spec: &Spec) -> bool {
        spec.prepared::<FileSlot>().is_left_free()
    }
}

impl Handles for FileBackend {
    #[cfg(unix)]
    fn descriptor(&self, hold: &Holding) -> Option<Arc<std::os::fd::OwnedFd>> {
        slot_of(hold).descriptor(hold)
    }
}

impl LocalBackend for FileBackend {
    fn try_acquire(&self, attempt: &Attempt) -> Result<Outcome> {
        attempt.spec.prepared::<FileSlot>().try_acquire(&self.shared, attempt, attempt.waits)
    }

    fn begin_wait(&self, attempt: &Attempt) -> Result<Outcome> {
        attempt.spec.prepared::<FileSlot>().try_acquire(&self.shared, attempt, true)
    }

    fn release(&self, hold: &Holding) -> Result<Released> {
        slot_of(hold).release(&self.shared, hold)
    }

    fn mint(&self, hold: &Holding) -> Result<u64> {
        slot_of(hold).mint(&self.shared, hold)
    }
}

/// Returns the state that [`Backend::prepare`] created for the hold's lock.
fn slot_of(hold: &Holding) -> &FileSlot {
    hold.attempt.spec.prepared()
}

fn foreign_spec_error() -> Error {
    Error::new(pilotman_core::ErrorKind::Internal, "the backend got a spec that it did not prepare")
}
