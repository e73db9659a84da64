//! Implements the `Backend` trait on top of named kernel objects.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pilotman_core::backend::{
    Attempt, AttemptId, Backend, BoxFuture, Describe, Extensions, ForceRelease, Grant, Holder, Holding, Inspect,
    Inspection, List, ListFilter, LocalBackend, Outcome, Page, Prepared, Released, Support, Tuning,
};
use pilotman_core::unstable::lock;
use pilotman_core::{
    Capabilities, Error, ErrorKind, Fencing, LockOptions, LossReason, Primitive, Result, Target, Waiting,
};

use super::inspect;
use super::lock_thread::LockThread;
use super::physical::Physical;
use super::security::Security;
use super::token::Counter;
use crate::options::{OsOptions, Scope};

/// A backend that uses operating system primitives to coordinate the processes on one machine.
pub struct OsBackend {
    options: OsOptions,
    security: Arc<Security>,
    /// For each hold or wait, the background thread that owns or waits for the lock's kernel object.
    lock_threads: Mutex<HashMap<AttemptId, Arc<LockThread>>>,
}

impl OsBackend {
    /// Creates a backend with these options. It creates kernel objects when the first lock is taken.
    ///
    /// # Errors
    ///
    /// Returns [`Misconfigured`](pilotman_core::ErrorKind::Misconfigured) for Linux-only options, and for an invalid
    /// security descriptor.
    pub fn new(options: OsOptions) -> Result<Self> {
        let refuse = |why: &str| Err(Error::misconfigured(why.to_owned()).with_backend("os"));
        if options.directory.is_some() {
            return refuse("the option directory is only supported on Linux; omit it on this system");
        }
        if options.dotnet_compatible && options.scope != Scope::Machine {
            return refuse(".NET's objects are shared by all sessions; omit the option scope");
        }
        let security = Arc::new(Security::new(options.shared, options.security.as_deref())?);
        Ok(Self { options, security, lock_threads: Mutex::default() })
    }

    /// Returns the options.
    pub fn options(&self) -> &OsOptions {
        &self.options
    }

    fn physical(&self, target: &Target) -> Result<Physical> {
        Physical::new(&self.options, self.security.clone(), target)
    }

    /// Returns the grant of a new hold, with a token if the lock needs one.
    fn grant(&self, attempt: &Attempt) -> Result<Grant> {
        if !attempt.spec.options.token {
            return Ok(Grant::default());
        }
        let physical = attempt.spec.prepared::<Arc<Physical>>();
        match Counter::next(&physical.token_name(), physical.security()) {
            // The counter lives as long as the hold.
            Ok((counter, token)) => {
                Ok(Grant { token: Some(token), state: Some(Box::new(counter)), ..Grant::default() })
            }
            Err(error) => {
                self.release_attempt(attempt.id)?;
                Err(error)
            }
        }
    }

    /// Ends the attempt's hold or wait. Returns whether it held the lock.
    fn release_attempt(&self, id: AttemptId) -> Result<bool> {
        let lock_thread = lock(&self.lock_threads).remove(&id);
        lock_thread.map_or(Ok(false), |lock_thread| lock_thread.release(id))
    }
}

impl fmt::Debug for OsBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OsBackend").field("options", &self.options).finish_non_exhaustive()
    }
}

impl Backend for OsBackend {
    fn kind(&self) -> &'static str {
        "os"
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.extensions().capabilities();
        capabilities.mutex = true;
        capabilities.semaphore = true;
        capabilities.fencing = Fencing::OnRequest;
        capabilities.fencing_scope = "Tokens keep increasing unless the system clock goes back. A new counter starts \
                                      at the current time in microseconds since 1970.";
        capabilities.waiting = Waiting::Queue;
        capabilities.cross_process = true;
        capabilities.local = true;
        capabilities.frees_dead_holder_within =
            if self.options.dotnet_compatible { Duration::from_secs(5) } else { Duration::from_millis(250) };
        capabilities.physical_names = true;
        capabilities.unverified =
            Some("Tested only under Wine 8: not with the sessions, security descriptors and timing of Windows itself.");
        capabilities
    }

    fn extensions(&self) -> Extensions<'_> {
        let mut extensions = Extensions::default();
        extensions.inspect = Some(self);
        extensions.list = Some(self);
        extensions.force_release = Some(self);
        extensions.describe = Some(self);
        extensions
    }

    fn tuning(&self) -> Tuning {
        let mut tuning = Tuning::default();
        tuning.may_block = true;
        tuning
    }

    fn prepare(&self, target: &Target, _: &LockOptions) -> Result<Prepared> {
        Ok(Arc::new(Arc::new(self.physical(target)?)))
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        Ok(self.physical(target)?.display_name())
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async { LockThread::first().map(drop) })
    }

    fn local(&self) -> Option<&dyn LocalBackend> {
        Some(self)
    }

    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move { LocalBackend::try_acquire(self, attempt) })
    }

    fn enqueue<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Grant>> {
        Box::pin(async move {
            let (lock_thread, cell) = LockThread::wait(attempt.id, attempt.spec.prepared::<Arc<Physical>>())?;
            lock(&self.lock_threads).insert(attempt.id, lock_thread);
            // If this future is dropped, the engine abandons the attempt.
            std::future::poll_fn(|cx| cell.poll(cx)).await.inspect_err(|_| {
                lock(&self.lock_threads).remove(&attempt.id);
            })?;
            self.grant(attempt)
        })
    }

    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>> {
        Box::pin(async move { attempts.iter().map(|attempt| self.release_attempt(attempt.id).map(drop)).collect() })
    }

    fn release<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>> {
        Box::pin(async move { holds.iter().map(|hold| LocalBackend::release(self, hold)).collect() })
    }

    fn mint<'a>(&'a self, hold: &'a Holding) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move { LocalBackend::mint(self, hold) })
    }
}

impl Inspect for OsBackend {
    fn inspect<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Inspection>> {
        Box::pin(async move {
            let mut inspection = Inspection::default();
            inspection.name = Some(target.name.as_str().to_owned());
            inspection.physical = self.physical_name(target)?;
            inspection.holders = inspect::holders(self.physical(target)?, target.primitive)?;
            Ok(inspection)
        })
    }
}

impl List for OsBackend {
    fn list(&self, _: ListFilter, _: Option<String>) -> BoxFuture<'_, Result<Page<Inspection>>> {
        Box::pin(Page::whole(async { inspect::list(&self.options) }))
    }

    fn support(&self) -> Support {
        Support::from(!self.options.dotnet_compatible)
    }
}

impl ForceRelease for OsBackend {
    fn force_release<'a>(&'a self, _: &'a Target, _: Option<&'a [Holder]>) -> BoxFuture<'a, Result<Vec<Holder>>> {
        Box::pin(async {
            Err(Error::unsupported("on Windows, only the thread that owns a lock can release it")
                .with_advice("terminate the process that holds it, which frees its locks"))
        })
    }

    fn support(&self) -> Support {
        Support::Never
    }
}

impl Describe for OsBackend {
    fn unsupported(&self, primitive: Primitive) -> Option<Error> {
        matches!(primitive, Primitive::Read | Primitive::Write).then(|| {
            Error::unsupported(
                "Windows has no reader-writer lock between processes that survives the death of a holder",
            )
            .with_advice("use a mutex, or another backend")
        })
    }
}

impl LocalBackend for OsBackend {
    fn try_acquire(&self, attempt: &Attempt) -> Result<Outcome> {
        let physical = attempt.spec.prepared::<Arc<Physical>>();
        let lock_thread = LockThread::first()?;
        if !lock_thread.attempt(attempt.id, physical)? {
            return Ok(Outcome::Contended { retry_after: None });
        }
        lock(&self.lock_threads).insert(attempt.id, lock_thread);
        self.grant(attempt).map(Outcome::Granted)
    }

    fn release(&self, hold: &Holding) -> Result<Released> {
        Ok(if self.release_attempt(hold.attempt.id)? {
            Released::Free { others_wait: false }
        } else {
            Released::Gone(LossReason::Gone)
        })
    }

    fn mint(&self, hold: &Holding) -> Result<u64> {
        match hold.state::<Counter>() {
            Some(counter) => Ok(counter.advance()),
            None => Err(Error::new(ErrorKind::Internal, "the hold has no token counter")),
        }
    }
}
