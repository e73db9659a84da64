//! Implements the engine's backend interface for a quorum.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use pilotman_core::backend::{
    Attempt, Backend, BoxFuture, Describe, Diagnose, DirectBackend, Environment, Extensions, Finding, ForceRelease,
    FreeTurns, Grant, Holder, Holding, Inspect, Inspection, LeaveFree, Leftover, List, ListFilter, Outcome, Page,
    Prepared, Prune, Purpose, Released, Renewal, SharedReads, Spec, Support, Tuning, Voting, confirm_by_renewal,
};
use pilotman_core::unstable::logs;
use pilotman_core::{
    Capabilities, Error, Fencing, LeaseBounds, LockOptions, LossReason, Primitive, Result, Target, Votes, Waiting,
};

use super::hold::QuorumHold;
use super::lock::{QuorumLock, needed, request_limit};
use super::nodes::Quorum;
use super::options::Redlock;
use super::status::QuorumStatus;
use super::{acquire, inspect, release, renew, tokens};
use crate::common::free_turns::LockTurns;
use crate::common::kind::Kind;
use crate::lease::{DEFAULT_LEASE, SHORTEST_LEASE};

/// Locks on a quorum of independent Redis nodes.
///
/// # Rare cases
///
/// - A client can't renew on a Redis 8 node that was out of memory when the client connected.
pub struct RedlockBackend {
    pub(super) quorum: Arc<Quorum>,
}

/// Reports which nodes of a quorum are up; see [`RedlockBackend::watch`].
#[derive(Clone)]
pub struct QuorumWatch(Arc<Quorum>);

impl QuorumWatch {
    /// Returns the last known state of the nodes, without a request.
    pub fn status(&self) -> QuorumStatus {
        self.0.status()
    }
}

impl fmt::Debug for QuorumWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("QuorumWatch").field(&self.status()).finish()
    }
}

impl RedlockBackend {
    /// Creates the backend. It connects at the first acquire or [`Locks::check`](pilotman_core::Locks::check).
    ///
    /// # Errors
    ///
    /// `Misconfigured` or `Unsupported` if the list is empty, a node is listed twice, or options conflict.
    pub fn new(redlock: Redlock) -> Result<Self> {
        redlock.check().map_err(|error| error.with_backend("redlock"))?;
        let count = redlock.nodes.len();
        if count == 1 {
            logs::warn!(lock.backend = "redlock", "a quorum of one node tolerates no failure");
        } else if count.is_multiple_of(2) {
            logs::info!(lock.backend = "redlock", "{count} nodes tolerate no more failures than {} would", count - 1);
        }
        Ok(Self { quorum: Quorum::new(redlock) })
    }

    /// Returns a handle that reports which nodes are up.
    pub fn watch(&self) -> QuorumWatch {
        QuorumWatch(self.quorum.clone())
    }

    async fn release_one(&self, holding: &Holding) -> Result<Released> {
        release::everywhere(&self.quorum, &holding.attempt, hold_of(holding).map(Arc::as_ref)).await
    }

    fn lock_for(&self, target: &Target) -> Result<QuorumLock> {
        let formats = || self.quorum.members.iter().map(|member| &member.node.spec.key_format);
        if target.name.is_physical() && formats().any(|format| Some(format) != formats().next()) {
            return Err(Error::unsupported(
                "the nodes have different key formats, so a lock has no single physical name",
            )
            .with_advice("use the lock's ordinary name instead of a key"));
        }
        QuorumLock::new(&self.quorum.members, target)
    }

    /// Prepares a lock, including its `leave-free` schedule.
    fn prepare_lock(&self, target: &Target) -> Result<QuorumLock> {
        let mut lock = self.lock_for(target)?;
        if lock.kind == Kind::Mutex {
            // Each lock's schedule is offset by its key's hash slot. The key can differ between nodes, so use the
            // smallest slot: then the order of the nodes doesn't matter.
            let slot = lock.keys.iter().map(|keys| keys.slot).min().unwrap_or(0);
            lock.turns = LockTurns::new(FreeTurns::with_share(self.quorum.options.leave_free)?, slot);
        }
        Ok(lock)
    }

    /// No client scans the keys of a whole Redis Cluster.
    fn scan_support(&self) -> Support {
        Support::from(!self.quorum.options.nodes.iter().any(|node| node.is_clustered()))
    }
}

impl fmt::Debug for RedlockBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedlockBackend").field("options", &self.quorum.options).finish_non_exhaustive()
    }
}

fn hold_of(holding: &Holding) -> Option<&Arc<QuorumHold>> {
    holding.state::<Arc<QuorumHold>>()
}

impl Backend for RedlockBackend {
    fn kind(&self) -> &'static str {
        "redlock"
    }

    fn capabilities(&self) -> Capabilities {
        let longest = self.quorum.options.longest_lease;
        let mut capabilities = self.extensions().capabilities();
        capabilities.mutex = true;
        capabilities.rw_lock = true;
        capabilities.semaphore = self.quorum.options.semaphores;
        capabilities.writer_preference = true;
        // A waiting .NET writer overtakes our queue.
        capabilities.fifo = !self.quorum.options.nodes[0].dotnet_rw;
        capabilities.fencing = Fencing::Always;
        capabilities.fencing_scope = "Tokens keep increasing across restarts and failovers, whichever nodes form the \
                                      quorum. If a majority of the nodes loses its data, tokens still increase unless \
                                      the median of the nodes' clocks goes back by more than the time between two \
                                      grants.";
        capabilities.waiting = Waiting::Queue;
        capabilities.polls_queue = self.quorum.options.has_existing_connections();
        capabilities.needs_runtime = self.quorum.options.has_existing_connections();
        capabilities.lease = Some(LeaseBounds::new(SHORTEST_LEASE, longest, Some(DEFAULT_LEASE.min(longest))));
        capabilities.loss = true;
        capabilities.cross_process = true;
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
        extensions.shared_reads = Some(self);
        extensions.leave_free = Some(self);
        extensions.voting = Some(self);
        extensions
    }

    fn tuning(&self) -> Tuning {
        let mut tuning = Tuning::default();
        tuning.long_lease_advice = Some(
            "shorten the lease, which is renewed while the lock is held, or raise longest-lease in the URL of all \
             programs, which also lengthens the quarantine of a restarted node",
        );
        tuning.bounds_attempts = true;
        tuning.pipelines_attempts = true;
        tuning
    }

    fn start(&self, environment: Environment) {
        self.quorum.start(environment);
    }

    fn prepare(&self, target: &Target, _: &LockOptions) -> Result<Prepared> {
        Ok(Arc::new(self.prepare_lock(target)?))
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        Ok(self.lock_for(target)?.keys[0].lock.clone())
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.quorum.check())
    }

    fn ready(&self, _: Purpose) -> Option<BoxFuture<'_, Result<()>>> {
        if self.quorum.is_ready() {
            return None;
        }
        Some(Box::pin(self.quorum.ready()))
    }

    fn direct(&self) -> Option<&dyn DirectBackend> {
        self.quorum.allows_direct_requests().then_some(self)
    }

    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(acquire::attempt(&self.quorum, attempt))
    }

    fn enqueue<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Grant>> {
        Box::pin(acquire::wait(&self.quorum, attempt))
    }

    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>> {
        Box::pin(join_all(
            attempts
                .iter()
                .map(|attempt| async move { release::everywhere(&self.quorum, attempt, None).await.map(drop) }),
        ))
    }

    fn renew<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Renewal>>> {
        Box::pin(async {
            let holds: Vec<_> = holds.iter().filter_map(|holding| hold_of(holding).cloned()).collect();
            renew::renew(&self.quorum, &holds).await
        })
    }

    fn release<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>> {
        Box::pin(join_all(holds.iter().map(|holding| self.release_one(holding))))
    }

    fn mint<'a>(&'a self, holding: &'a Holding) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async {
            let hold = hold_of(holding).ok_or_else(|| Error::lost(LossReason::Gone))?;
            // Otherwise a renewal could take the new token for a wrong one, and bring back the old.
            hold.set_token(None);
            let token = tokens::next(&self.quorum, &hold.attempt, request_limit(&hold.attempt)).await?;
            hold.set_token(Some(token));
            Ok(token)
        })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.quorum.close())
    }
}

impl Inspect for RedlockBackend {
    fn inspect<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Inspection>> {
        Box::pin(async move { inspect::inspect(&self.quorum, &self.lock_for(target)?, target).await })
    }
}

impl List for RedlockBackend {
    fn list(&self, _: ListFilter, _: Option<String>) -> BoxFuture<'_, Result<Page<Inspection>>> {
        Box::pin(Page::whole(inspect::list(&self.quorum)))
    }

    fn support(&self) -> Support {
        self.scan_support()
    }
}

impl ForceRelease for RedlockBackend {
    fn force_release<'a>(
        &'a self,
        target: &'a Target,
        only: Option<&'a [Holder]>,
    ) -> BoxFuture<'a, Result<Vec<Holder>>> {
        Box::pin(async move { inspect::force_release(&self.quorum, &self.lock_for(target)?, target, only).await })
    }
}

impl Prune for RedlockBackend {
    fn prune(
        &self,
        older_than: Duration,
        is_dry_run: bool,
        _: Option<String>,
    ) -> BoxFuture<'_, Result<Page<Leftover>>> {
        Box::pin(Page::whole(self.quorum.prune(older_than, is_dry_run)))
    }

    fn support(&self) -> Support {
        self.scan_support()
    }
}

impl Diagnose for RedlockBackend {
    fn diagnose(&self) -> BoxFuture<'_, Result<Vec<Finding>>> {
        let nodes: Vec<_> =
            self.quorum.members.iter().map(|member| (member.label.clone(), member.node.clone())).collect();
        let Redlock { longest_lease, quarantine, .. } = self.quorum.options;
        let membership = crate::doctor::Membership { set: &self.quorum.set, longest_lease, quarantine };
        Box::pin(async move { crate::doctor::diagnose_quorum(&nodes, &membership).await })
    }
}

impl Describe for RedlockBackend {
    fn unsupported(&self, primitive: Primitive) -> Option<Error> {
        let Primitive::Permit(permits) = primitive else { return None };
        let nodes = self.quorum.members.len();
        let quorum = needed(nodes, primitive);
        Some(
            Error::unsupported(format!(
                "a semaphore of {permits} permits needs {quorum} of {nodes} nodes, so it tolerates {} failed nodes \
                 where a mutex tolerates {}",
                nodes - quorum,
                nodes - self.quorum.majority()
            ))
            .with_advice("allow it with semaphores=true in the URL, or use a single Redis"),
        )
    }

    fn identity(&self, url: &str) -> Result<pilotman_core::backend::Identity> {
        crate::url::quorum_identity(url)
    }
}

impl LeaveFree for RedlockBackend {
    fn is_left_free(&self, spec: &Spec) -> bool {
        spec.prepared::<QuorumLock>().turns.is_left_free(self.quorum.now())
    }
}

impl Voting for RedlockBackend {
    fn votes(&self, hold: &Holding) -> Option<Votes> {
        // `votes` polls the requests whose replies were late. That needs a runtime, and the caller's thread may have
        // none.
        let _entered = self.quorum.background.enter_runtime();
        Some(hold_of(hold)?.votes(self.quorum.members.iter().map(|member| member.label.clone())))
    }

    fn refusal(&self, spec: &Spec) -> Option<Votes> {
        spec.prepared::<QuorumLock>().refusal()
    }
}

impl SharedReads for RedlockBackend {
    fn confirm<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<()>> {
        Box::pin(confirm_by_renewal(self, hold))
    }

    fn can_mint_several(&self) -> bool {
        true
    }

    fn mint_several<'a>(&'a self, hold: &'a Holding, count: usize) -> BoxFuture<'a, Result<Vec<u64>>> {
        // Each token is the largest among its own quorum of nodes, so two can be equal.
        Box::pin(try_join_all((0..count).map(|_| self.mint(hold))))
    }
}

impl DirectBackend for RedlockBackend {
    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Option<Outcome>>> {
        Box::pin(acquire::once(&self.quorum, attempt, true))
    }

    fn begin_wait<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Option<Outcome>>> {
        Box::pin(acquire::once(&self.quorum, attempt, false))
    }

    fn release<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<Released>> {
        Box::pin(self.release_one(hold))
    }
}
