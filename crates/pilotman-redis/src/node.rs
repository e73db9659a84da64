//! One Redis as the protocols see it: something that runs scripts and pushes. Where its primary is, and that it moves,
//! is dealt with here.

use std::collections::HashSet;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use pilotman_core::backend::{AttemptId, Environment};
use pilotman_core::clock::Time;
use pilotman_core::{Error, Result};
use redis::aio::MultiplexedConnection;
use redis::{Cmd, Pipeline, RedisError, RedisResult, Value};
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::failure;
use crate::incident::IncidentKind;
use crate::options::RedisNode;
use crate::push::Pushes;
use crate::scripts::Script;

mod cluster;
mod confirm;
mod connect;
mod health;
mod loan;
mod sentinel;
mod silence;
mod socket;
mod survey;

use cluster::{Cluster, Replacement};
use confirm::Confirmer;
use health::Health;
use loan::Lender;
use silence::Silence;
pub(crate) use survey::{Login, Primary, ServerConnection};

/// A command that a cluster can't serve at the moment is repeated after this pause.
const RETRY_PAUSE: Duration = Duration::from_millis(10);
/// The server is looked at this often at most, and only while it is used.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// See the [module](self).
pub(crate) struct Node {
    pub(crate) spec: RedisNode,
    /// What this process is called: in the values of its locks, and in the channel where it is told.
    process: OnceLock<String>,
    pub(crate) pushes: Pushes,
    environment: OnceLock<Environment>,
    live: Mutex<Option<Arc<Live>>>,
    connecting: Mutex<Option<ConnectResult>>,
    generation: AtomicU64,
    health: Health,
    /// The connection that was made last, as its server knows it.
    last: Mutex<Option<Session>>,
    /// Connections to a cluster that the next connect puts to use.
    replacement: Mutex<Option<Replacement>>,
    /// `true` once nothing is to be connected any more.
    closed: watch::Sender<bool>,
    sentinel_watched: AtomicBool,
    /// The runtime that drives the connections. Callers have others, or none.
    runtime: OnceLock<Handle>,
    /// The scripts that will be run.
    scripts: Vec<&'static Script>,
    notices: OnceLock<OnNotice>,
}

/// Is told of what happens to the node.
type OnNotice = Box<dyn Fn(Notice) + Send + Sync>;

/// What happens to a node.
#[derive(Debug, Clone)]
pub(crate) enum Notice {
    Connected,
    /// Among these that a connection ended.
    Incident(IncidentKind),
}

/// How an attempt to connect ends, for all who wait for it.
type ConnectResult = watch::Receiver<Option<Result<Arc<Live>>>>;

/// A connection that works, as far as is known.
pub(crate) struct Live {
    conn: Conn,
    /// `None`: the connection stays with the I/O thread.
    lender: Option<Lender>,
    /// What is at the other end, for people.
    pub(crate) server: String,
    /// Another one after each start of the server; empty where this user may not ask for it.
    pub(crate) run_id: String,
    pub(crate) generation: u64,
    /// Channels of the cluster's slots that are subscribed to.
    channels: Mutex<HashSet<u16>>,
    confirmer: Option<Confirmer>,
    last_check: AtomicU64,
    silence: Silence,
}

/// A connection as its server knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Session {
    run_id: String,
    id: i64,
}

enum Conn {
    One(MultiplexedConnection),
    Cluster(Cluster),
}

/// The answer of a script.
pub(crate) struct Answer {
    pub(crate) value: Value,
    /// It had been sent before without an answer, so what it found may be its own doing.
    pub(crate) repeated: bool,
    /// What answered.
    pub(crate) live: Arc<Live>,
}

/// One command and its answer. The driver hands a refusal on as an answer.
async fn exchange(connection: &MultiplexedConnection, cmd: &Cmd) -> RedisResult<Value> {
    connection.clone().send_packed_command(cmd).await?.extract_error()
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Live {
    async fn send(&self, slot: u16, cmd: &Cmd) -> RedisResult<Value> {
        match &self.conn {
            Conn::One(connection) => {
                self.count_request();
                let answer = exchange(connection, cmd).await;
                self.silence.answered();
                answer
            }
            // Boxed, so that the futures of requests to one server stay small.
            Conn::Cluster(cluster) => Box::pin(cluster.send(slot, cmd)).await,
        }
    }

    fn count_request(&self) {
        if let Some(lender) = &self.lender {
            lender.count_request();
        }
    }
}

impl Node {
    pub(crate) fn new(spec: RedisNode, scripts: Vec<&'static Script>) -> Arc<Self> {
        Arc::new(Self {
            spec,
            process: OnceLock::new(),
            pushes: Pushes::default(),
            environment: OnceLock::new(),
            live: Mutex::default(),
            connecting: Mutex::default(),
            generation: AtomicU64::new(0),
            health: Health::default(),
            last: Mutex::default(),
            replacement: Mutex::default(),
            closed: watch::Sender::new(false),
            sentinel_watched: AtomicBool::new(false),
            runtime: OnceLock::new(),
            scripts,
            notices: OnceLock::new(),
        })
    }

    /// `on_lost` is told of holds that were broken.
    pub(crate) fn start(
        &self,
        environment: Environment,
        process: String,
        on_lost: impl Fn(AttemptId) + Send + Sync + 'static,
    ) {
        self.pushes.report_to(on_lost);
        // A backend belongs to one engine; a second one is none.
        let _ = self.process.set(process);
        let _ = self.environment.set(environment);
    }

    /// What this process is called here; nothing before the start.
    pub(crate) fn process(&self) -> &str {
        self.process.get().map_or("", String::as_str)
    }

    /// Has somebody told of what happens to this node.
    pub(crate) fn notify(&self, on_notice: impl Fn(Notice) + Send + Sync + 'static) {
        // As above.
        let _ = self.notices.set(Box::new(on_notice));
    }

    fn notice(&self, notice: Notice) {
        if let Some(on_notice) = self.notices.get() {
            on_notice(notice);
        }
    }

    pub(crate) fn environment(&self) -> Result<&Environment> {
        self.environment.get().ok_or_else(|| {
            Error::new(pilotman_core::ErrorKind::Internal, "a backend was used before its engine had started it")
        })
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
    pub(crate) fn bears_callers(&self) -> bool {
        // The drivers of clusters and confirmations need timers of the runtime.
        !self.spec.is_clustered() && self.spec.confirm.is_none()
    }

    pub(crate) fn is_connected(&self) -> bool {
        lock(&self.live).is_some()
    }

    /// The number of the connection, if there is one.
    pub(crate) fn generation(&self) -> Option<u64> {
        lock(&self.live).as_ref().map(|live| live.generation)
    }

    /// The connection, made if there is none. Many who ask at once share one attempt, which goes on when they leave.
    pub(crate) async fn live(self: &Arc<Self>) -> Result<Arc<Live>> {
        if let Some(live) = self.current() {
            return Ok(live);
        }
        let mut outcome = self.connecting()?;
        loop {
            if let Some(result) = outcome.borrow_and_update().clone() {
                return result;
            }
            if outcome.changed().await.is_err() {
                return Err(Error::new(pilotman_core::ErrorKind::Closed, "the runtime that connects has ended"));
            }
        }
    }

    fn connecting(self: &Arc<Self>) -> Result<ConnectResult> {
        if *self.closed.borrow() {
            return Err(Error::new(pilotman_core::ErrorKind::Closed, "the connections of these locks are closed"));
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
        let (node, own) = (self.clone(), outcome.clone());
        self.spawn(async move {
            let result = node.connect().await;
            if let Ok(live) = &result {
                *lock(&node.live) = Some(live.clone());
                node.notice(Notice::Connected);
                if let Ok(environment) = node.environment() {
                    environment.events.reconnected();
                }
                // Closed meanwhile: nobody would ever end it.
                if *node.closed.borrow() {
                    lock(&node.live).take();
                }
            }
            sender.send_replace(Some(result));
            // Whoever waits for it has it; here it would keep a connection that is given up.
            let mut connecting = lock(&node.connecting);
            if connecting.as_ref().is_some_and(|outcome| outcome.same_channel(&own)) {
                connecting.take();
            }
        });
        *connecting = Some(outcome.clone());
        Ok(outcome)
    }

    /// Starts a task beside the connections. The first call comes from the thread that drives them.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime.get_or_init(Handle::current).spawn(task);
    }

    /// This connection is of no further use. Returns whether it was in use.
    fn invalidate(&self, generation: u64) -> bool {
        let mut live = lock(&self.live);
        let is_current = live.as_ref().is_some_and(|live| live.generation == generation);
        if is_current {
            live.take();
            drop(live);
            self.pushes.all_ask();
        }
        is_current
    }

    /// Sends one request, and watches the connection for silence.
    async fn send(self: &Arc<Self>, live: &Arc<Live>, slot: u16, cmd: &Cmd) -> RedisResult<Value> {
        if self.spec.is_clustered() {
            return Box::pin(self.send_to_cluster(live, slot, cmd)).await;
        }
        self.watch_silence(live);
        live.send(slot, cmd).await
    }

    /// Sends commands to one server in one write, and never repeats them. Refusals are among the replies.
    pub(crate) async fn pipeline(self: &Arc<Self>, live: &Arc<Live>, commands: &Pipeline) -> Result<Vec<Value>> {
        let Conn::One(connection) = &live.conn else { return Err(Error::unsupported("a cluster takes no pipelines")) };
        self.watch_silence(live);
        live.count_request();
        let replies = connection.clone().send_packed_commands(commands, 0, commands.len()).await;
        live.silence.answered();
        replies.map_err(|error| {
            self.drop_connection(live, &error);
            failure::failed(error)
        })
    }

    /// Runs a script. It is repeated once if the connection breaks, where the script bears that.
    pub(crate) async fn run(
        self: &Arc<Self>,
        script: &Script,
        slot: u16,
        keys: &[&str],
        arguments: &[&str],
    ) -> Result<Answer> {
        let build = |name: &str, script: &str| {
            let mut cmd = Cmd::with_capacity(3 + keys.len() + arguments.len(), 256);
            cmd.arg(name).arg(script).arg(keys.len());
            for key in keys {
                cmd.arg(*key);
            }
            for argument in arguments {
                cmd.arg(*argument);
            }
            cmd
        };
        let cmd = build("EVALSHA", &script.hash);
        let mut repeated = false;
        let mut unsent = 1;
        loop {
            // What was sent before may have been done.
            let live = self.live().await.map_err(|error| if repeated { error.no_effect(false) } else { error })?;
            let mut result = self.send(&live, slot, &cmd).await;
            if let Err(error) = &result
                && failure::code(error) == Some("NOSCRIPT")
            {
                tracing::debug!(script = script.name, server = live.server, "loading a script");
                result = Box::pin(self.send(&live, slot, &build("EVAL", &script.body))).await;
            }
            let error = match result {
                Ok(value) => {
                    self.check_if_due(&live);
                    return Ok(Answer { value, repeated, live });
                }
                Err(error) => error,
            };
            if self.spec.is_clustered() && failure::is_momentary(&error) {
                if *self.closed.borrow() {
                    return Err(failure::failed(error));
                }
                // The caller's time is limited, so this ends.
                tokio::time::sleep(RETRY_PAUSE).await;
                continue;
            }
            let broken = failure::is_broken(&error);
            if broken || failure::is_misdirected(&error) {
                self.drop_connection(&live, &error);
                if unsent > 0 && (script.repeatable || !broken) {
                    unsent -= 1;
                    repeated |= broken;
                    continue;
                }
            }
            let error = failure::failed(error);
            return Err(if repeated { error.no_effect(false) } else { error });
        }
    }

    fn drop_connection(&self, live: &Live, error: &RedisError) {
        if matches!(live.conn, Conn::Cluster(_)) {
            // It finds its nodes again by itself.
            return;
        }
        tracing::debug!(server = live.server, %error, "dropping a connection");
        self.invalidate(live.generation);
    }

    /// A command of our own on the connection.
    pub(crate) async fn command(self: &Arc<Self>, cmd: &Cmd) -> Result<Value> {
        let live = self.live().await?;
        match self.send(&live, 0, cmd).await {
            Ok(value) => Ok(value),
            Err(error) => {
                if failure::is_broken(&error) {
                    self.drop_connection(&live, &error);
                }
                Err(failure::failed(error))
            }
        }
    }

    /// Makes sure that this process hears of what happens in a slot. On one node it does so from the start.
    pub(crate) async fn listen(self: &Arc<Self>, slot: u16, channels: &str) -> Result<()> {
        let live = self.live().await?;
        let Conn::Cluster(cluster) = &live.conn else { return Ok(()) };
        if lock(&live.channels).contains(&slot) {
            return Ok(());
        }
        let mut connection = cluster.channels.clone();
        let subscribed = connection.ssubscribe(format!("{channels}{}", self.process()));
        let Ok(subscribed) = tokio::time::timeout(CHECK_INTERVAL, subscribed).await else {
            tracing::debug!(slot, "no answer to a subscription");
            return Ok(());
        };
        match subscribed {
            Ok(()) => {
                lock(&live.channels).insert(slot);
            }
            // A client that was handed in may not speak RESP3: then waiters ask every now and then.
            Err(error) if error.kind() == redis::ErrorKind::InvalidClientConfig => {
                tracing::debug!(%error, "no pushes from this cluster");
                lock(&live.channels).insert(slot);
            }
            // Who waits asks without it, too, and then tries it again.
            Err(error) => tracing::debug!(%error, slot, "no subscription"),
        }
        Ok(())
    }

    /// The command by which scripts publish.
    pub(crate) fn publish(&self) -> &'static str {
        if self.spec.is_clustered() { "SPUBLISH" } else { "PUBLISH" }
    }

    /// Waits until what was written on this connection before this call has gone as far as was asked for. The server that
    /// did it is asked and no other: a new primary would speak of what it has itself.
    pub(crate) async fn confirm(&self, live: &Live) -> Result<()> {
        let Some(confirmer) = &live.confirmer else { return Ok(()) };
        let confirmed = confirmer.confirm().await;
        if confirmer.has_ended() {
            // Both connections are made anew.
            self.invalidate(live.generation);
        }
        confirmed.map_err(|error| error.no_effect(false))?;
        match self.current() {
            Some(current) if current.generation == live.generation => Ok(()),
            _ => {
                Err(Error::unavailable("the connection changed before the replicas confirmed the write")
                    .no_effect(false))
            }
        }
    }

    /// The cluster may have forgotten what we listen to.
    fn listen_again(&self) {
        if let Some(live) = self.current() {
            lock(&live.channels).clear();
        }
        self.pushes.all_ask();
    }

    /// Ends the connection.
    pub(crate) fn close(&self) {
        self.closed.send_replace(true);
        lock(&self.replacement).take();
        lock(&self.live).take();
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("spec", &self.spec).field("process", &self.process()).finish_non_exhaustive()
    }
}
