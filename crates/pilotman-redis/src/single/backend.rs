//! Implements the engine's backend interface for one Redis.

use std::fmt;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use pilotman_core::backend::{
    Attempt, AttemptId, Backend, BoxFuture, Budget, Describe, Detach, Diagnose, DirectBackend, Environment, Extensions,
    Failover, Finding, ForceRelease, FreeTurns, Grant, Holder, Holding, Inspect, Inspection, LeaveFree, Leftover, List,
    ListFilter, Outcome, Page, Prepared, Prune, Purpose, Released, Renewal, SharedReads, Spec, Support, TokenPolicy,
    Tuning, confirm_by_renewal,
};
use pilotman_core::{Capabilities, Error, Fencing, LeaseBounds, LockOptions, LossReason, Result, Target, Waiting};

use super::lock::{AcquireMode, RedisLock, Reply};
use super::{hold, inspect, waiting};
use crate::common::free_turns::LockTurns;
use crate::common::kind::Kind;
use crate::common::records;
use crate::common::timeout::{with_admin_timeout, within};
use crate::failure::not_released;
use crate::node::{Node, Notice, Use};
use crate::options::RedisNode;
use crate::{doctor, dotnet, lease, process, scripts};

/// Locks on one Redis or Valkey.
///
/// # Rare cases
///
/// - In a cluster, a primary that hangs slows all commands but renewals to 320 a second.
pub struct RedisBackend {
    pub(crate) node: Arc<Node>,
}

impl RedisBackend {
    /// The shortest lease: below it there is no time for renewals on a real network.
    pub const SHORTEST_LEASE: Duration = lease::SHORTEST_LEASE;
    /// The longest lease.
    pub const LONGEST_LEASE: Duration = lease::LONGEST_LEASE;
    /// The lease of locks whose options set none.
    pub const DEFAULT_LEASE: Duration = lease::DEFAULT_LEASE;

    /// Creates the backend. It connects on the first acquire or [`Locks::check`](pilotman_core::Locks::check).
    ///
    /// # Errors
    ///
    /// `Misconfigured` or `Unsupported` for options that contradict each other.
    pub fn new(node: RedisNode) -> Result<Self> {
        node.check().map_err(|error| error.with_backend("redis"))?;
        let mut scripts = scripts::all().to_vec();
        scripts.extend(records::scripts());
        if node.dotnet_rw {
            scripts.extend(dotnet::all());
        }
        Ok(Self { node: Node::new(node, scripts) })
    }
}

impl fmt::Debug for RedisBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisBackend").field("node", &self.node.spec).finish_non_exhaustive()
    }
}

fn lock_of(attempt: &Attempt) -> &RedisLock {
    attempt.spec.prepared()
}

impl RedisBackend {
    fn lock_for(&self, target: &Target) -> Result<RedisLock> {
        RedisLock::new(&self.node.spec, target)
    }

    /// Prepares the keys and settings of a lock.
    fn prepared(&self, target: &Target, options: &LockOptions) -> Result<RedisLock> {
        let mut lock = self.lock_for(target)?;
        if lock.kind == Kind::Mutex {
            lock.turns = LockTurns::new(FreeTurns::with_share(self.node.spec.leave_free)?, lock.keys.slot);
        }
        // Free turns (the periods in which `leave-free` keeps a mutex free) are scheduled from the time of the last
        // grant, which the token contains. So they need a token.
        lock.needs_token = TokenPolicy::of(options) != TokenPolicy::Declined || lock.turns.arguments().next().is_some();
        Ok(lock)
    }

    /// Applies the response timeout, if set, to one exchange. The engine has its own limit.
    ///
    /// `work` is a reference, because each wrapper that took it by value would hold several copies of a large future.
    async fn with_response_timeout<T>(&self, work: Pin<&mut (impl Future<Output = Result<T>> + Send)>) -> Result<T> {
        match self.node.spec.response_timeout {
            // Boxed, so that requests without this timeout stay small.
            Some(limit) if self.node.is_connected() => Box::pin(within(&self.node, limit, work)).await,
            _ => work.await,
        }
    }

    /// Runs one exchange of a batch, so that a hung cluster node doesn't cost the replies of the others.
    pub(super) async fn in_batch<T>(&self, work: Pin<&mut (impl Future<Output = Result<T>> + Send)>) -> Result<T> {
        let mut is_answered = false;
        let exchange = async {
            let answer = self.with_response_timeout(work).await;
            is_answered = true;
            answer
        };
        let answer = Budget::current().request(exchange).await;
        if !is_answered {
            self.node.check_after_timeout();
        }
        answer
    }

    async fn attempt(&self, attempt: &Attempt, mode: AcquireMode<'_>) -> Result<Outcome> {
        let lock = lock_of(attempt);
        let trust_check = match self.node.prepare_acquire(lock.keys.slot) {
            Some(preparation) => preparation.await?,
            None => None,
        };
        let sent = self.node.now();
        let resets = self.node.resets();
        let acquire = pin!(async {
            // A mutex without a token needs no script, except in a cluster. There the driver retries requests, and only
            // a script can detect that the first try succeeded.
            if !lock.needs_token
                && lock.kind == Kind::Mutex
                && !self.node.spec.is_clustered()
                && let Some(live) = lock.acquire_without_token(&self.node, attempt).await?
            {
                return Ok((Reply::Granted { token: 0, free: Duration::ZERO }, live));
            }
            lock.acquire(&self.node, attempt, mode).await
        });
        match self.with_response_timeout(acquire).await? {
            (Reply::Granted { token, .. }, live) => {
                if let Some(check) = trust_check {
                    Box::pin(self.node.ensure_still_trusted(check, &live)).await?;
                }
                self.node.confirm(&live).await?;
                Ok(Outcome::Granted(hold::grant(lock, token, sent, resets)))
            }
            (Reply::Contended { left, .. }, _) => Ok(Outcome::Contended { retry_after: left }),
        }
    }

    async fn release_one(&self, hold: &Holding) -> Result<Released> {
        let released = self.with_response_timeout(pin!(hold::release(&self.node, hold))).await;
        let lease = hold.attempt.spec.lease.unwrap_or(Self::DEFAULT_LEASE);
        Ok(if released.map_err(|error| not_released(error, lease))? {
            // The script has already handed the lock to the first waiter, so the engine need not pause for waiters.
            Released::Free { others_wait: false }
        } else {
            Released::Gone(LossReason::Gone)
        })
    }
}

impl Backend for RedisBackend {
    fn kind(&self) -> &'static str {
        "redis"
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.extensions().capabilities();
        capabilities.mutex = true;
        capabilities.rw_lock = true;
        capabilities.semaphore = true;
        capabilities.writer_preference = true;
        // .NET's layouts have no queue.
        capabilities.fifo = !self.node.spec.dotnet_rw && !self.node.spec.dotnet_semaphore;
        capabilities.fencing = Fencing::Always;
        capabilities.fencing_scope = "Tokens keep increasing across restarts, failovers and data loss, as long as the \
                                      servers' clocks differ by less than the time between two grants.";
        capabilities.waiting = Waiting::Queue;
        capabilities.polls_queue = self.node.spec.is_existing();
        capabilities.needs_runtime = self.node.spec.is_existing();
        capabilities.lease =
            Some(LeaseBounds::new(Self::SHORTEST_LEASE, Self::LONGEST_LEASE, Some(Self::DEFAULT_LEASE)));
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
        extensions.detach = Some(self);
        extensions.shared_reads = Some(self);
        extensions.leave_free = Some(self);
        extensions.failover = self.node.failover().map(|_| self as _);
        extensions
    }

    fn tuning(&self) -> Tuning {
        let mut tuning = Tuning::default();
        tuning.bounds_attempts = true;
        tuning.pipelines_attempts = true;
        tuning
    }

    fn start(&self, environment: Environment) {
        let events = environment.events.clone();
        let process = process::name(&environment, self.node.spec.is_existing());
        self.node.set_notice_callback({
            let events = events.clone();
            move |notice| {
                if matches!(notice, Notice::CutOff) {
                    let reason = LossReason::Other("the Sentinels may have replaced the primary".into());
                    for hold in events.holds(usize::MAX) {
                        events.lost(hold.attempt.id, reason.clone());
                    }
                }
            }
        });
        let slot_of = |hold: &Holding| Some(lock_of(&hold.attempt).keys.slot);
        self.node.start(environment, process, slot_of, move |id| events.lost(id, LossReason::Gone));
    }

    fn prepare(&self, target: &Target, options: &LockOptions) -> Result<Prepared> {
        Ok(Arc::new(self.prepared(target, options)?))
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        Ok(self.lock_for(target)?.keys.lock)
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(with_admin_timeout(&self.node, async {
            self.node.command(&redis::cmd("PING")).await?;
            self.node.ensure_safe_from_eviction(Use::Locks).await
        }))
    }

    fn ready(&self, purpose: Purpose) -> Option<BoxFuture<'_, Result<()>>> {
        // In a cluster, a pause depends on the lock's slot, so the attempt itself waits for it.
        let awaits_pause = purpose == Purpose::Hold && !self.node.spec.is_clustered();
        if self.node.is_connected() && !(awaits_pause && self.node.is_paused()) {
            return None;
        }
        Some(Box::pin(async move {
            self.node.live().await?;
            if awaits_pause {
                self.node.end_of_pause(0).await;
            }
            Ok(())
        }))
    }

    fn direct(&self) -> Option<&dyn DirectBackend> {
        (self.node.runs_on_any_thread() && self.node.is_connected() && !self.node.is_paused()).then_some(self)
    }

    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(self.attempt(attempt, AcquireMode::Once))
    }

    fn enqueue<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Grant>> {
        Box::pin(waiting::wait(&self.node, lock_of(attempt), attempt))
    }

    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>> {
        Box::pin(join_all(attempts.iter().map(|attempt| async move {
            let lock = lock_of(attempt);
            let entry = lock.queue_entry(attempt, self.node.process());
            self.in_batch(pin!(lock.release(&self.node, attempt.id, entry.as_ref()))).await.map(drop)
        })))
    }

    fn renew<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Renewal>>> {
        Box::pin(self.renew_or_write_back(holds))
    }

    fn release<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>> {
        Box::pin(join_all(holds.iter().map(|hold| async move { self.in_batch(pin!(self.release_one(hold))).await })))
    }

    fn mint<'a>(&'a self, hold: &'a Holding) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let resets = self.node.resets();
            let next_token = pin!(lock_of(&hold.attempt).next_token(&self.node, hold.attempt.id));
            let Some((token, live)) = self.with_response_timeout(next_token).await? else {
                // Readers that share the hold may be at work.
                Box::pin(self.write_back(hold)).await;
                return Err(Error::lost(LossReason::Gone));
            };
            hold::record_found(hold, resets, Some(token));
            self.node.confirm(&live).await?;
            Ok(token)
        })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async { self.node.close() })
    }
}

impl Inspect for RedisBackend {
    fn inspect<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Inspection>> {
        Box::pin(async move {
            let lock = self.lock_for(target)?;
            with_admin_timeout(&self.node, inspect::inspect(&self.node, lock, target)).await
        })
    }
}

impl List for RedisBackend {
    fn list(&self, _: ListFilter, _: Option<String>) -> BoxFuture<'_, Result<Page<Inspection>>> {
        Box::pin(Page::whole(inspect::list(&self.node)))
    }

    fn support(&self) -> Support {
        Support::from(!self.node.spec.is_clustered())
    }
}

impl ForceRelease for RedisBackend {
    fn force_release<'a>(
        &'a self,
        target: &'a Target,
        only: Option<&'a [Holder]>,
    ) -> BoxFuture<'a, Result<Vec<Holder>>> {
        Box::pin(async move {
            let lock = self.lock_for(target)?;
            with_admin_timeout(&self.node, inspect::force_release(&self.node, lock, target, only)).await
        })
    }
}

impl Prune for RedisBackend {
    fn prune(
        &self,
        older_than: Duration,
        is_dry_run: bool,
        _: Option<String>,
    ) -> BoxFuture<'_, Result<Page<Leftover>>> {
        Box::pin(Page::whole(super::prune::prune(&self.node, older_than, is_dry_run)))
    }

    fn support(&self) -> Support {
        Support::from(!self.node.spec.is_clustered())
    }
}

impl Diagnose for RedisBackend {
    fn diagnose(&self) -> BoxFuture<'_, Result<Vec<Finding>>> {
        Box::pin(doctor::diagnose(&self.node))
    }
}

impl Describe for RedisBackend {
    fn identity(&self, url: &str) -> Result<pilotman_core::backend::Identity> {
        crate::url::identity(url)
    }
}

impl Detach for RedisBackend {
    fn detach<'a>(&'a self, hold: &'a Holding, id: AttemptId, duration: Duration) -> BoxFuture<'a, Result<bool>> {
        let attempt = &hold.attempt;
        Box::pin(async move {
            // A hold that is detached already may still be renewed.
            if id != attempt.id {
                self.node.ensure_safe_from_eviction(Use::DetachedLocks).await?;
            }
            self.in_batch(pin!(lock_of(attempt).detach(&self.node, attempt.id, id, duration))).await
        })
    }

    fn renew_detached<'a>(&'a self, hold: &'a Holding, duration: Duration) -> BoxFuture<'a, Result<bool>> {
        // The server hides an expired key, so this can't revive a hold. Waiters read its time once a second.
        self.detach(hold, hold.attempt.id, duration)
    }

    fn release_detached<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<Released>> {
        Box::pin(async move {
            // Several callers can have this id, and only the first ends the hold.
            let attempt = &hold.attempt;
            let marker = AttemptId(self.node.random().into());
            let release = pin!(lock_of(attempt).release_detached(&self.node, attempt.id, marker));
            let was_held = self.in_batch(release).await?;
            Ok(if was_held { Released::Free { others_wait: false } } else { Released::Gone(LossReason::Gone) })
        })
    }
}

impl LeaveFree for RedisBackend {
    fn is_left_free(&self, spec: &Spec) -> bool {
        spec.prepared::<RedisLock>().turns.is_left_free(self.node.now())
    }
}

impl Failover for RedisBackend {
    fn longest_failover(&self) -> Duration {
        self.node.failover().unwrap_or_default()
    }

    fn any_member_answers(&self) -> BoxFuture<'_, bool> {
        Box::pin(self.node.any_member_answers())
    }
}

impl SharedReads for RedisBackend {
    fn confirm<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<()>> {
        Box::pin(confirm_by_renewal(self, hold))
    }

    fn can_mint_several(&self) -> bool {
        true
    }

    fn mint_several<'a>(&'a self, hold: &'a Holding, count: usize) -> BoxFuture<'a, Result<Vec<u64>>> {
        Box::pin(try_join_all((0..count).map(|_| self.mint(hold))))
    }
}

impl DirectBackend for RedisBackend {
    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Option<Outcome>>> {
        Box::pin(async { self.attempt(attempt, AcquireMode::Once).await.map(Some) })
    }

    fn begin_wait<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Option<Outcome>>> {
        Box::pin(async { self.attempt(attempt, AcquireMode::First).await.map(Some) })
    }

    fn release<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<Released>> {
        Box::pin(self.release_one(hold))
    }
}
