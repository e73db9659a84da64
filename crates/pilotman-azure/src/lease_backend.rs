//! Implements the engine's `Backend` trait with blob leases, which is `locking=lease`.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use pilotman_core::backend::{
    Attempt, Backend, BoxFuture, Budget, Describe, Diagnose, Environment, Extensions, Finding, ForceRelease, Grant,
    Handles, Holder, Holding, Inspect, Inspection, Leftover, List, ListFilter, Outcome, Page, Prepared, Prune, Purpose,
    Released, Renewal, Stage, Support, Tuning,
};
use pilotman_core::unstable::retry::repeat;
use pilotman_core::{
    Capabilities, Error, Fencing, LeaseBounds, LockOptions, LossReason, Primitive, Result, Target, Waiting,
};

use crate::blob::Blob;
use crate::hold::{self, Lock, lease_id};
use crate::in_flight::{InFlight, confirms_rival};
use crate::inspect::{self, INSPECT_TIMEOUT, LIST_TIMEOUT};
use crate::lease::BlobLease;
use crate::options::{self, AzureBlob};
use crate::store::{Store, with_timeout};
use crate::{doctor, setup, tokens, watch};

/// The number of holds in one batch. The request for each uses its own connection.
const BATCH_SIZE: usize = 64;
const WAY_OUT: &str = "add locking=etag to the URL, on all clients";

/// Mutexes as leases on blobs.
pub(crate) struct LeaseBackend {
    pub(crate) store: Arc<Store>,
    in_flight: InFlight,
}

impl LeaseBackend {
    pub(crate) fn new(azure: AzureBlob) -> Result<Self> {
        Ok(Self { store: Arc::new(Store::new(azure)?), in_flight: InFlight::default() })
    }

    fn lock_for(&self, target: &Target, wants_token: bool) -> Result<Lock> {
        match target.primitive {
            Primitive::Mutex => {}
            other => return Err(unsupported(other)),
        }
        Ok(Lock { blob: Arc::new(self.store.blob_of(&target.name)?), wants_token })
    }

    fn blob(&self, target: &Target) -> Result<Arc<Blob>> {
        Ok(self.lock_for(target, false)?.blob)
    }

    async fn renew_one(&self, hold: &Holding) -> Result<Renewal> {
        // Read the clock here: since the engine's call, this request might have waited behind others in its batch.
        let sent_at = self.store.environment().map(|environment| environment.clock.now());
        let blob = &lock_of(&hold.attempt).blob;
        let id = lease_id(hold.attempt.id);
        let renew = || hold::renew(&self.store, blob, &id);
        let is_renewed = match self.store.environment() {
            Some(environment) => repeat(environment, renew).await?,
            None => renew().await?,
        };
        Ok(if is_renewed { Renewal::Renewed { valid_from: sent_at } } else { Renewal::Gone(LossReason::Gone) })
    }

    async fn release_one(&self, hold: &Holding) -> Result<Released> {
        let blob = &lock_of(&hold.attempt).blob;
        let id = lease_id(hold.attempt.id);
        self.store.unsettled.begin(blob, &id, self.store.now());
        let was_held = hold::release(&self.store, blob, &id, lease_of(hold)?).await?;
        self.store.unsettled.settle(blob, &id);
        Ok(if was_held { Released::Free { others_wait: true } } else { Released::Gone(LossReason::Gone) })
    }
}

fn unsupported(primitive: Primitive) -> Error {
    let error =
        Error::unsupported(format!("blob leases can't provide {primitive} locks, because a blob has one lease"));
    match primitive {
        Primitive::UpgradeableRead => error.with_advice(format!("{WAY_OUT}, and take the write lock instead")),
        _ => error.with_advice(WAY_OUT),
    }
}

impl fmt::Debug for LeaseBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.store.fmt(f)
    }
}

fn lock_of(attempt: &Attempt) -> &Lock {
    attempt.spec.prepared()
}

/// Returns the lease state that `try_acquire` attached to the hold.
fn lease_of(hold: &Holding) -> Result<&BlobLease> {
    hold.state().ok_or_else(|| Error::new(pilotman_core::ErrorKind::Internal, "the hold has no lease state"))
}

/// Runs the requests of a batch concurrently. Those that time out don't cost the answers of the others.
async fn run_batch<T>(requests: Vec<impl Future<Output = Result<T>> + Send>) -> Vec<Result<T>> {
    let budget = Budget::current();
    join_all(requests.into_iter().map(|request| budget.request(request))).await
}

impl Backend for LeaseBackend {
    fn kind(&self) -> &'static str {
        "azure"
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.extensions().capabilities();
        capabilities.mutex = true;
        capabilities.fencing = Fencing::OnRequest;
        capabilities.fencing_scope = "Tokens keep increasing after a blob is deleted and after a failover to another \
                                      region, unless the service's clock goes back.";
        capabilities.waiting = Waiting::Poll;
        let default = self.store.options.lease;
        capabilities.lease = Some(LeaseBounds::new(options::SHORTEST_LEASE, options::LONGEST_LEASE, default));
        capabilities.loss = true;
        capabilities.cross_process = true;
        // After the lease has ended, a waiter polls within this time.
        capabilities.frees_dead_holder_within = Duration::from_secs(1);
        capabilities.physical_names = true;
        capabilities.unverified = Some(options::UNVERIFIED);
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
        extensions.records = self.store.container().is_some().then_some(self as _);
        extensions.handles = Some(self);
        extensions
    }

    fn tuning(&self) -> Tuning {
        let mut tuning = Tuning::default();
        tuning.batch_size = Some(BATCH_SIZE);
        tuning.bounds_attempts = true;
        tuning.way_out = Some(WAY_OUT);
        tuning
    }

    fn start(&self, environment: Environment) {
        self.store.start(environment);
    }

    fn prepare(&self, target: &Target, options: &LockOptions) -> Result<Prepared> {
        Ok(Arc::new(self.lock_for(target, options.token)?))
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        Ok(self.blob(target)?.name.clone())
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(with_timeout(&self.store, INSPECT_TIMEOUT, inspect::check(&self.store)))
    }

    fn ready(&self, _: Purpose) -> Option<BoxFuture<'_, Result<()>>> {
        if self.store.is_ready() { None } else { Some(Box::pin(setup::prepare(&self.store))) }
    }

    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move {
            let acquired = self.in_flight.attempt(&self.store, attempt).await?;
            Ok(match acquired {
                // The engine counts the lease from the time of its call, which is before the request is sent.
                Some(acquired) => Outcome::Granted(Grant {
                    token: acquired.token,
                    state: Some(Box::new(acquired.lease)),
                    ..Grant::default()
                }),
                None => {
                    if confirms_rival(&self.store, &lock_of(attempt).blob).await
                        && let Some(environment) = self.store.environment()
                    {
                        environment.events.contended_by_rival(&attempt.spec.target.name, attempt.id);
                    }
                    Outcome::Contended { retry_after: None }
                }
            })
        })
    }

    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>> {
        let undo = |attempt: &'a Attempt| {
            let acquired_nothing = self.in_flight.take_refused(attempt);
            async move { if acquired_nothing { Ok(()) } else { self.in_flight.undo(&self.store, attempt).await } }
        };
        Box::pin(run_batch(attempts.iter().map(undo).collect()))
    }

    fn renew<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Renewal>>> {
        Box::pin(run_batch(holds.iter().map(|hold| self.renew_one(hold)).collect()))
    }

    fn release<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>> {
        Box::pin(run_batch(holds.iter().map(|hold| self.release_one(hold)).collect()))
    }

    fn mint<'a>(&'a self, hold: &'a Holding) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let blob = &lock_of(&hold.attempt).blob;
            tokens::next_token(&self.store, blob, &lease_id(hold.attempt.id), lease_of(hold)?).await
        })
    }

    fn observe(&self, hold: &Arc<Holding>) {
        // If the lease is finite, its renewals already detect a loss.
        if hold.attempt.spec.lease.is_some() {
            return;
        }
        let store = self.store.clone();
        let lock = lock_of(&hold.attempt).clone();
        self.in_flight.spawn(watch::watch_hold(store, lock, Arc::downgrade(hold)));
    }
}

impl Inspect for LeaseBackend {
    fn inspect<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Inspection>> {
        Box::pin(with_timeout(&self.store, INSPECT_TIMEOUT, async move {
            inspect::inspect(&self.store, target, &*self.blob(target)?).await
        }))
    }
}

impl List for LeaseBackend {
    fn list(&self, _: ListFilter, _: Option<String>) -> BoxFuture<'_, Result<Page<Inspection>>> {
        Box::pin(Page::whole(with_timeout(&self.store, LIST_TIMEOUT, inspect::list(&self.store))))
    }

    fn support(&self) -> Support {
        Support::from(self.store.container().is_some())
    }
}

impl ForceRelease for LeaseBackend {
    fn force_release<'a>(
        &'a self,
        target: &'a Target,
        only: Option<&'a [Holder]>,
    ) -> BoxFuture<'a, Result<Vec<Holder>>> {
        Box::pin(with_timeout(&self.store, INSPECT_TIMEOUT, async move {
            inspect::force_release(&self.store, &*self.blob(target)?, only).await
        }))
    }
}

impl Prune for LeaseBackend {
    fn prune(
        &self,
        older_than: Duration,
        is_dry_run: bool,
        _: Option<String>,
    ) -> BoxFuture<'_, Result<Page<Leftover>>> {
        Box::pin(Page::whole(crate::prune::prune(&self.store, older_than, is_dry_run)))
    }

    fn support(&self) -> Support {
        Support::from(self.store.container().is_some())
    }
}

impl Diagnose for LeaseBackend {
    fn diagnose(&self) -> BoxFuture<'_, Result<Vec<Finding>>> {
        Box::pin(with_timeout(&self.store, LIST_TIMEOUT, doctor::diagnose(&self.store)))
    }

    fn warnings(&self, stage: Stage) -> Vec<Finding> {
        if stage != Stage::Running {
            return Vec::new();
        }
        self.store.skipped.warnings()
    }
}

impl Describe for LeaseBackend {
    fn unsupported(&self, primitive: Primitive) -> Option<Error> {
        (primitive != Primitive::Mutex).then(|| unsupported(primitive))
    }

    fn identity(&self, url: &str) -> Result<pilotman_core::backend::Identity> {
        crate::url::identity(url)
    }
}

impl Handles for LeaseBackend {
    fn lease_id(&self, hold: &Holding) -> Option<String> {
        Some(lease_id(hold.attempt.id))
    }
}
