//! The public backend, which passes each call on to the backend for leases or to that for ETags.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::{
    Attempt, Backend, BoxFuture, DirectBackend, Environment, Extensions, Grant, Holding, LocalBackend, Outcome,
    Prepared, Purpose, Released, Renewal, Tuning, Watch,
};
use pilotman_core::{Capabilities, LockOptions, LossReason, Result, Target};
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
    locking: Box<dyn Backend>,
    default_lease: Option<Duration>,
}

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
            EtagStore::new(azure).map(|store| Box::new(StoreBackend::new(store)) as Box<dyn Backend>)
        } else {
            LeaseBackend::new(azure).map(|backend| Box::new(backend) as Box<dyn Backend>)
        };
        Ok(Self { locking: locking.map_err(|error| error.with_backend("azure"))?, default_lease })
    }
}

impl fmt::Debug for AzureBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("AzureBackend").field(&self.locking).finish()
    }
}

/// Implements these methods, which are listed without `&self`, by those of `self.locking`.
macro_rules! forward {
    ($(fn $name:ident $(<$life:lifetime>)? ($($arg:ident: $kind:ty),*) $(-> $output:ty)?;)*) => {
        $(fn $name $(<$life>)? (&$($life)? self, $($arg: $kind),*) $(-> $output)? {
            self.locking.$name($($arg),*)
        })*
    };
}

type Reply<'a, T> = BoxFuture<'a, Result<T>>;

// A default method would silently replace that of the inner backend.
#[warn(clippy::missing_trait_methods)]
impl Backend for AzureBackend {
    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.locking.capabilities();
        // Only the bounds follow the option. The store's own default also sets its margins for clocks.
        if let Some(bounds) = &mut capabilities.lease {
            bounds.default = self.default_lease;
        }
        capabilities
    }

    forward! {
        fn kind() -> &'static str;
        fn extensions() -> Extensions<'_>;
        fn tuning() -> Tuning;
        fn start(environment: Environment);
        fn prepare(target: &Target, options: &LockOptions) -> Result<Prepared>;
        fn physical_name(target: &Target) -> Result<String>;
        fn ready(purpose: Purpose) -> Option<Reply<'_, ()>>;
        fn check() -> Reply<'_, ()>;
        fn try_acquire<'a>(attempt: &'a Attempt) -> Reply<'a, Outcome>;
        fn enqueue<'a>(attempt: &'a Attempt) -> Reply<'a, Grant>;
        fn watch<'a>(attempt: &'a Attempt) -> Reply<'a, Box<dyn Watch>>;
        fn abandon<'a>(attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>>;
        fn renew<'a>(holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Renewal>>>;
        fn release<'a>(holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>>;
        fn mint<'a>(hold: &'a Holding) -> Reply<'a, u64>;
        fn verify(hold: &Holding) -> Option<LossReason>;
        fn observe(hold: &Arc<Holding>);
        fn close() -> BoxFuture<'_, ()>;
        fn local() -> Option<&dyn LocalBackend>;
        fn direct() -> Option<&dyn DirectBackend>;
    }
}
