//! Opens the backend's single session on first use, and replaces it when it ends.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures_util::FutureExt;
use pilotman_core::backend::{AttemptId, Budget, Environment, within};
use pilotman_core::unstable::{lock, logs};
use pilotman_core::{Error, ErrorKind, Result};

use crate::connection::tasks;
use crate::holding::keepalive;
use crate::naming::zk_lock::ZkLock;
use crate::nodes::attempt_node::AttemptNode;
use crate::nodes::parents::ParentCleanup;
use crate::options::ZooKeeper;
use crate::session::connect;
use crate::session::node_state::NodeState;
use crate::session::state::Session;

/// How long `close` waits for the servers to end the session. If they don't, it ends after its timeout.
const END_TIMEOUT: Duration = Duration::from_millis(250);

/// Owns the current session, and opens a new one on demand.
pub(crate) struct SessionManager {
    pub(crate) zookeeper: ZooKeeper,
    environment: OnceLock<Environment>,
    current: Mutex<Option<Arc<Session>>>,
    /// Lets one caller at a time open a session.
    opening: Arc<tokio::sync::Mutex<()>>,
    parents: Arc<ParentCleanup>,
    closed: AtomicBool,
    /// The runtime of the session, for calls from other threads.
    runtime: Mutex<Option<tokio::runtime::Handle>>,
}

impl SessionManager {
    pub(crate) fn new(zookeeper: ZooKeeper) -> Self {
        Self {
            zookeeper,
            environment: OnceLock::new(),
            current: Mutex::new(None),
            opening: Arc::default(),
            parents: Arc::default(),
            closed: AtomicBool::new(false),
            runtime: Mutex::new(None),
        }
    }

    pub(crate) fn start(&self, environment: Environment) {
        // A backend belongs to one engine. If a second engine starts it, keep the first environment.
        let _ = self.environment.set(environment);
    }

    pub(crate) fn environment(&self) -> Result<&Environment> {
        self.environment
            .get()
            .ok_or_else(|| Error::new(ErrorKind::Internal, "a backend was used before its engine had started it"))
    }

    /// Returns the session, if one is open.
    pub(crate) fn current_session(&self) -> Option<Arc<Session>> {
        lock(&self.current).as_ref().filter(|session| !session.has_ended()).cloned()
    }

    /// Returns the session, and opens and checks it if necessary.
    pub(crate) async fn session(self: &Arc<Self>) -> Result<Arc<Session>> {
        if let Some(session) = self.current_session().filter(|session| session.is_checked()) {
            return Ok(session);
        }
        self.within_connect_timeout(async {
            let session = self.unchecked_session().await?;
            session.check_servers().await.map(|()| session)
        })
        .await
    }

    /// Returns the session, and opens it if necessary. Opening continues if the caller is cancelled or times out. The
    /// caller must run [`Session::check_servers`], which can share a round trip with its first request.
    pub(crate) async fn unchecked_session(self: &Arc<Self>) -> Result<Arc<Session>> {
        if let Some(session) = self.current_session() {
            return Ok(session);
        }
        // The timeout includes the time spent waiting for other callers that are opening a session. Otherwise the
        // callers' timeouts would add up.
        self.within_connect_timeout(async {
            let opening = self.opening.clone().lock_owned().await;
            if let Some(session) = self.current_session() {
                return Ok(session);
            }
            // Connecting gets its own task and a full timeout. Otherwise no session might ever open after an outage,
            // because each queued caller could have too little time left to connect.
            let manager = self.clone();
            let task = tokio::spawn(async move {
                let _opening = opening;
                let opened = manager.within_connect_timeout(manager.open_session()).await;
                opened.inspect_err(|error| logs::debug!(%error, "can't open a session"))
            });
            task.await.unwrap_or_else(|error| {
                if error.is_panic() {
                    // The driver and the DNS resolver panic if they can't start a thread.
                    Err(tasks::start_error().with_source(error))
                } else {
                    Err(Error::new(ErrorKind::Internal, "the task that opens a session was cancelled"))
                }
            })
        })
        .await
    }

    async fn within_connect_timeout<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let result = within(&self.environment()?.clock, self.zookeeper.connect_timeout, work).await;
        result.unwrap_or_else(|| Err(connect::timeout_error(&self.zookeeper)))
    }

    fn ensure_not_closed(&self) -> Result<()> {
        if self.closed.load(Ordering::Acquire) {
            Err(Error::new(ErrorKind::Closed, "the locks are closed"))
        } else {
            Ok(())
        }
    }

    async fn open_session(self: &Arc<Self>) -> Result<Arc<Session>> {
        self.ensure_not_closed()?;
        let session = connect::open_session(&self.zookeeper, self.environment()?).await?;
        {
            // Check again under the mutex. Then either a concurrent `close` finds the session and ends it, or this
            // check fails and drops the session, which also ends it.
            let mut current = lock(&self.current);
            self.ensure_not_closed()?;
            *current = Some(session.clone());
        }
        *lock(&self.runtime) = Some(tokio::runtime::Handle::current());
        let keepalive = keepalive::run(self.zookeeper.clone(), self.parents.clone(), session.clone());
        let manager = Arc::downgrade(self);
        let opened = session.clone();
        tokio::spawn(async move {
            keepalive.await;
            if let Some(manager) = manager.upgrade() {
                manager.forget(&opened);
            }
        });
        Ok(session)
    }

    pub(crate) fn runtime(&self) -> Option<tokio::runtime::Handle> {
        lock(&self.runtime).clone()
    }

    /// Registers the node of an attempt in the current session.
    pub(crate) async fn register(
        self: &Arc<Self>,
        id: AttemptId,
        zk_lock: &Arc<ZkLock>,
        lease: Option<Duration>,
    ) -> Result<Arc<AttemptNode>> {
        loop {
            let session = self.unchecked_session().await?;
            session.check_lease(lease.unwrap_or(session.requested_timeout()))?;
            if let Some(node) = AttemptNode::register(&session, id, zk_lock)? {
                return Ok(node);
            }
            self.forget(&session);
        }
    }

    /// Returns the nodes of an attempt.
    pub(crate) fn nodes_of(&self, id: AttemptId) -> Vec<AttemptNode> {
        let Some(session) = lock(&self.current).clone() else { return Vec::new() };
        session.nodes_of(id).into_iter().map(|state| AttemptNode { state, session: session.clone() }).collect()
    }

    /// Stops using this session.
    pub(crate) fn forget(&self, session: &Arc<Session>) {
        let mut current = lock(&self.current);
        if current.as_ref().is_some_and(|other| Arc::ptr_eq(other, session)) {
            *current = None;
        }
    }

    /// Schedules the lock's node (the parent of its holders' nodes) for deletion, as it might now be childless.
    pub(crate) fn schedule_parent_cleanup(&self, zk_lock: &ZkLock) {
        let node_options = &zk_lock.node_options;
        if !node_options.assume_path_exists
            && node_options.layout == crate::Layout::DotNet
            && let Ok(environment) = self.environment()
        {
            self.parents.record_use(&zk_lock.path, environment.clock.now(), true);
        }
    }

    /// Returns whether the release of this node should also delete the lock's node. That needs no read if the attempt
    /// has created the lock's node. A lock that was used a moment ago keeps its node, because it may be used again.
    pub(crate) fn may_delete_parent_at_once(&self, node: &NodeState) -> bool {
        node.lock.node_options.layout == crate::Layout::DotNet
            && node.has_own_parent()
            && !self.parents.was_used(&node.lock.path)
    }

    /// Records that a release has deleted the lock's node.
    pub(crate) fn note_deleted_parent(&self, zk_lock: &ZkLock) {
        if let Ok(environment) = self.environment() {
            self.parents.record_use(&zk_lock.path, environment.clock.now(), false);
        }
    }

    /// Deletes childless lock nodes, and ends the session.
    pub(crate) async fn close(&self) {
        self.closed.store(true, Ordering::Release);
        let Some(session) = self.current_session() else { return };
        let clock = session.clock().clone();
        let mut states = session.client.state_watcher();
        let removal = self.parents.remove(&session.client, None).map(Ok);
        if Budget::current().request(removal).await.is_err() {
            logs::debug!("can't delete the empty nodes of locks: the servers don't answer");
        }
        self.forget(&session);
        session.closing.notify_one();
        // The driver ends the session in the background once its client is dropped. Wait for that, because the program
        // may be about to exit.
        drop(session);
        within(&clock, END_TIMEOUT, async {
            while !states.state().is_terminated() {
                states.changed().await;
            }
        })
        .await;
    }
}

impl Drop for SessionManager {
    fn drop(&mut self) {
        if let Some(session) = lock(&self.current).take() {
            session.closing.notify_one();
        }
    }
}

impl fmt::Debug for SessionManager {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SessionManager")
            .field("zookeeper", &self.zookeeper)
            .field("session", &self.current_session())
            .finish_non_exhaustive()
    }
}
