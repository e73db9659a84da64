//! What the command asks of a backend besides the calls of [`Locks`].

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::backend::{Backend, Finding, Identity, Inspection, Leftover, ListFilter, Page, Stage, Support};
use crate::{Guard, JobStatus, Locks, Mutex, Primitive, Result};

/// The command's methods of [`Locks`].
pub trait LocksExt {
    /// Returns the backend, for its tuning and for those questions to its extensions that do no I/O.
    fn backend(&self) -> &dyn Backend;

    /// Returns [where the locks are](crate::backend::Describe::identity).
    fn identity(&self, url: &str) -> Result<Identity> {
        self.backend().extensions().describe.map_or_else(|| Ok(Identity::default()), |describe| describe.identity(url))
    }

    /// Returns [what the backend has noticed](crate::backend::Diagnose::warnings) while it runs.
    fn warnings(&self) -> Vec<Finding> {
        self.warnings_at(Stage::Running)
    }

    /// Returns the backend's warnings for this stage.
    fn warnings_at(&self, stage: Stage) -> Vec<Finding> {
        self.backend().extensions().diagnose.map_or_else(Vec::new, |diagnose| diagnose.warnings(stage))
    }

    /// Returns whether a listing can work. Unlike the capability, this is also true if only a call can tell.
    fn may_list(&self) -> bool {
        self.backend().extensions().list.is_some_and(|list| list.support() != Support::Never)
    }

    /// Returns [`Inspect::may_be_held`](crate::backend::Inspect::may_be_held).
    fn may_be_held(&self, name: &str, primitive: Primitive) -> impl Future<Output = Result<bool>> + Send;

    /// Like [`Locks::list_page`], but may leave out locks that have neither a holder nor a waiter.
    fn list_page_in_use(&self, cursor: Option<String>) -> impl Future<Output = Result<Page<Inspection>>> + Send;

    /// Like [`Locks::prune`], for one page of the locks.
    fn prune_page(
        &self,
        older_than: Duration,
        is_dry_run: bool,
        cursor: Option<String>,
    ) -> impl Future<Output = Result<Page<Leftover>>> + Send;

    /// Returns how many leftovers the backend has [reported](crate::backend::Events::pruned) for the latest page.
    fn prune_progress(&self) -> usize;

    /// Describes the neighbours that hold this name now.
    fn neighbours(&self, name: &str, primitive: Primitive) -> impl Future<Output = Vec<Finding>> + Send;

    /// Returns the [status](crate::Job::status) of each of these jobs, in their order.
    fn named_jobs(&self, names: &[String]) -> impl Future<Output = Result<Vec<JobStatus>>> + Send;
}

impl LocksExt for Locks {
    fn backend(&self) -> &dyn Backend {
        &*self.engine.backend
    }

    async fn may_be_held(&self, name: &str, primitive: Primitive) -> Result<bool> {
        let target = self.target(name, primitive)?;
        let backend = self.engine.backend.clone();
        let query = async move { backend.extensions().require_inspect()?.may_be_held(&target).await };
        self.engine.call_backend(query).await
    }

    async fn list_page_in_use(&self, cursor: Option<String>) -> Result<Page<Inspection>> {
        self.read_page(ListFilter::InUse, cursor).await
    }

    async fn prune_page(
        &self,
        older_than: Duration,
        is_dry_run: bool,
        cursor: Option<String>,
    ) -> Result<Page<Leftover>> {
        self.engine.check_open()?;
        let backend = self.engine.backend.clone();
        self.engine.prune_progress.store(0, Ordering::Relaxed);
        let prune = async move { backend.extensions().require_prune()?.prune(older_than, is_dry_run, cursor).await };
        self.engine.call_backend(prune).await
    }

    fn prune_progress(&self) -> usize {
        self.engine.prune_progress.load(Ordering::Relaxed)
    }

    async fn neighbours(&self, name: &str, primitive: Primitive) -> Vec<Finding> {
        self.find_neighbours(name, primitive).await
    }

    async fn named_jobs(&self, names: &[String]) -> Result<Vec<JobStatus>> {
        self.read_named_jobs(names).await
    }
}

/// The command's method of [`Mutex`].
pub trait MutexExt {
    /// Fails if a guard of this mutex can't be detached for `duration`. The command asks before it locks.
    fn check_detach(&self, duration: Duration) -> Result<()>;
}

impl MutexExt for Mutex {
    fn check_detach(&self, duration: Duration) -> Result<()> {
        self.lock_queue()?.check_detach(Some(duration))
    }
}

/// The command's method of [`Guard`].
pub trait GuardExt {
    /// Like [`Guard::ensure_held`], but asks the server. Fails with another error than `Lost` if the server doesn't say.
    fn confirm(&self) -> impl Future<Output = Result<()>> + Send;
}

impl GuardExt for Guard {
    async fn confirm(&self) -> Result<()> {
        self.ensure_held()?;
        let hold = self.hold().clone();
        if hold.engine().adapter.has_outages {
            self.hold().engine().on_io(async move { hold.confirm().await }).await?;
        }
        Ok(())
    }
}

/// Fails if the backend has leases, and `lease` is outside their bounds.
pub fn check_lease_bounds(backend: &dyn Backend, lease: Option<Duration>) -> Result<()> {
    backend.capabilities().check_lease_bounds(&backend.tuning(), lease)
}
