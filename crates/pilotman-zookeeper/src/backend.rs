//! Implements the engine's `Backend` trait for ZooKeeper.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use pilotman_core::backend::{
    Attempt, Backend, BackendError, BoxFuture, Budget, Describe, Diagnose, Effect, Environment, Extensions, Failover,
    Finding, ForceRelease, Holder, Holding, Inspect, Inspection, Leftover, List, ListFilter, Outcome, Page, Prepared,
    Prune, Purpose, Released, Renewal, SharedReads, Tuning,
};
use pilotman_core::{Capabilities, Error, Fencing, LeaseBounds, LockOptions, LossReason, Result, Target, Waiting};

use crate::acquire::{grant, waiting};
use crate::admin::{doctor, inspect, prune};
use crate::connection::members;
use crate::failure;
use crate::holding::session_manager::SessionManager;
use crate::holding::{observe, renewal};
use crate::naming::layout::Kind;
use crate::naming::zk_lock::{NodeOptions, ZkLock};
use crate::naming::{names, path};
use crate::nodes::attempt_node::{AttemptNode, Deletion};
use crate::options::ZooKeeper;

/// A backend that keeps locks on a ZooKeeper ensemble. See the [crate documentation](crate).
///
/// # Rare cases
///
/// - If the members have different kinds of certificate, a session may be unable to move between them. Set `server-
///   name` then.
/// - A force release can hit the next holder if the lock's node is recreated at that moment.
pub struct ZooKeeperBackend {
    pub(crate) sessions: Arc<SessionManager>,
    pub(crate) node_options: Arc<NodeOptions>,
}

impl ZooKeeperBackend {
    /// Creates a backend for this ensemble. It connects at first use.
    ///
    /// # Errors
    ///
    /// Returns `Misconfigured` for invalid options.
    pub fn new(zookeeper: ZooKeeper) -> Result<Self> {
        zookeeper.check().map_err(|error| error.with_backend("zookeeper"))?;
        let acl = zookeeper.acl.iter().map(crate::AccessControl::to_acl).collect();
        let node_options = NodeOptions::new(zookeeper.layout, acl, zookeeper.assume_path_exists);
        Ok(Self { sessions: Arc::new(SessionManager::new(zookeeper)), node_options: Arc::new(node_options) })
    }

    /// Returns whether a session is open.
    pub fn has_session(&self) -> bool {
        self.sessions.current_session().is_some()
    }

    pub(crate) fn lock(&self, target: &Target) -> Result<Arc<ZkLock>> {
        let unsupported = || Error::unsupported(format!("ZooKeeper doesn't support {} locks", target.primitive));
        let kind = Kind::from_primitive(target.primitive).ok_or_else(unsupported)?;
        let ZooKeeper { directory, names: rule, .. } = &self.sessions.zookeeper;
        let name = target.name.as_str();
        let path = if target.name.is_physical() {
            names::physical(name)?
        } else {
            path::child(directory, &names::node_name(name, directory, *rule)?)
        };
        Ok(ZkLock::new(path, kind, target.primitive, self.node_options.clone()))
    }
}

impl fmt::Debug for ZooKeeperBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ZooKeeperBackend").field("sessions", &self.sessions).finish_non_exhaustive()
    }
}

/// Deletes a node. A timeout doesn't cost the answers for the other nodes of the batch.
async fn remove_in_batch(node: &AttemptNode) -> Result<Deletion> {
    Budget::current().request(node.remove()).await
}

impl Backend for ZooKeeperBackend {
    fn kind(&self) -> &'static str {
        "zookeeper"
    }

    fn capabilities(&self) -> Capabilities {
        let timeout = self.sessions.zookeeper.session_timeout;
        let mut capabilities = self.extensions().capabilities();
        capabilities.mutex = true;
        capabilities.rw_lock = true;
        capabilities.semaphore = true;
        capabilities.writer_preference = true;
        capabilities.fifo = true;
        capabilities.fencing = Fencing::Always;
        capabilities.fencing_scope = "Tokens are ZooKeeper transaction ids, so they keep increasing across restarts, \
                                      leader elections and any other failure that the ensemble survives. They can go \
                                      back after a restore from a backup or a move to another ensemble.";
        capabilities.waiting = Waiting::Queue;
        capabilities.lease = Some(LeaseBounds::new(ZooKeeper::SHORTEST_LEASE, timeout, Some(timeout)));
        capabilities.loss = true;
        capabilities.cross_process = true;
        // Add a margin: heartbeats reach the ensemble's leader with a delay, and the leader checks for expired sessions
        // only once per tick.
        capabilities.frees_dead_holder_within = timeout + Duration::from_secs(4);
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
        extensions.failover = Some(self);
        extensions
    }

    fn tuning(&self) -> Tuning {
        let mut tuning = Tuning::default();
        tuning.bounds_attempts = true;
        tuning.slow_close = true;
        tuning.pipelines_attempts = true;
        tuning
    }

    fn start(&self, environment: Environment) {
        self.node_options.start(&environment);
        self.sessions.start(environment);
    }

    fn prepare(&self, target: &Target, _: &LockOptions) -> Result<Prepared> {
        Ok(Arc::new(self.lock(target)?))
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        Ok(self.lock(target)?.path.clone())
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async {
            let session = self.sessions.session().await?;
            // The ping is a write, so it succeeds only if there is a leader with a quorum.
            session
                .ping_leader()
                .await
                .map_err(|error| failure::map_request_error(error, "/").with_effect(Effect::None))
        })
    }

    fn ready(&self, _: Purpose) -> Option<BoxFuture<'_, Result<()>>> {
        if self.has_session() {
            return None;
        }
        Some(Box::pin(async { self.sessions.unchecked_session().await.map(drop) }))
    }

    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(waiting::try_once(&self.sessions, attempt))
    }

    fn enqueue<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<pilotman_core::backend::Grant>> {
        Box::pin(waiting::wait(&self.sessions, attempt))
    }

    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>> {
        Box::pin(join_all(attempts.iter().map(|attempt| async move {
            // Start all deletions together, so that every node is marked for background cleanup even if one fails.
            let nodes = self.sessions.nodes_of(attempt.id);
            for (node, removed) in nodes.iter().zip(join_all(nodes.iter().map(remove_in_batch)).await) {
                removed?;
                self.sessions.schedule_parent_cleanup(&node.state.lock);
            }
            Ok(())
        })))
    }

    fn renew<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Renewal>>> {
        Box::pin(renewal::renew(holds))
    }

    fn release<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>> {
        Box::pin(join_all(holds.iter().map(|hold| async move {
            let node = match AttemptNode::of(hold) {
                Ok(node) => node,
                Err(reason) => return Ok(Released::Gone(reason)),
            };
            let known_loss = node.loss();
            let with_parent = self.sessions.may_delete_parent_at_once(&node.state);
            Ok(match Budget::current().request(node.release(with_parent)).await? {
                Deletion::Done => {
                    self.sessions.schedule_parent_cleanup(&node.state.lock);
                    Released::Free { others_wait: false }
                }
                Deletion::DoneWithParent => {
                    self.sessions.note_deleted_parent(&node.state.lock);
                    Released::Free { others_wait: false }
                }
                Deletion::Missing => Released::Gone(known_loss.or_else(|| node.loss()).unwrap_or(LossReason::Gone)),
            })
        })))
    }

    fn mint<'a>(&'a self, hold: &'a Holding) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let node = AttemptNode::of(hold).map_err(Error::lost)?;
            grant::next_token(&node).await.map_err(|error| match node.loss() {
                Some(reason) => Error::lost(reason),
                None => error,
            })
        })
    }

    fn verify(&self, hold: &Holding) -> Option<LossReason> {
        AttemptNode::of(hold).map_or_else(Some, |node| node.loss())
    }

    fn observe(&self, hold: &Arc<Holding>) {
        if let Ok(node) = AttemptNode::of(hold) {
            observe::observe(&self.sessions, &node);
        }
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.sessions.close())
    }
}

impl Inspect for ZooKeeperBackend {
    fn inspect<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Inspection>> {
        Box::pin(async move {
            let lock = self.lock(target)?;
            let session = self.sessions.session().await?;
            inspect::inspect(&session, &lock, target).await
        })
    }

    fn may_be_held<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let lock = self.lock(target)?;
            let session = self.sessions.session().await?;
            inspect::has_nodes(&session, &lock).await
        })
    }

    fn shows_all_kinds(&self) -> bool {
        true
    }
}

impl List for ZooKeeperBackend {
    fn list(&self, _: ListFilter, _: Option<String>) -> BoxFuture<'_, Result<Page<Inspection>>> {
        Box::pin(Page::whole(async {
            let session = self.sessions.session().await?;
            let ZooKeeper { layout, directory, names, .. } = &self.sessions.zookeeper;
            inspect::list(&session, *layout, directory, *names).await
        }))
    }
}

impl ForceRelease for ZooKeeperBackend {
    fn force_release<'a>(
        &'a self,
        target: &'a Target,
        only: Option<&'a [Holder]>,
    ) -> BoxFuture<'a, Result<Vec<Holder>>> {
        Box::pin(async move {
            let lock = self.lock(target)?;
            let session = self.sessions.session().await?;
            inspect::force_release(&session, &lock, only).await
        })
    }
}

impl Prune for ZooKeeperBackend {
    fn prune(
        &self,
        older_than: Duration,
        is_dry_run: bool,
        _: Option<String>,
    ) -> BoxFuture<'_, Result<Page<Leftover>>> {
        Box::pin(Page::whole(prune::prune(&self.sessions, &self.node_options, older_than, is_dry_run)))
    }
}

impl Diagnose for ZooKeeperBackend {
    fn diagnose(&self) -> BoxFuture<'_, Result<Vec<Finding>>> {
        Box::pin(doctor::diagnose(&self.sessions, &self.node_options))
    }
}

impl Describe for ZooKeeperBackend {
    fn identity(&self, url: &str) -> Result<pilotman_core::backend::Identity> {
        crate::url::identity(url)
    }
}

impl Failover for ZooKeeperBackend {
    fn longest_failover(&self) -> Duration {
        members::FAILOVER
    }

    fn any_member_answers(&self) -> BoxFuture<'_, bool> {
        Box::pin(members::any_answers(&self.sessions.zookeeper))
    }
}

impl SharedReads for ZooKeeperBackend {
    fn confirm<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<()>> {
        // Only a write is sure to see a deletion that another server of the ensemble has made.
        Box::pin(async { self.mint(hold).await.map(drop) })
    }

    fn can_mint_several(&self) -> bool {
        true
    }

    fn mint_several<'a>(&'a self, hold: &'a Holding, count: usize) -> BoxFuture<'a, Result<Vec<u64>>> {
        Box::pin(try_join_all((0..count).map(|_| self.mint(hold))))
    }
}
