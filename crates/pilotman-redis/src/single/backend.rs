//! Implements the engine's backend interface for one Redis.

use std::collections::BTreeMap;
use std::fmt;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use pilotman_core::backend::{
    Attempt, AttemptId, Backend, BoxFuture, Budget, DirectBackend, Environment, Finding, FreeTurns, Grant, Holder,
    Holding, Inspection, Leftover, Outcome, Prepared, RecordStore, Released, Renewal, SharedReads, Spec,
};
use pilotman_core::{Capabilities, Error, Fencing, LeaseBounds, LockOptions, LossReason, Result, Target, Waiting};
use redis::Value;

use super::lock::{AcquireMode, RedisLock, Reply};
use super::{inspect, waiting};
use crate::common::free_turns::LockTurns;
use crate::common::kind::Kind;
use crate::common::records;
use crate::common::renewal::confirm_by_renewal;
use crate::common::timeout::{with_admin_timeout, within};
use crate::failure::{not_released, unexpected_reply};
use crate::node::Node;
use crate::options::RedisNode;
use crate::push::HoldId;
use crate::scripts::{self, Script};
use crate::values::millis;
use crate::{doctor, dotnet, lease, process};

/// The maximum number of holds that one script call renews. A larger batch would block the server for too long.
const BATCH_SIZE: usize = 128;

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

/// A hold and its index in the renewal request.
type IndexedHold = (usize, Arc<Holding>);

/// The script that renews holds of a lock.
fn renewal_script(lock: &RedisLock) -> &'static Script {
    lock.script(&scripts::MUTEX_RENEW, &scripts::SHARED_RENEW, &dotnet::RENEW)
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
        lock.needs_token = !options.declines_token() || lock.turns.arguments().next().is_some();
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
    async fn in_batch<T>(&self, work: Pin<&mut (impl Future<Output = Result<T>> + Send)>) -> Result<T> {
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
        let sent = self.node.now();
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
                self.node.confirm(&live).await?;
                Ok(Outcome::Granted(Grant { token: lock.token(token), valid_from: Some(sent), ..Grant::default() }))
            }
            (Reply::Contended { left, .. }, _) => Ok(Outcome::Contended { retry_after: left }),
        }
    }

    async fn release_one(&self, hold: &Holding) -> Result<Released> {
        let lock = lock_of(&hold.attempt);
        let released = self.with_response_timeout(pin!(lock.release(&self.node, hold.attempt.id, None))).await;
        let lease = hold.attempt.spec.lease.unwrap_or(Self::DEFAULT_LEASE);
        Ok(if released.map_err(|error| not_released(error, lease))? {
            // The script has already handed the lock to the first waiter, so the engine need not pause for waiters.
            Released::Free { others_wait: false }
        } else {
            Released::Gone(LossReason::Gone)
        })
    }

    /// Renews holds that share a script and, in a cluster, a slot.
    async fn renew_batch(&self, holds: &[IndexedHold]) -> Result<Vec<Renewal>> {
        let Some((_, first)) = holds.first() else { return Ok(Vec::new()) };
        let lease = millis(first.attempt.spec.lease.unwrap_or(Self::DEFAULT_LEASE)).to_string();
        let members: Vec<_> = holds.iter().map(|(_, hold)| lock_of(&hold.attempt).member(hold.attempt.id)).collect();
        let arguments: Vec<&str> = std::iter::once(lease.as_str()).chain(members.iter().map(HoldId::as_str)).collect();
        let mut keys = Vec::with_capacity(2 * holds.len());
        for (_, hold) in holds {
            let lock = lock_of(&hold.attempt);
            keys.push(lock.keys.lock.as_str());
            if lock.is_dotnet_rw {
                keys.push(lock.keys.queue.as_str());
            }
            if lock.kind != Kind::Mutex {
                keys.push(lock.keys.details.as_str());
            }
        }
        let script = renewal_script(lock_of(&first.attempt));
        let sent = self.node.now();
        let answer = self.node.run(script, lock_of(&first.attempt).keys.slot, &keys, &arguments).await?;
        let Value::Array(parts) = &answer.value else { return Err(unexpected_reply("a renewal", &answer.value)) };
        if parts.len() != holds.len() + 2 {
            return Err(unexpected_reply("a renewal", &answer.value));
        }
        self.node.read_current_clock(&parts[..2], sent);
        self.node.confirm(&answer.live).await?;
        let found = parts[2..].iter().map(|found| match found {
            Value::Int(1) => Renewal::Renewed { valid_from: Some(sent) },
            _ => Renewal::Gone(LossReason::Gone),
        });
        Ok(found.collect())
    }
}

impl Backend for RedisBackend {
    fn kind(&self) -> &'static str {
        "redis"
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = Capabilities::default();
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
        capabilities.bounds_attempts = true;
        capabilities.cross_process = true;
        capabilities.frees_dead_holder_within = Duration::from_millis(250);
        capabilities.failover = self.node.failover();
        capabilities.inspect = true;
        capabilities.list = !self.node.spec.is_clustered();
        capabilities.force_release = true;
        capabilities.records = true;
        capabilities.detach = true;
        capabilities.prune = capabilities.list;
        capabilities.physical_names = true;
        capabilities.pipelines_attempts = true;
        capabilities
    }

    fn start(&self, environment: Environment) {
        let events = environment.events.clone();
        let process = process::name(&environment, self.node.spec.is_existing());
        self.node.start(environment, process, move |id| events.lost(id, LossReason::Gone));
    }

    fn prepare(&self, target: &Target, options: &LockOptions) -> Result<Prepared> {
        Ok(Arc::new(self.prepared(target, options)?))
    }

    fn identity(&self, url: &str) -> Result<pilotman_core::backend::Identity> {
        crate::url::identity(url)
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        Ok(self.lock_for(target)?.keys.lock)
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async { with_admin_timeout(&self.node, self.node.command(&redis::cmd("PING"))).await.map(drop) })
    }

    fn ready(&self) -> Option<BoxFuture<'_, Result<()>>> {
        if self.node.is_connected() {
            return None;
        }
        Some(Box::pin(async { self.node.live().await.map(drop) }))
    }

    fn any_member_answers(&self) -> BoxFuture<'_, bool> {
        Box::pin(self.node.any_member_answers())
    }

    fn direct(&self) -> Option<&dyn DirectBackend> {
        (self.node.runs_on_any_thread() && self.node.is_connected()).then_some(self)
    }

    fn shared_reads(&self) -> Option<&dyn SharedReads> {
        Some(self)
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
        Box::pin(async move {
            let clustered = self.node.spec.is_clustered();
            let mut groups: BTreeMap<(&str, u16), Vec<IndexedHold>> = BTreeMap::new();
            for (index, hold) in holds.iter().enumerate() {
                let lock = lock_of(&hold.attempt);
                let slot = if clustered { lock.keys.slot } else { 0 };
                groups.entry((renewal_script(lock).name, slot)).or_default().push((index, hold.clone()));
            }
            let batches: Vec<_> = groups.values().flat_map(|group| group.chunks(BATCH_SIZE)).collect();
            // Run the batches concurrently, so that they are pipelined on the connection.
            let renewals =
                batches.iter().map(|&batch| async move { self.in_batch(pin!(self.renew_batch(batch))).await });
            let answers = join_all(renewals).await;
            let mut results: Vec<Result<Renewal>> = Vec::new();
            results.resize_with(holds.len(), || Err(unexpected_reply("a renewal", &Value::Nil)));
            for (batch, answer) in batches.iter().zip(answers) {
                for (nth, (index, _)) in batch.iter().enumerate() {
                    results[*index] = answer.as_ref().map(|found| found[nth].clone()).map_err(Error::clone);
                }
            }
            results
        })
    }

    fn release<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>> {
        Box::pin(join_all(holds.iter().map(|hold| async move { self.in_batch(pin!(self.release_one(hold))).await })))
    }

    fn mint<'a>(&'a self, hold: &'a Holding) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let next_token = pin!(lock_of(&hold.attempt).next_token(&self.node, hold.attempt.id));
            let minted = self.with_response_timeout(next_token).await?;
            let (token, live) = minted.ok_or_else(|| Error::lost(LossReason::Gone))?;
            self.node.confirm(&live).await?;
            Ok(token)
        })
    }

    fn detach<'a>(&'a self, hold: &'a Holding, id: AttemptId, duration: Duration) -> BoxFuture<'a, Result<bool>> {
        let attempt = &hold.attempt;
        Box::pin(
            async move { self.in_batch(pin!(lock_of(attempt).detach(&self.node, attempt.id, id, duration))).await },
        )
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
            let release = pin!(lock_of(attempt).release_with_marker(&self.node, attempt.id, None, marker));
            let was_held = self.in_batch(release).await?;
            Ok(if was_held { Released::Free { others_wait: false } } else { Released::Gone(LossReason::Gone) })
        })
    }

    fn is_left_free(&self, spec: &Spec) -> bool {
        spec.prepared::<RedisLock>().turns.is_left_free(self.node.now())
    }

    fn records(&self) -> Option<&dyn RecordStore> {
        Some(self)
    }

    fn inspect<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Inspection>> {
        Box::pin(async move {
            let lock = self.lock_for(target)?;
            with_admin_timeout(&self.node, inspect::inspect(&self.node, lock, target)).await
        })
    }

    fn list(&self) -> BoxFuture<'_, Result<Vec<Inspection>>> {
        Box::pin(inspect::list(&self.node))
    }

    fn prune(&self, older_than: Duration, is_dry_run: bool) -> BoxFuture<'_, Result<Vec<Leftover>>> {
        Box::pin(super::prune::prune(&self.node, older_than, is_dry_run))
    }

    fn force_release<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Vec<Holder>>> {
        Box::pin(async move {
            let lock = self.lock_for(target)?;
            with_admin_timeout(&self.node, inspect::force_release(&self.node, lock, None)).await
        })
    }

    fn force_release_of<'a>(&'a self, target: &'a Target, holders: &'a [Holder]) -> BoxFuture<'a, Result<Vec<Holder>>> {
        Box::pin(async move {
            let lock = self.lock_for(target)?;
            with_admin_timeout(&self.node, inspect::force_release(&self.node, lock, Some(holders))).await
        })
    }

    fn diagnose(&self) -> BoxFuture<'_, Result<Vec<Finding>>> {
        Box::pin(doctor::diagnose(&self.node))
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async { self.node.close() })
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
