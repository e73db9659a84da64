//! The connection to one Redis deployment: a server, a primary with replicas, or a cluster. It runs scripts, receives
//! notifications, finds the primary and follows failovers.

use std::collections::HashSet;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use pilotman_connect::Resolver;
use pilotman_core::backend::{Attempt, AttemptId, BackendError, Effect, Environment, OPERATION_LIMIT};
use pilotman_core::clock::Time;
use pilotman_core::unstable::{lock, logs};
use pilotman_core::{Error, Result};
use redis::aio::MultiplexedConnection;
use redis::{Cmd, Pipeline, RedisError, RedisResult, Value};
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};

use crate::failure;
use crate::forwarder::Forwarder;
use crate::incident::IncidentKind;
use crate::options::RedisNode;
use crate::push::Pushes;
use crate::scripts::Script;

mod batch;
mod batcher;
mod call;
mod check;
mod cluster;
mod confirm;
mod connect;
mod connector;
mod continuity;
mod dispatch;
mod eviction;
mod existing;
mod failover;
mod health;
mod identity;
mod pause;
mod router;
mod sentinel;
mod silence;
mod socket;
mod survey;
mod sweep;
mod trust;
mod unanswered;
mod watcher;

pub(crate) use call::{Answer, ScriptCall};
use cluster::{Cluster, Replacement};
use confirm::Confirmer;
use continuity::Continuity;
use dispatch::Dispatcher;
use eviction::Eviction;
pub(crate) use eviction::{Policy, Use};
use health::Health;
use silence::Silence;
pub(crate) use survey::{Login, Primary, ServerConnection};
use trust::Trust;
use unanswered::{AcquireGuard, UnansweredAcquires};
use watcher::{SlotOf, Watcher};

/// The interval between checks of a server that gets requests, or on which this process has holds.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The connection to one Redis deployment. The connection is reopened on demand.
pub(crate) struct Node {
    pub(crate) spec: RedisNode,
    /// The name of this process in lock values and in its notification channel.
    process: OnceLock<String>,
    pub(crate) pushes: Pushes,
    environment: OnceLock<Environment>,
    resolver: OnceLock<Resolver>,
    live: Mutex<Option<Arc<Live>>>,
    connecting: Mutex<Option<ConnectResult>>,
    /// Numbers the connections, so that an event of an old connection doesn't affect the current one.
    generation: AtomicU64,
    has_connected: AtomicBool,
    health: Health,
    continuity: Continuity,
    watcher: Watcher,
    trust: Trust,
    eviction: Eviction,
    /// When the next sweep is due, in nanoseconds.
    next_sweep: AtomicU64,
    unanswered: UnansweredAcquires,
    /// The server-side identity of the latest connection.
    last_session: Mutex<Option<Session>>,
    /// New cluster connections, which the next connection attempt uses in place of the old ones.
    replacement: Mutex<Option<Replacement>>,
    /// Becomes `true` when the node is closed.
    closed: watch::Sender<bool>,
    /// Whether the task that watches the Sentinels has been started.
    sentinel_watched: AtomicBool,
    /// Notified at each health check, to wake the task that watches the Sentinels.
    health_checked: Arc<Notify>,
    /// Notified when a Sentinel reports a failover, so that a connection attempt doesn't wait for the old primary.
    primary_switched: Notify,
    /// The runtime that drives the connections. Callers may run on a different runtime, or on none.
    runtime: OnceLock<Handle>,
    /// The scripts to preload on each new connection.
    scripts: Vec<&'static Script>,
    on_notice: OnceLock<OnNotice>,
}

/// A callback for node events.
type OnNotice = Box<dyn Fn(Notice) + Send + Sync>;

/// A node event.
#[derive(Debug, Clone)]
pub(crate) enum Notice {
    Connected,
    /// An incident, including a disconnect.
    Incident(IncidentKind),
    /// The primary may have been replaced, and no other can be found.
    CutOff,
}

/// The result of a connection attempt, shared by all callers that wait for it.
type ConnectResult = watch::Receiver<Option<Result<Arc<Live>>>>;

/// An established connection that is not known to have failed.
pub(crate) struct Live {
    conn: Conn,
    /// The server's name in messages.
    pub(crate) server: String,
    /// An id that changes with each server start. Empty if the Redis user lacks permission to read it.
    pub(crate) run_id: String,
    pub(crate) generation: u64,
    /// The cluster slots whose channels this connection has subscribed to.
    channels: Mutex<HashSet<u16>>,
    /// Whether a single server has refused the subscription so far.
    needs_subscription: AtomicBool,
    /// Whether the server is known to accept our scripts. It has loaded them, and is not a cluster node, which refuses
    /// keys in different slots.
    pub(crate) accepts_scripts: bool,
    confirmer: Option<Confirmer>,
    /// The time of the last health check, in nanoseconds.
    last_check: AtomicU64,
    silence: Silence,
}

/// The server-side identity of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Session {
    run_id: String,
    id: i64,
    /// The client's TCP address, as the server sees it.
    address: Option<String>,
}

enum Conn {
    SingleServer(Dispatcher),
    Cluster(Cluster),
    Existing {
        forwarder: Forwarder,
        /// The last argument of each script, if the scripts check which server they run on.
        expected_server: Option<String>,
        /// Whether the server has loaded the scripts. If it then lacks one, it may be another server.
        has_scripts: bool,
    },
}

/// A connection to a single server.
trait Exchange: Sync {
    /// Returns whether the backend itself opens the connection, so that it sees it end and may change its state.
    fn is_ours(&self) -> bool;

    fn request(&self, cmd: &Cmd) -> impl Future<Output = RedisResult<Value>> + Send;
}

impl Exchange for MultiplexedConnection {
    fn is_ours(&self) -> bool {
        true
    }

    async fn request(&self, cmd: &Cmd) -> RedisResult<Value> {
        self.clone().send_packed_command(cmd).await
    }
}

/// Sends one command. The driver returns server errors as values, so this function turns them into `Err`.
async fn exchange(connection: &impl Exchange, cmd: &Cmd) -> RedisResult<Value> {
    connection.request(cmd).await?.extract_error()
}

fn closed_error() -> Error {
    Error::new(pilotman_core::ErrorKind::Closed, "the connections of these locks are closed")
}

impl Live {
    async fn send(&self, slot: u16, cmd: &Cmd) -> RedisResult<Value> {
        match &self.conn {
            Conn::SingleServer(dispatcher) => {
                let answer = dispatcher.send(cmd).await;
                self.silence.record_reply();
                answer
            }
            // Boxed to keep the future small in the single-server case.
            Conn::Cluster(cluster) => Box::pin(cluster.send(slot, cmd)).await,
            Conn::Existing { forwarder, .. } => {
                let answer = exchange(forwarder, cmd).await;
                // The connection's own response timeout is no reply.
                if !answer.as_ref().is_err_and(RedisError::is_timeout) {
                    self.silence.record_reply();
                }
                answer
            }
        }
    }

    /// Returns whether so many requests are pending that the next one would join a batch.
    pub(crate) fn would_batch(&self) -> bool {
        matches!(&self.conn, Conn::SingleServer(dispatcher) if dispatcher.is_batching())
    }

    /// Returns the [shard](continuity) of a slot.
    fn shard(&self, slot: u16) -> u16 {
        if let Conn::Cluster(cluster) = &self.conn { cluster.shard(slot) } else { 0 }
    }

    fn is_check_due(&self, now: Time) -> bool {
        now >= Time::from_nanos(self.last_check.load(Ordering::Relaxed)).after(CHECK_INTERVAL)
    }

    /// Returns whether the caller should check the server in full.
    fn claim_full_check(&self, now: Time) -> bool {
        let postpone = |last| (now >= Time::from_nanos(last).after(CHECK_INTERVAL)).then_some(now.as_nanos());
        self.last_check.try_update(Ordering::Relaxed, Ordering::Relaxed, postpone).is_ok()
    }

    fn expected_server(&self) -> Option<&str> {
        if let Conn::Existing { expected_server, .. } = &self.conn { expected_server.as_deref() } else { None }
    }
}

impl Node {
    pub(crate) fn new(spec: RedisNode, scripts: Vec<&'static Script>) -> Arc<Self> {
        Arc::new(Self {
            spec,
            process: OnceLock::new(),
            pushes: Pushes::default(),
            environment: OnceLock::new(),
            resolver: OnceLock::new(),
            live: Mutex::default(),
            connecting: Mutex::default(),
            generation: AtomicU64::new(0),
            has_connected: AtomicBool::new(false),
            health: Health::default(),
            continuity: Continuity::default(),
            watcher: Watcher::default(),
            trust: Trust::default(),
            eviction: Eviction::default(),
            next_sweep: AtomicU64::new(0),
            unanswered: UnansweredAcquires::default(),
            last_session: Mutex::default(),
            replacement: Mutex::default(),
            closed: watch::Sender::new(false),
            sentinel_watched: AtomicBool::new(false),
            health_checked: Arc::default(),
            primary_switched: Notify::new(),
            runtime: OnceLock::new(),
            scripts,
            on_notice: OnceLock::new(),
        })
    }

    /// Starts the node. `on_lost` is called for each force-released hold.
    pub(crate) fn start(
        &self,
        environment: Environment,
        process: String,
        slot_of: SlotOf,
        on_lost: impl Fn(AttemptId) + Send + Sync + 'static,
    ) {
        self.pushes.set_loss_callback(on_lost);
        // A backend belongs to one engine, so later calls are ignored.
        let _ = self.process.set(process);
        let _ = self.watcher.slot_of.set(slot_of);
        let _ = self.environment.set(environment);
    }

    /// Returns the name of this process, which is empty until [`Self::start`] is called.
    pub(crate) fn process(&self) -> &str {
        self.process.get().map_or("", String::as_str)
    }

    /// Sets the callback for node events.
    pub(crate) fn set_notice_callback(&self, on_notice: impl Fn(Notice) + Send + Sync + 'static) {
        // Only the first callback is kept.
        let _ = self.on_notice.set(Box::new(on_notice));
    }

    fn notice(&self, notice: Notice) {
        if let Some(on_notice) = self.on_notice.get() {
            on_notice(notice);
        }
    }

    pub(crate) fn environment(&self) -> Result<&Environment> {
        self.environment.get().ok_or_else(|| {
            Error::new(pilotman_core::ErrorKind::Internal, "a backend was used before its engine had started it")
        })
    }

    /// Returns the resolver for all connections. Callers share connection attempts, so they must share its time too.
    pub(crate) fn resolver(&self) -> Result<&Resolver> {
        let clock = &self.environment()?.clock;
        Ok(self.resolver.get_or_init(|| Resolver::new(clock.clone(), self.spec.connect_timeout)))
    }

    /// Asks the engine to renew all holds now, because the server may have changed.
    fn renew_all(&self) {
        if let Some(environment) = self.environment.get() {
            environment.events.reconnected();
        }
    }

    /// Returns the time limit for a request that belongs to no particular lock.
    pub(crate) fn operation_timeout(&self) -> Duration {
        self.environment.get().map_or(OPERATION_LIMIT, |environment| environment.operation_timeout)
    }

    pub(crate) fn now(&self) -> Time {
        self.environment.get().map_or(Time::ZERO, |environment| environment.clock.now())
    }

    pub(crate) fn random(&self) -> u64 {
        self.environment.get().map_or(0, |environment| environment.random.next())
    }

    fn current(&self) -> Option<Arc<Live>> {
        lock(&self.live).clone()
    }

    /// Whether scripts can be run from any thread, without any runtime, once there is a connection.
    pub(crate) fn runs_on_any_thread(&self) -> bool {
        // The cluster driver and write confirmations both need the runtime's timers.
        !self.spec.is_clustered() && self.spec.confirm.is_none()
    }

    pub(crate) fn is_connected(&self) -> bool {
        lock(&self.live).is_some()
    }

    /// Returns the generation of the current connection, if any.
    pub(crate) fn generation(&self) -> Option<u64> {
        lock(&self.live).as_ref().map(|live| live.generation)
    }

    /// Returns the connection, opening it if needed. Concurrent callers share one connection attempt, which continues
    /// even if they are cancelled.
    pub(crate) async fn live(self: &Arc<Self>) -> Result<Arc<Live>> {
        if let Some(live) = self.current() {
            return Ok(live);
        }
        // Boxed, because every request's future would contain it.
        Box::pin(self.next_connection()).await
    }

    async fn next_connection(self: &Arc<Self>) -> Result<Arc<Live>> {
        let mut outcome = self.start_connecting()?;
        loop {
            if let Some(result) = outcome.borrow_and_update().clone() {
                return result;
            }
            if outcome.changed().await.is_err() {
                return Err(Error::new(pilotman_core::ErrorKind::Closed, "the runtime that connects has ended"));
            }
        }
    }

    /// Starts a connection attempt if one is needed, or joins the one in progress.
    fn start_connecting(self: &Arc<Self>) -> Result<ConnectResult> {
        if *self.closed.borrow() {
            return Err(closed_error());
        }
        let mut connecting = lock(&self.connecting);
        if let Some(live) = self.current() {
            return Ok(watch::channel(Some(Ok(live))).1);
        }
        if let Some(outcome) = &*connecting
            && outcome.borrow().is_none()
            && outcome.has_changed().is_ok()
        {
            return Ok(outcome.clone());
        }
        let (sender, outcome) = watch::channel(None);
        let node = self.clone();
        let own_outcome = outcome.clone();
        self.spawn(async move {
            let mut closed = node.closed.subscribe();
            let result = tokio::select! {
                result = node.connect() => result,
                _ = closed.wait_for(|is_closed| *is_closed) => Err(closed_error()),
            };
            if result.is_err() {
                node.record_break();
            }
            if let Ok(live) = &result {
                *lock(&node.live) = Some(live.clone());
                node.has_connected.store(true, Ordering::Relaxed);
                node.notice(Notice::Connected);
                node.renew_all();
                // If the node was closed meanwhile, nothing would ever close this connection.
                if *node.closed.borrow() {
                    lock(&node.live).take();
                }
            }
            sender.send_replace(Some(result));
            // Drop the stored receiver, which would keep a discarded connection alive. Callers that still
            // wait have their own receivers.
            let mut connecting = lock(&node.connecting);
            if connecting.as_ref().is_some_and(|outcome| outcome.same_channel(&own_outcome)) {
                connecting.take();
            }
        });
        *connecting = Some(outcome.clone());
        Ok(outcome)
    }

    /// Spawns a task on the runtime that drives the connections. The first call must come from that runtime.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime.get_or_init(Handle::current).spawn(task);
    }

    /// Discards a connection. Returns whether it was the current one.
    fn invalidate(&self, generation: u64) -> bool {
        let mut live = lock(&self.live);
        let is_current = live.as_ref().is_some_and(|live| live.generation == generation);
        if is_current {
            // Record the break first. Otherwise a new connection could come before it.
            self.record_break();
            live.take();
            drop(live);
            self.watcher.wake.notify_one();
            self.pushes.wake_all();
        }
        is_current
    }

    /// Records that a connection has ended, or couldn't be opened.
    fn record_break(&self) {
        self.continuity.record_break((!self.spec.is_clustered()).then_some(0), self.now());
    }

    /// Records a break if a request about this slot has failed in a way that a restart or a failover could explain.
    fn record_failure(&self, live: &Live, slot: u16, error: &RedisError) {
        let is_gone = failure::is_broken(error) || failure::is_misdirected(error) || failure::is_loading(error);
        match &live.conn {
            // The cluster driver reconnects by itself.
            Conn::Cluster(cluster) => {
                if is_gone || cluster::is_unanswered(error) || failure::code(error) == Some("CLUSTERDOWN") {
                    self.continuity.record_break(Some(cluster.shard(slot)), self.now());
                    self.watcher.wake.notify_one();
                }
            }
            Conn::SingleServer(_) | Conn::Existing { .. } if is_gone => self.drop_connection(live, error),
            Conn::SingleServer(_) | Conn::Existing { .. } => {}
        }
    }

    /// Sends one request, and watches the connection for silence.
    async fn send(self: &Arc<Self>, live: &Arc<Live>, slot: u16, cmd: &Cmd) -> RedisResult<Value> {
        if self.spec.is_clustered() {
            return Box::pin(self.send_to_cluster(live, slot, cmd)).await;
        }
        if self.watch_silence(live) {
            return Box::pin(self.until_replaced(live, live.send(slot, cmd))).await;
        }
        live.send(slot, cmd).await
    }

    /// Sends an acquire as a pipeline to a single server, without retries. Server errors are returned as reply values.
    pub(crate) async fn pipeline(
        self: &Arc<Self>,
        live: &Arc<Live>,
        commands: &Pipeline,
        acquirer: &Attempt,
    ) -> Result<Vec<Value>> {
        let Conn::SingleServer(dispatcher) = &live.conn else {
            return Err(Error::unsupported("a cluster takes no pipelines"));
        };
        let guard = AcquireGuard::new(self, live, Some(acquirer));
        let replies = self.watched(live, dispatcher.pipeline(commands)).await;
        guard.end(&replies);
        self.follow_reply(live, 0, self.now());
        replies.map_err(|error| {
            self.drop_connection(live, &error);
            failure::failed(error)
        })
    }

    fn drop_connection(&self, live: &Live, error: &RedisError) {
        if matches!(live.conn, Conn::Cluster(_)) {
            // The cluster driver reconnects by itself.
            return;
        }
        logs::debug!(server = live.server, %error, "dropping a connection");
        self.invalidate(live.generation);
    }

    /// Sends a plain command.
    pub(crate) async fn command(self: &Arc<Self>, cmd: &Cmd) -> Result<Value> {
        let live = self.live().await?;
        match Box::pin(self.send(&live, 0, cmd)).await {
            Ok(value) => Ok(value),
            Err(error) => {
                if failure::is_broken(&error) {
                    self.drop_connection(&live, &error);
                }
                Err(failure::failed(error))
            }
        }
    }

    /// Subscribes to a cluster slot's notifications. Does nothing outside a cluster, where the connection subscribes
    /// when it is opened.
    pub(crate) async fn listen(self: &Arc<Self>, slot: u16, channels: &str) -> Result<()> {
        let live = self.live().await?;
        let Conn::Cluster(cluster) = &live.conn else { return Ok(()) };
        if lock(&live.channels).contains(&slot) {
            return Ok(());
        }
        let subscribed = cluster.channels.subscribe(format!("{channels}{}", self.process()));
        let Ok(subscribed) = tokio::time::timeout(CHECK_INTERVAL, subscribed).await else {
            logs::debug!(slot, "no answer to a subscription");
            return Ok(());
        };
        match subscribed {
            Ok(()) => {
                lock(&live.channels).insert(slot);
            }
            // A user-supplied client might not speak RESP3. Waiters then poll.
            Err(error) if error.kind() == redis::ErrorKind::InvalidClientConfig => {
                logs::debug!(%error, "no pushes from this cluster");
                lock(&live.channels).insert(slot);
            }
            // Waiters also poll, and each poll retries the subscription.
            Err(error) => logs::debug!(%error, slot, "no subscription"),
        }
        Ok(())
    }

    /// The command by which scripts publish.
    pub(crate) fn publish_command(&self) -> &'static str {
        if self.spec.is_clustered() { "SPUBLISH" } else { "PUBLISH" }
    }

    /// Waits until earlier writes on this connection have reached the required replicas or disks. Only the server that
    /// accepted the writes is queried, because a new primary might not have them.
    pub(crate) async fn confirm(&self, live: &Live) -> Result<()> {
        let Some(confirmer) = &live.confirmer else { return Ok(()) };
        let confirmed = confirmer.confirm().await;
        if confirmer.has_ended() {
            // Discard the main connection too, so that it is reopened together with the confirmer's.
            self.invalidate(live.generation);
        }
        confirmed.map_err(|error| error.with_effect(Effect::Unknown))?;
        match self.current() {
            Some(current) if current.generation == live.generation => Ok(()),
            _ => Err(Error::unavailable("the connection changed before the replicas confirmed the write")
                .with_effect(Effect::Unknown)),
        }
    }

    /// Makes all waiters subscribe again, because the cluster may have dropped the subscriptions.
    fn resubscribe(&self) {
        if let Some(live) = self.current() {
            lock(&live.channels).clear();
        }
        self.pushes.wake_all();
    }

    /// Ends the connection.
    pub(crate) fn close(&self) {
        self.closed.send_replace(true);
        lock(&self.replacement).take();
        self.trust.close();
        lock(&self.live).take();
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("spec", &self.spec).field("process", &self.process()).finish_non_exhaustive()
    }
}
