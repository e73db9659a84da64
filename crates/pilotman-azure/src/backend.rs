//! The public backend, which passes each call on to the backend for leases or to that for ETags.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::{
    Attempt, AttemptId, Backend, BoxFuture, DirectBackend, Environment, Finding, Grant, Holder, Holding, Identity,
    Inspection, Leftover, ListedJob, LocalBackend, Neighbours, NewRecord, Outcome, Page, Prepared, Record, RecordKey,
    RecordKind, RecordStore, RecordVersion, Released, Renewal, SharedReads, Spec, Watch,
};
use pilotman_core::{Capabilities, Error, LockOptions, LossReason, Name, Primitive, Result, Target, Votes};
use pilotman_store::StoreBackend;

use crate::etag::EtagStore;
use crate::lease_backend::LeaseBackend;
use crate::options::{self, AzureBlob};

/// A backend that implements locks as blob leases, or [by ETags](AzureBlob::etag_locking). See the
/// [crate documentation](crate).
///
/// # Rare cases
///
/// - A SAS inside `endpoint` is read only once.
/// - A listing of leases fails after 10 s for one page or 60 s in all, unless `connect-timeout` is longer.
pub struct AzureBackend {
    locking: Box<dyn Locking>,
    default_lease: Option<Duration>,
}

trait Locking: Backend + RecordStore {}

impl<B: Backend + RecordStore> Locking for B {}

impl AzureBackend {
    /// The shortest lease that Azure supports.
    pub const SHORTEST_LEASE: Duration = options::SHORTEST_LEASE;
    /// The longest finite lease that Azure supports.
    pub const LONGEST_LEASE: Duration = options::LONGEST_LEASE;
    /// The default lease duration.
    pub const DEFAULT_LEASE: Duration = options::DEFAULT_LEASE;

    /// Creates a backend for this container. Sends no request yet.
    ///
    /// # Errors
    ///
    /// Returns `Misconfigured` for contradictory options, or if they contain no credential.
    pub fn new(azure: AzureBlob) -> Result<Self> {
        let default_lease = azure.lease;
        let locking = if azure.uses_etags {
            EtagStore::new(azure).map(|store| Box::new(StoreBackend::new(store)) as Box<dyn Locking>)
        } else {
            LeaseBackend::new(azure).map(|backend| Box::new(backend) as Box<dyn Locking>)
        };
        Ok(Self { locking: locking.map_err(|error| error.with_backend("azure"))?, default_lease })
    }
}

impl fmt::Debug for AzureBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("AzureBackend").field(&self.locking).finish()
    }
}

/// Implements methods of a trait, which are listed without `&self`, by those of `self.locking`.
macro_rules! forward {
    ($owner:ident: $(fn $name:ident $(<$life:lifetime>)? ($($arg:ident: $kind:ty),*) $(-> $output:ty)?;)*) => {
        $(fn $name $(<$life>)? (&$($life)? self, $($arg: $kind),*) $(-> $output)? {
            $owner::$name(&*self.locking, $($arg),*)
        })*
    };
}

type Reply<'a, T> = BoxFuture<'a, Result<T>>;

// A default method would silently replace that of the inner backend.
#[warn(clippy::missing_trait_methods)]
impl Backend for AzureBackend {
    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.locking.capabilities();
        // The default lease of a store is a constant.
        if let Some(bounds) = &mut capabilities.lease {
            bounds.default = self.default_lease;
        }
        capabilities
    }

    forward! { Backend:
        fn kind() -> &'static str;
        fn start(environment: Environment);
        fn prepare(target: &Target, options: &LockOptions) -> Result<Prepared>;
        fn physical_name(target: &Target) -> Result<String>;
        fn ready() -> Option<Reply<'_, ()>>;
        fn ready_to_read() -> Option<Reply<'_, ()>>;
        fn any_member_answers() -> BoxFuture<'_, bool>;
        fn try_acquire<'a>(attempt: &'a Attempt) -> Reply<'a, Outcome>;
        fn enqueue<'a>(attempt: &'a Attempt) -> Reply<'a, Grant>;
        fn watch<'a>(attempt: &'a Attempt) -> Reply<'a, Box<dyn Watch>>;
        fn abandon<'a>(attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>>;
        fn renew<'a>(holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Renewal>>>;
        fn release<'a>(holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>>;
        fn mint<'a>(hold: &'a Holding) -> Reply<'a, u64>;
        fn close() -> BoxFuture<'_, ()>;
        fn check() -> Reply<'_, ()>;
        fn inspect<'a>(target: &'a Target) -> Reply<'a, Inspection>;
        fn may_be_held<'a>(target: &'a Target) -> Reply<'a, bool>;
        fn list() -> Reply<'_, Vec<Inspection>>;
        fn list_page(cursor: Option<String>) -> Reply<'_, Page<Inspection>>;
        fn list_page_in_use(cursor: Option<String>) -> Reply<'_, Page<Inspection>>;
        fn force_release<'a>(target: &'a Target) -> Reply<'a, Vec<Holder>>;
        fn force_release_of<'a>(target: &'a Target, holders: &'a [Holder]) -> Reply<'a, Vec<Holder>>;
        fn prune(older_than: Duration, is_dry_run: bool) -> Reply<'_, Vec<Leftover>>;
        fn prune_page(age: Duration, is_dry_run: bool, cursor: Option<String>) -> Reply<'_, Page<Leftover>>;
        fn warnings() -> Vec<Finding>;
        fn stranded_locks_warning() -> Option<Finding>;
        fn diagnose() -> Reply<'_, Vec<Finding>>;
        fn identity(url: &str) -> Result<Identity>;
        fn unsupported(primitive: Primitive) -> Option<Error>;
        fn local() -> Option<&dyn LocalBackend>;
        fn direct() -> Option<&dyn DirectBackend>;
        fn shared_reads() -> Option<&dyn SharedReads>;
        fn neighbours() -> Option<&dyn Neighbours>;
        fn records() -> Option<&dyn RecordStore>;
        fn detach<'a>(hold: &'a Holding, id: AttemptId, duration: Duration) -> Reply<'a, bool>;
        fn release_detached<'a>(hold: &'a Arc<Holding>) -> Reply<'a, Released>;
        fn renew_detached<'a>(hold: &'a Holding, duration: Duration) -> Reply<'a, bool>;
        fn is_left_free(spec: &Spec) -> bool;
        fn verify(hold: &Holding) -> Option<LossReason>;
        fn observe(hold: &Arc<Holding>);
        fn upgrade<'a>(hold: &'a Arc<Holding>) -> Reply<'a, ()>;
        fn try_upgrade<'a>(hold: &'a Arc<Holding>) -> Reply<'a, bool>;
        fn votes(hold: &Holding) -> Option<Votes>;
        fn refusal(spec: &Spec) -> Option<Votes>;
        fn lease_id(hold: &Holding) -> Option<String>;
    }

    #[cfg(unix)]
    forward! { Backend: fn descriptor(hold: &Holding) -> Option<Arc<std::os::fd::OwnedFd>>; }
}

#[warn(clippy::missing_trait_methods)]
impl RecordStore for AzureBackend {
    forward! { RecordStore:
        fn read<'a>(key: &'a RecordKey) -> Reply<'a, Option<Record>>;
        fn write<'a>(key: &'a RecordKey, record: &'a NewRecord) -> Reply<'a, bool>;
        fn changed<'a>(key: &'a RecordKey, seen: Option<RecordVersion>) -> Reply<'a, ()>;
        fn list_jobs() -> Reply<'_, Vec<ListedJob>>;
        fn read_limit() -> Option<usize>;
        fn expect_job_or_election(name: &Name);
        fn inspect_mutex<'a>(mutex: &'a Target, kind: RecordKind) -> Option<Reply<'a, Inspection>>;
    }
}
