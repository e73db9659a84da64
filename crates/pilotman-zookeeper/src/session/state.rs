//! Tracks a session's nodes, heartbeats and deadline.

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pilotman_core::backend::{AttemptId, BackendError, Effect, Environment, within};
use pilotman_core::clock::{Clock, Sleep, Time};
use pilotman_core::unstable::{lock, logs};
use pilotman_core::{Error, LossReason, Result};
use tokio::sync::{Notify, OnceCell};
use zookeeper_client::{Client, Error as DriverError, MultiWriteError};

use crate::connection::multi_read;
use crate::connection::tunnel::Tunnel;
use crate::failure;
use crate::naming::layout::{KINDS, Kind};
use crate::options::host::Host;
use crate::session::node_state::NodeState;
use crate::session::session_deadline::SessionDeadline;
use crate::session::watch_budget::WatchBudget;

/// The delay before retrying a request after a lost connection.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// The maximum total size of the paths of a session's nodes. The transaction that ends a session lists them all.
/// Servers log that transaction whatever its size. By default, though, they can't read a log entry larger than 2 MiB,
/// so such an entry keeps them from restarting (ZOOKEEPER-4306).
const MAX_PATH_BYTES: usize = 2_000_000;

/// A ZooKeeper session, shared by all holds and waits of one backend.
pub(crate) struct Session {
    pub(crate) client: Client,
    /// Kept open so that the client can reconnect through it.
    _tunnel: Option<Tunnel>,
    /// Whether the servers support `multiRead`. Set by [`Self::check_servers`].
    has_multi_read: OnceCell<bool>,
    pub(crate) watches: WatchBudget,
    /// The requested session timeout.
    requested_timeout: Duration,
    /// The ensemble member with the lowest `maxSessionTimeout`, if that limit is below the requested timeout.
    limiting_member: Mutex<Option<Host>>,
    environment: Environment,
    deadline: Mutex<SessionDeadline>,
    nodes: Mutex<Nodes>,
    has_ended: AtomicBool,
    /// The connection is lost, or the last heartbeat is overdue.
    is_at_risk: AtomicBool,
    /// When the pending heartbeat was sent, in nanoseconds. Zero if there is none.
    heartbeat_sent: AtomicU64,
    /// Signals a new deadline, or the end of the session.
    deadline_changed: Notify,
    /// Tells the keepalive task to stop.
    pub(crate) closing: Notify,
}

struct Nodes {
    by_id: HashMap<(AttemptId, Kind), Arc<NodeState>>,
    /// The sum of [`Session::path_bytes`] over all nodes.
    path_bytes: usize,
    /// The session accepts no more nodes.
    is_retired: bool,
    empty_since: Time,
}

impl Session {
    /// Wraps a new session. `opened` is the time at which it was requested.
    pub(crate) fn new(
        client: Client,
        tunnel: Option<Tunnel>,
        watches: WatchBudget,
        timeout: Duration,
        environment: Environment,
        opened: Time,
    ) -> Arc<Self> {
        let nodes =
            Nodes { by_id: HashMap::new(), path_bytes: 0, is_retired: false, empty_since: environment.clock.now() };
        Arc::new(Self {
            client,
            _tunnel: tunnel,
            has_multi_read: OnceCell::new(),
            watches,
            requested_timeout: timeout,
            limiting_member: Mutex::default(),
            environment,
            deadline: Mutex::new(SessionDeadline::new(timeout, opened)),
            nodes: Mutex::new(nodes),
            has_ended: AtomicBool::new(false),
            is_at_risk: AtomicBool::new(false),
            heartbeat_sent: AtomicU64::new(0),
            deadline_changed: Notify::new(),
            closing: Notify::new(),
        })
    }

    /// Runs [`multi_read::check_servers`], unless it has already succeeded.
    pub(crate) async fn check_servers(&self) -> Result<()> {
        self.has_multi_read.get_or_try_init(|| multi_read::check_servers(&self.client, self.clock())).await.map(drop)
    }

    pub(crate) fn is_checked(&self) -> bool {
        self.has_multi_read.initialized()
    }

    /// Returns whether the servers are known to support `multiRead`.
    pub(crate) fn has_multi_read(&self) -> bool {
        self.has_multi_read.get() == Some(&true)
    }

    /// Returns the requested session timeout.
    pub(crate) fn requested_timeout(&self) -> Duration {
        self.requested_timeout
    }

    /// Returns the session timeout, capped at the lowest known `maxSessionTimeout` of any member.
    pub(crate) fn timeout(&self) -> Duration {
        lock(&self.deadline).timeout()
    }

    /// Caps the timeout at `max`, the `maxSessionTimeout` of `member`. `tick` is that member's `tickTime`. Returns
    /// whether the timeout changed.
    pub(crate) fn shorten(&self, member: &Host, max: Duration, tick: Option<Duration>) -> bool {
        let is_lower = max < self.timeout();
        if is_lower {
            lock(&self.deadline).shorten(max, tick);
            *lock(&self.limiting_member) = Some(member.clone());
            self.deadline_changed.notify_waiters();
        }
        is_lower
    }

    /// Reports all holds as lost if the session's timeout was shortened and the session may have expired. The engine
    /// could notice the expiry too late, because its deadlines may still be based on the longer timeout.
    pub(crate) fn report_early_expiry(&self) {
        let may_have_ended = {
            let deadline = lock(&self.deadline);
            deadline.timeout() < self.requested_timeout && self.now() >= deadline.earliest_expiry()
        };
        if may_have_ended {
            let _held_back = logs::hold_back();
            let nodes: Vec<_> = lock(&self.nodes).by_id.values().filter(|node| node.is_held()).cloned().collect();
            for node in nodes {
                self.environment.events.lost(node.id, LossReason::Expired);
            }
        }
    }

    /// Fails if a member's limit has made the session timeout shorter than `lease`.
    pub(crate) fn check_lease(&self, lease: Duration) -> Result<()> {
        let timeout = self.timeout();
        let limiting_member = lock(&self.limiting_member).clone();
        match limiting_member {
            Some(member) if timeout < lease => Err(Error::misconfigured(format!(
                "the member {member} keeps a session for {timeout:?} at most, which is less than the lease of {lease:?}"
            ))
            .with_advice("raise maxSessionTimeout on that member, or lower session-timeout")),
            _ => Ok(()),
        }
    }

    pub(crate) fn clock(&self) -> &Arc<dyn Clock> {
        &self.environment.clock
    }

    pub(crate) fn now(&self) -> Time {
        self.environment.clock.now()
    }

    /// Pauses before a request is repeated after a lost connection.
    pub(crate) async fn pause(&self) {
        Sleep::new(self.clock().clone(), RETRY_PAUSE).await;
    }

    /// Pauses before a request for `path` is repeated, or fails if a retry can't help.
    pub(crate) async fn pause_or_fail(&self, error: DriverError, path: &str) -> Result<()> {
        if failure::ends_session(&error) {
            return Err(failure::retry_in_new_session());
        }
        if !failure::is_uncertain(&error) {
            return Err(failure::map_request_error(error, path).with_effect(Effect::Unknown));
        }
        self.pause().await;
        Ok(())
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Acquire) || self.client.state().is_terminated()
    }

    /// Returns whether heartbeats are failing.
    pub(crate) fn is_at_risk(&self) -> bool {
        self.is_at_risk.load(Ordering::Acquire)
    }

    /// Returns the start of a lease that is granted or renewed now. The start is backdated if the lease would otherwise
    /// outlast the session.
    pub(crate) fn valid_from(&self, lease: Duration) -> Time {
        lock(&self.deadline).valid_from(lease, self.now())
    }

    /// Waits until the session is certain to last for at least half of a new lease, and returns the lease's start.
    /// After an outage, heartbeats must first confirm the session.
    pub(crate) async fn confirmed_valid_from(&self, lease: Duration) -> Result<Time> {
        loop {
            let deadline_changed = self.deadline_changed.notified();
            if self.has_ended() {
                return Err(failure::retry_in_new_session());
            }
            self.check_lease(lease)?;
            let from = self.valid_from(lease);
            if from.after(lease).since(self.now()) >= lease / 2 {
                return Ok(from);
            }
            // Limit the wait, because the driver's state can change without a notification.
            within(self.clock(), SessionDeadline::heartbeat_interval(self.timeout()), deadline_changed).await;
        }
    }

    /// Waits until a heartbeat is answered or the session ends, but at most for `limit`.
    pub(crate) async fn wait_for_heartbeat(&self, limit: Duration) {
        within(self.clock(), limit, self.deadline_changed.notified()).await;
    }

    /// Registers a node. Returns `false` if the session is closing. Fails if the session's paths would exceed
    /// [`MAX_PATH_BYTES`].
    pub(crate) fn register(&self, node: &Arc<NodeState>) -> Result<bool> {
        let mut nodes = lock(&self.nodes);
        if nodes.is_retired || self.has_ended() {
            return Ok(false);
        }
        let path_bytes = nodes.path_bytes + self.path_bytes(node);
        if path_bytes > MAX_PATH_BYTES {
            return Err(Error::unsent("the session has too many locks: their paths would exceed 2 MB")
                .with_advice("release some locks, use shorter names, or spread the locks over several clients"));
        }
        if nodes.by_id.insert((node.id, node.lock.kind), node.clone()).is_none() {
            nodes.path_bytes = path_bytes;
        }
        Ok(true)
    }

    /// Returns an upper bound on the size of a node's full path in a transaction.
    fn path_bytes(&self, node: &NodeState) -> usize {
        self.client.path().len() + node.lock.node_path_bytes
    }

    /// Returns the nodes of an attempt. A waiter for Curator's semaphore can have two.
    pub(crate) fn nodes_of(&self, id: AttemptId) -> Vec<Arc<NodeState>> {
        let nodes = lock(&self.nodes);
        KINDS.iter().filter_map(|&kind| nodes.by_id.get(&(id, kind)).cloned()).collect()
    }

    /// Returns this session's hold on the mutex at `path`.
    pub(crate) fn held_mutex(&self, path: &str) -> Option<Arc<NodeState>> {
        let is_hold = |node: &&Arc<NodeState>| {
            node.lock.kind == Kind::Mutex && node.lock.path == path && node.is_held() && node.loss().is_none()
        };
        lock(&self.nodes).by_id.values().find(is_hold).cloned()
    }

    /// Unregisters a node that no longer exists.
    pub(crate) fn unregister(&self, node: &NodeState) {
        let mut nodes = lock(&self.nodes);
        if let Some(removed) = nodes.by_id.remove(&(node.id, node.lock.kind)) {
            nodes.path_bytes -= self.path_bytes(&removed);
        }
        if nodes.by_id.is_empty() {
            nodes.empty_since = self.now();
        }
    }

    /// Stops accepting nodes if the session has had none for `idle_timeout`. Returns `true` in that case.
    pub(crate) fn retire_if_idle(&self, idle_timeout: Duration) -> bool {
        let mut nodes = lock(&self.nodes);
        let is_idle = nodes.by_id.is_empty() && self.now().since(nodes.empty_since) >= idle_timeout;
        nodes.is_retired |= is_idle;
        is_idle
    }

    fn all_nodes(&self) -> Vec<Arc<NodeState>> {
        lock(&self.nodes).by_id.values().cloned().collect()
    }

    /// Starts the periodic cleanup (the *sweep*). Returns the nodes that the caller must delete, because they have
    /// expired or were abandoned.
    pub(crate) fn begin_sweeps(&self) -> Vec<Arc<NodeState>> {
        let now = self.now();
        self.all_nodes().into_iter().filter(|node| node.begin_sweep(now)).collect()
    }

    /// Reports all holds as at risk.
    pub(crate) fn set_at_risk(&self) {
        if !self.is_at_risk.swap(true, Ordering::AcqRel) {
            for node in self.all_nodes().iter().filter(|node| node.is_held()) {
                self.environment.events.at_risk(node.id);
            }
        }
    }

    /// Ends the session, and reports its holds as lost. Waits continue in a new session.
    pub(crate) fn end(&self) {
        let _held_back = logs::hold_back();
        self.has_ended.store(true, Ordering::Release);
        self.deadline_changed.notify_waiters();
        let nodes = std::mem::take(&mut lock(&self.nodes).by_id);
        for node in nodes.values() {
            if node.is_held() {
                self.environment.events.lost(node.id, LossReason::SessionEnded);
            }
        }
    }

    /// Reports that a waiter creates a node, which can block this client's other attempts before its reply arrives.
    pub(crate) fn report_asking(&self, id: AttemptId) {
        self.environment.events.asking(id);
    }

    /// Reports that this attempt found its lock held by others.
    pub(crate) fn report_contended(&self, id: AttemptId) {
        self.environment.events.contended(id);
    }

    /// Reports that the node of a hold was deleted.
    pub(crate) fn report_gone(&self, node: &NodeState) {
        if node.is_held() && !self.has_ended() {
            node.set_gone();
            self.environment.events.lost(node.id, LossReason::Gone);
        }
    }

    /// Sends a heartbeat. Sends none if the previous one is still unanswered; if that one is also overdue, reports the
    /// holds as at risk.
    pub(crate) fn send_heartbeat(self: &Arc<Self>) {
        let sent = self.now();
        let begun =
            self.heartbeat_sent.compare_exchange(0, sent.as_nanos().max(1), Ordering::AcqRel, Ordering::Acquire);
        if let Err(previous_sent) = begun {
            if sent.since(Time::from_nanos(previous_sent)) >= SessionDeadline::heartbeat_interval(self.timeout()) {
                self.set_at_risk();
            }
            return;
        }
        let session = self.clone();
        tokio::spawn(async move {
            let answer = session.ping_leader().await;
            session.heartbeat_sent.store(0, Ordering::Release);
            match answer {
                Ok(()) => session.record_reply(sent),
                Err(error) => {
                    logs::debug!(%error, "a heartbeat was not answered");
                    session.set_at_risk();
                }
            }
        });
    }

    /// Sends a write that changes nothing. Only a leader with a quorum answers it.
    pub(crate) async fn ping_leader(&self) -> std::result::Result<(), DriverError> {
        let mut writer = self.client.new_multi_writer();
        writer.add_check_version("/", -1)?;
        match writer.commit().await {
            Ok(_) => Ok(()),
            Err(MultiWriteError::OperationFailed { source: source @ DriverError::SessionExpired, .. }) => Err(source),
            // The leader checks the session first, so any other error shows that the session is alive.
            Err(MultiWriteError::OperationFailed { .. }) => Ok(()),
            // This error proves nothing, because a member can reject the request without consulting the leader.
            Err(MultiWriteError::RequestFailed { source }) => Err(source),
        }
    }

    fn record_reply(&self, sent: Time) {
        let now = self.now();
        lock(&self.deadline).record_reply(sent, now);
        self.deadline_changed.notify_waiters();
        if !self.is_at_risk.swap(false, Ordering::AcqRel) {
            return;
        }
        for node in self.all_nodes() {
            if let Some(lease) = node.held_lease() {
                let from = self.valid_from(lease);
                node.extend(from);
                self.environment.events.extended(node.id, from);
            }
        }
    }
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session")
            .field("timeout", &self.timeout())
            .field("ended", &self.has_ended())
            .field("at_risk", &self.is_at_risk())
            .finish_non_exhaustive()
    }
}
