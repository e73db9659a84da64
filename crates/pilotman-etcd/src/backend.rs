//! Implements the engine's `Backend` trait.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use pilotman_core::backend::{
    self, Attempt, Backend, BoxFuture, Describe, Diagnose, Environment, Extensions, Failover, Finding, ForceRelease,
    Grant, Holder, Holding, Identity, Inspect, Inspection, Leftover, List, ListFilter, Outcome, Page, Prune, Purpose,
    Released, Renewal, SharedReads, Tuning,
};
use pilotman_core::{Capabilities, Error, Fencing, LeaseBounds, LockOptions, LossReason, Result, Target, Waiting};

use crate::client::Cluster;
use crate::contender::{Prepared, undo};
use crate::hold::Hold;
use crate::layout::{Kind, Lock};
use crate::messages::Keys;
use crate::{Etcd, acquire, admin, doctor, records};

/// With its default election timeout, etcd grants no shorter lease.
const SHORTEST_LEASE: Duration = Duration::from_secs(2);
const LONGEST_LEASE: Duration = Duration::from_secs(24 * 3600);
const DEFAULT_LEASE: Duration = Duration::from_secs(15);
/// Long enough for an election, and for moving to another member.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// An election takes 1 to 2 s, and as long again after each split vote. A login that the old leader has swallowed then
/// costs a connect timeout.
pub(crate) const FAILOVER: Duration = Duration::from_secs(15);

/// A backend that keeps locks in an etcd cluster. See the [crate documentation](crate).
pub struct EtcdBackend {
    pub(crate) cluster: Arc<Cluster>,
}

impl EtcdBackend {
    /// Creates a backend for this cluster. It connects on first use.
    pub fn new(etcd: Etcd) -> Self {
        Self { cluster: Arc::new(Cluster::new(etcd)) }
    }

    fn lock(&self, target: &Target) -> Lock {
        Lock::new(&self.cluster.options.prefix, &target.name, Kind::of(target.primitive))
    }

    /// Connects if necessary, which has its own time limit, and then runs `work`.
    fn connected<'a, T>(&'a self, work: impl Future<Output = Result<T>> + Send + 'a) -> BoxFuture<'a, Result<T>> {
        Box::pin(async {
            self.cluster.connection().await?;
            work.await
        })
    }
}

impl fmt::Debug for EtcdBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("EtcdBackend").field(&self.cluster.options).finish()
    }
}

impl Backend for EtcdBackend {
    fn kind(&self) -> &'static str {
        "etcd"
    }

    fn capabilities(&self) -> Capabilities {
        let mut can = self.extensions().capabilities();
        can.mutex = true;
        can.rw_lock = true;
        can.semaphore = true;
        can.writer_preference = true;
        can.fifo = true;
        can.loss = true;
        can.cross_process = true;
        can.physical_names = true;
        can.fencing = Fencing::Always;
        can.fencing_scope = "Tokens are etcd's revisions, so they keep increasing across any failure that the cluster \
                             survives. They can go back after a restore from a snapshot or a move to another cluster.";
        can.waiting = Waiting::Queue;
        can.lease = Some(LeaseBounds::new(SHORTEST_LEASE, LONGEST_LEASE, Some(DEFAULT_LEASE)));
        // Leases are rounded up to whole seconds, and the leader looks for expired ones twice a second.
        can.frees_dead_holder_within = Duration::from_secs(2);
        can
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
        extensions.shared_reads = Some(self);
        extensions.failover = Some(self);
        extensions
    }

    fn tuning(&self) -> Tuning {
        let mut tuning = Tuning::default();
        tuning.bounds_attempts = true;
        tuning.pipelines_attempts = true;
        tuning.default_timeout = Some(DEFAULT_TIMEOUT);
        tuning.batch_size = Some(256);
        tuning
    }

    fn start(&self, environment: Environment) {
        self.cluster.environment.get_or_init(|| environment);
    }

    fn prepare(&self, target: &Target, _: &LockOptions) -> Result<backend::Prepared> {
        Ok(Arc::new(Prepared { lock: self.lock(target), leases: Mutex::default() }))
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        Ok(self.lock(target).physical)
    }

    fn ready(&self, _: Purpose) -> Option<BoxFuture<'_, Result<()>>> {
        (!self.cluster.is_connected()).then(|| self.connected(async { Ok(()) }))
    }

    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(acquire::try_once(&self.cluster, attempt))
    }

    fn enqueue<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Grant>> {
        self.connected(acquire::wait(&self.cluster, attempt))
    }

    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>> {
        Box::pin(join_all(attempts.iter().map(|attempt| undo(&self.cluster, attempt))))
    }

    fn renew<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Renewal>>> {
        Box::pin(join_all(holds.iter().map(|hold| async {
            let renewed = Hold::of(hold).contender.renew().await?;
            Ok(renewed.map_or_else(Renewal::Gone, |sent| Renewal::Renewed { valid_from: Some(sent) }))
        })))
    }

    fn release<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>> {
        Box::pin(join_all(holds.iter().map(|hold| Hold::of(hold)).map(|hold| async {
            hold.stop_observing();
            let was_held = hold.contender.release().await?;
            Ok(if was_held { Released::Free { others_wait: false } } else { Released::Gone(LossReason::Gone) })
        })))
    }

    fn mint<'a>(&'a self, hold: &'a Holding) -> BoxFuture<'a, Result<u64>> {
        let contender = &Hold::of(hold).contender;
        Box::pin(async { contender.write(None).await?.map(|_| contender.token()).ok_or(Error::lost(LossReason::Gone)) })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async { self.cluster.disconnect() })
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        let key = Keys::one(self.cluster.options.probe_key());
        self.connected(async { self.cluster.client().read(key).await.map(drop) })
    }

    fn observe(&self, hold: &Arc<Holding>) {
        Hold::of(hold).observe();
    }
}

impl Inspect for EtcdBackend {
    fn inspect<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Inspection>> {
        self.connected(admin::inspect(&self.cluster, target))
    }

    fn may_be_held<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<bool>> {
        self.connected(admin::has_entries(&self.cluster, target))
    }

    fn shows_all_kinds(&self) -> bool {
        true
    }
}

impl List for EtcdBackend {
    fn list(&self, _: ListFilter, _: Option<String>) -> BoxFuture<'_, Result<Page<Inspection>>> {
        Box::pin(Page::whole(self.connected(admin::list(&self.cluster))))
    }
}

impl ForceRelease for EtcdBackend {
    fn force_release<'a>(
        &'a self,
        target: &'a Target,
        only: Option<&'a [Holder]>,
    ) -> BoxFuture<'a, Result<Vec<Holder>>> {
        self.connected(admin::force_release(&self.cluster, target, only))
    }
}

impl Prune for EtcdBackend {
    fn prune(
        &self,
        older_than: Duration,
        is_dry_run: bool,
        _: Option<String>,
    ) -> BoxFuture<'_, Result<Page<Leftover>>> {
        Box::pin(Page::whole(self.connected(records::prune(&self.cluster, older_than, is_dry_run))))
    }
}

impl Diagnose for EtcdBackend {
    fn diagnose(&self) -> BoxFuture<'_, Result<Vec<Finding>>> {
        Box::pin(doctor::diagnose(&self.cluster))
    }
}

impl Describe for EtcdBackend {
    /// Any member leads to the same locks, and the prefix is part of their physical names.
    fn identity(&self, _: &str) -> Result<Identity> {
        let mut identity = Identity::default();
        identity.servers = self.cluster.options.hosts.iter().map(|host| format!("etcd://{host}")).collect();
        Ok(identity)
    }
}

impl Failover for EtcdBackend {
    fn longest_failover(&self) -> Duration {
        FAILOVER
    }

    fn any_member_answers(&self) -> BoxFuture<'_, bool> {
        Box::pin(self.cluster.any_member_answers())
    }
}

/// Each token is a write of the hold's key, and those can't overlap. So only readers without tokens share a hold.
impl SharedReads for EtcdBackend {
    fn confirm<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<()>> {
        let contender = &Hold::of(hold).contender;
        Box::pin(async { contender.confirm().await?.map(drop).ok_or(Error::lost(LossReason::Gone)) })
    }
}
