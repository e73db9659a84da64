//! Finds the primary and makes a connection to it.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{join_all, select_ok};
use futures_util::stream::FuturesUnordered;
use pilotman_connect::Resolver;
use pilotman_core::backend::{BackendError, Effect};
use pilotman_core::clock::Time;
use pilotman_core::unstable::{lock, logs};
use pilotman_core::{Error, ErrorKind, Result};
use redis::aio::MultiplexedConnection;
use redis::{ConnectionAddr, PushInfo, PushKind, RedisResult, Value};

use super::confirm::{ConfirmRequest, Confirmer};
use super::connector::Connector;
use super::continuity::Sighting;
use super::dispatch::Dispatcher;
use super::eviction::{self, Policy};
use super::identity::{ServerIdentity, identify, text};
use super::sentinel::Primary;
use super::silence::Silence;
use super::{Conn, Exchange, Live, Node, Session, exchange, sentinel};
use crate::failure::{CLUSTER_ADVICE, code, connect_error, failed, hide_doubtful_host, is_broken, is_loading};
use crate::incident::IncidentKind;
use crate::options::{RedisNode, Topology};
use crate::scripts::Script;

/// How long to wait for the other servers after finding a primary, in case one of them also claims to be the primary.
const SECOND_PRIMARY_TIMEOUT: Duration = Duration::from_millis(500);
/// When to start further attempts beside one that has no answer. A load balancer, DNS or a Sentinel may have sent that
/// one to a dead server, and a holder must reach the new primary before its rivals do.
const FURTHER_ATTEMPTS_AFTER: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(4)];

/// A new connection that has logged in.
pub(super) struct NewConnection {
    pub(super) connection: MultiplexedConnection,
    pub(super) server: String,
    /// `None` until the server is identified, or if the user lacks permission to do that.
    pub(super) identity: Option<ServerIdentity>,
    pub(super) generation: u64,
    pub(super) connector: Connector,
}

impl NewConnection {
    async fn identify(&self) -> Result<Option<ServerIdentity>> {
        let identity = identify(&self.connection).await;
        identity.map_err(|error| connect_error(error, &self.server, self.connector.is_tls()))
    }

    /// Returns the server's run id, which is empty if the user lacks permission to read it.
    fn run_id(&self) -> &str {
        self.identity.as_ref().map_or("", |identity| &identity.run_id)
    }
}

impl Node {
    pub(super) async fn connect(self: &Arc<Self>) -> Result<Arc<Live>> {
        let work = async {
            match &self.spec.topology {
                Topology::Cluster(_) | Topology::ClusterClient(_) => self.connect_cluster().await,
                Topology::Existing(existing) => self.adopt(existing).await,
                _ => self.set_up(self.first_to_log_in().await?).await,
            }
        };
        self.with_connect_timeout(work).await
    }

    /// Returns the connection of the attempt that logs in soonest, and closes the others. Fails only if the first attempt
    /// fails: a server may refuse the further ones just because they are too many.
    async fn first_to_log_in(self: &Arc<Self>) -> Result<NewConnection> {
        let attempt = || Box::pin(self.log_in_to_primary());
        let attempt_after = |delay| async move {
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                () = self.primary_switched.notified() => {}
            }
            attempt().await.inspect_err(|error| logs::debug!(%error, "a further login failed"))
        };
        let further = select_ok(FURTHER_ATTEMPTS_AFTER.map(|delay| Box::pin(attempt_after(delay))));
        tokio::select! {
            biased;
            first = attempt() => first,
            // Before the first connection, no lease is at stake, and a slow server needs no more load.
            Ok((winner, _)) = further, if self.has_connected.load(Ordering::Relaxed) => Ok(winner),
        }
    }

    pub(super) async fn log_in_to_primary(self: &Arc<Self>) -> Result<NewConnection> {
        match &self.spec.topology {
            // With only one server to choose from, the setup's own check of the role is enough.
            Topology::Endpoints(endpoints) if endpoints.len() == 1 => {
                self.log_in(Connector::for_server(endpoints[0].clone(), &self.spec, self.resolver()?)?).await
            }
            Topology::Client(client) => self.log_in(Connector::for_client(client, self.resolver()?)).await,
            Topology::Sentinel { .. } => sentinel::find(self, Primary::Trusted).await,
            _ => self.find().await,
        }
    }

    /// Applies the connect timeout. `work` is boxed at once, because each wrapper would hold a copy of it.
    pub(super) fn with_connect_timeout<T>(
        &self,
        work: impl Future<Output = Result<T>>,
    ) -> impl Future<Output = Result<T>> {
        let work = Box::pin(work);
        async move {
            let connected = with_timeout(&self.spec, self.resolver()?, self.spec.connect_timeout.limit(), work).await;
            connected.map_err(|error| hide_doubtful_host(&self.spec, error))
        }
    }

    /// Finds the primary, and connects to it.
    pub(super) async fn find(self: &Arc<Self>) -> Result<NewConnection> {
        match &self.spec.topology {
            Topology::Sentinel { .. } => sentinel::find(self, Primary::Any).await,
            Topology::Endpoints(endpoints) => self.find_primary(endpoints.clone()).await,
            Topology::Client(client) => {
                self.check_role(self.connect_via(Connector::for_client(client, self.resolver()?)).await?)
            }
            Topology::Cluster(_) | Topology::ClusterClient(_) => unreachable!("a cluster has many primaries"),
            Topology::Existing(_) => unreachable!("the program opens an existing connection"),
        }
    }

    /// Connects to all endpoints concurrently, and returns the connection to the primary.
    async fn find_primary(self: &Arc<Self>, endpoints: Vec<ConnectionAddr>) -> Result<NewConnection> {
        if let [only] = &endpoints[..] {
            return self.check_role(self.reach(only.clone()).await?);
        }
        let attempt = |endpoint: ConnectionAddr| async move { (endpoint.to_string(), self.reach(endpoint).await) };
        let mut attempts: FuturesUnordered<_> = endpoints.into_iter().map(attempt).collect();
        let mut primary: Option<NewConnection> = None;
        let mut failures = Vec::new();
        loop {
            let next = match &primary {
                None => attempts.next().await,
                Some(_) => tokio::time::timeout(SECOND_PRIMARY_TIMEOUT, attempts.next()).await.unwrap_or_default(),
            };
            let Some((server, reached)) = next else { break };
            let reached = reached.and_then(|reached| match &reached.identity {
                Some(identity) if !identity.primary => Err(Error::unavailable("a replica")),
                _ => self.check_role(reached),
            });
            match (reached, &primary) {
                (Err(error), _) => failures.push((server, error)),
                (Ok(reached), None) => primary = Some(reached),
                (Ok(alias), Some(first)) if !alias.run_id().is_empty() && alias.run_id() == first.run_id() => {}
                (Ok(other), _) if other.identity.as_ref().is_some_and(|identity| identity.mode == "cluster") => {
                    return Err(part_of_cluster(&server));
                }
                (Ok(_), Some(first)) => {
                    return Err(Error::unsent(format!("both {} and {server} claim to be the primary", first.server))
                        .with_advice(
                            "both would grant locks; make one of them a replica of the other, or use redlock:// for a \
                         quorum of independent servers",
                        ));
                }
            }
        }
        let advice = "promote one of them, or start the primary";
        primary.ok_or_else(|| no_primary("none of these Redis servers is a primary", advice, &failures))
    }

    pub(super) fn check_role(&self, reached: NewConnection) -> Result<NewConnection> {
        match &reached.identity {
            Some(identity) if identity.mode == "sentinel" => {
                Err(Error::misconfigured(format!("the server at {} is a Sentinel", reached.server)).with_advice(
                    "use redis-sentinel://host:port/service, with the name of the service that it watches, or \
                     rediss-sentinel:// with TLS",
                ))
            }
            // With a hash tag in the prefix, all keys have one slot, so a promotion can make this server work.
            Some(identity)
                if !identity.primary && identity.mode == "cluster" && !self.spec.key_format.prefix().contains('{') =>
            {
                Err(part_of_cluster(&reached.server))
            }
            Some(identity) if !identity.primary => {
                Err(Error::unsent(format!("the Redis at {} is a read-only replica", reached.server))
                    .with_advice("connect to the primary, or name all servers of the set so that the primary is found"))
            }
            _ => Ok(reached),
        }
    }

    /// Connects to the server at this address, whatever its role.
    pub(super) async fn reach(self: &Arc<Self>, address: ConnectionAddr) -> Result<NewConnection> {
        self.connect_via(Connector::for_server(address, &self.spec, self.resolver()?)?).await
    }

    async fn connect_via(self: &Arc<Self>, connector: Connector) -> Result<NewConnection> {
        let opened = self.log_in(connector).await?;
        Ok(NewConnection { identity: opened.identify().await?, ..opened })
    }

    async fn log_in(self: &Arc<Self>, connector: Connector) -> Result<NewConnection> {
        let server = connector.server.clone();
        let generation = self.generation.fetch_add(1, Ordering::Relaxed) + 1;
        let node = Arc::downgrade(self);
        let on_push = move |push: PushInfo| deliver(&node, &server, generation, &push);
        let connection = Box::pin(connector.open(on_push)).await?;
        Ok(NewConnection { connection, server: connector.server.clone(), identity: None, generation, connector })
    }

    /// Checks that a connection leads to a primary, and makes it ready for use.
    async fn set_up(self: &Arc<Self>, opened: NewConnection) -> Result<Arc<Live>> {
        let connection = &opened.connection;
        let sent = self.now();
        // These share one round trip, because none of them does harm on a server that turns out to be the wrong one.
        let (identity, (), subscribed, session, missing_scripts, mark, policy) = tokio::join!(
            opened.identify(),
            set_name(connection, &self.spec),
            self.subscribe(connection),
            identify_session(connection),
            self.missing_scripts(connection),
            self.ensure_mark(connection, 0),
            eviction::policy(connection)
        );
        let silence = Silence::new(self.now().since(sent));
        let reached = self.check_role(NewConnection { identity: identity?, ..opened })?;
        let mark = usable_mark(mark)?;
        let policy = policy.map_err(|error| failed(error).with_effect(Effect::None))?;
        let run_id = reached.run_id().to_owned();
        let NewConnection { connection, server, identity, generation, connector } = reached;
        let ((), has_loaded_all) = tokio::join!(
            self.kill_previous_connection(&connection, &run_id),
            load_scripts(&connection, &missing_scripts)
        );
        // Client ids start over with each run of the server, so an id needs the run id or the address to be unique.
        *lock(&self.last_session) = session
            .filter(|(_, address)| address.is_some() || !run_id.is_empty())
            .map(|(id, address)| Session { run_id: run_id.clone(), id, address });
        let is_subscribed = match subscribed {
            Ok(()) => true,
            // A full Redis 8 refuses subscriptions, but still renews and releases. Health checks subscribe later.
            Err(error) if code(&error) == Some("OOM") => false,
            Err(error) => return Err(failed(error).with_effect(Effect::None)),
        };
        let confirmer = match self.spec.confirm {
            Some(wanted) => {
                let key = format!("{}confirm", self.spec.key_format.internal_prefix());
                let run_id = run_id.clone();
                let operation_timeout = self.operation_timeout();
                Some(Confirmer::start(ConfirmRequest { connector, run_id, key, wanted, operation_timeout }).await?)
            }
            None => None,
        };
        self.record_connection(&server, Sighting { identity: identity.clone(), client_id: None, mark }, policy, sent);
        logs::debug!(server, "connected");
        Ok(Arc::new(Live {
            conn: Conn::SingleServer(Dispatcher::new(connection)),
            server,
            run_id,
            generation,
            channels: Mutex::default(),
            needs_subscription: AtomicBool::new(!is_subscribed),
            accepts_scripts: has_loaded_all && identity.is_none_or(|identity| identity.mode != "cluster"),
            confirmer,
            last_check: AtomicU64::new(self.now().as_nanos()),
            silence,
        }))
    }

    /// Records what a new connection has shown of its server, in requests that were sent from `sent` on.
    pub(super) fn record_connection(&self, server: &str, sighting: Sighting, policy: Policy, sent: Time) {
        self.compare_identity(server, sighting.identity.as_ref());
        self.continuity.record_sighting(0, sighting, sent, self.now());
        self.eviction.record(policy);
    }

    /// Returns the scripts that the server may lack. Sending all of them would take several of TCP's first windows.
    pub(super) async fn missing_scripts(&self, connection: &impl Exchange) -> Vec<&'static Script> {
        let scripts = || self.scripts.iter().copied().map(|script| self.variant_of(script));
        let mut exists = redis::cmd("SCRIPT");
        exists.arg("EXISTS").arg(scripts().map(|script| &script.hash).collect::<Vec<_>>());
        let found = match exchange(connection, &exists).await {
            Ok(Value::Array(found)) => found,
            reply => {
                logs::debug!(?reply, "can't find out which scripts the server has");
                Vec::new()
            }
        };
        scripts()
            .enumerate()
            .filter(|(nth, _)| found.get(*nth) != Some(&Value::Int(1)))
            .map(|(_, script)| script)
            .collect()
    }

    /// Subscribes to this process's notifications on a single server.
    pub(super) async fn subscribe(&self, connection: &MultiplexedConnection) -> RedisResult<()> {
        connection.clone().subscribe(self.channel()).await
    }

    /// Returns the channel of this process on a single server.
    pub(super) fn channel(&self) -> String {
        format!("{}push:{}", self.spec.key_format.internal_prefix(), self.process())
    }

    /// Kills the previous connection on the server. Otherwise its pending requests could run after newer ones. For
    /// example, an acquire could run after the release that was meant to undo it.
    async fn kill_previous_connection(&self, connection: &MultiplexedConnection, run_id: &str) {
        let Some(previous) = lock(&self.last_session).clone().filter(|previous| previous.run_id == run_id) else {
            return;
        };
        let mut kill = redis::cmd("CLIENT");
        kill.arg("KILL").arg("ID").arg(previous.id).arg(previous.address.map(|address| ("ADDR", address)));
        if let Err(error) = exchange(connection, &kill).await {
            logs::debug!(%error, "can't close the previous connection");
        }
    }
}

/// Fails if the server can't serve its data yet, because a pause must count from the time at which holders can write.
/// Any other refusal of the mark is left to the requests, which explain it better.
pub(super) fn usable_mark(mark: RedisResult<Option<Vec<u8>>>) -> Result<Option<Vec<u8>>> {
    match mark {
        Err(error) if is_loading(&error) || is_broken(&error) => Err(failed(error).with_effect(Effect::None)),
        mark => Ok(mark.unwrap_or_default()),
    }
}

fn part_of_cluster(server: &str) -> Error {
    Error::misconfigured(format!("{server} is part of a Redis Cluster")).with_advice(CLUSTER_ADVICE)
}

/// Preloads scripts, and returns whether the server has loaded all. Any other is loaded on first use.
pub(super) async fn load_scripts(connection: &impl Exchange, scripts: &[&'static Script]) -> bool {
    let loads = join_all(scripts.iter().map(|script| async move {
        let loaded = exchange(connection, redis::cmd("SCRIPT").arg("LOAD").arg(&script.body)).await;
        loaded.inspect_err(|error| logs::debug!(%error, script = script.name, "can't preload a script"))
    }));
    loads.await.iter().all(Result::is_ok)
}

/// Returns a connection's client id, and its address as the server sees it.
async fn identify_session(connection: &MultiplexedConnection) -> Option<(i64, Option<String>)> {
    let query =
        |subcommand: &'static str| async move { exchange(connection, redis::cmd("CLIENT").arg(subcommand)).await };
    let (Ok(Value::Int(id)), info) = tokio::join!(query("ID"), query("INFO")) else { return None };
    let info = info.map(text).unwrap_or_default();
    // All clients of a Unix socket have the same address, with port 0.
    let address =
        info.split(' ').find_map(|field| field.strip_prefix("addr=")).filter(|address| !address.ends_with(":0"));
    Some((id, address.map(str::to_owned)))
}

/// Handles a push message from a single server.
fn deliver(node: &Weak<Node>, server: &str, generation: u64, push: &PushInfo) -> Result<(), !> {
    if let Some(node) = node.upgrade() {
        match push.kind {
            PushKind::Disconnection => {
                let is_current = lock(&node.live).as_ref().is_some_and(|live| live.generation == generation);
                node.invalidate(generation);
                if is_current {
                    node.report(server, IncidentKind::Disconnected);
                }
            }
            // Messages may still arrive on a discarded connection.
            _ if lock(&node.live).as_ref().is_some_and(|live| live.generation != generation) => {}
            _ => node.pushes.handle(push),
        }
    }
    Ok(())
}

/// Names a connection in `CLIENT LIST`, if the Redis user has permission to.
pub(super) async fn set_name(connection: &MultiplexedConnection, spec: &RedisNode) {
    let name = spec.client_name.as_deref().unwrap_or("pilotman");
    if let Err(error) = exchange(connection, redis::cmd("CLIENT").arg("SETNAME").arg(name)).await {
        logs::debug!(%error, "can't name the connection");
    }
}

/// Limits the time for connecting.
pub(super) async fn with_timeout<T>(
    spec: &RedisNode,
    resolver: &Resolver,
    limit: Duration,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    // Errors show the limit.
    let limit = Duration::new(limit.as_secs(), limit.subsec_millis() * 1_000_000);
    resolver.connect_within(limit, Box::pin(work)).await.unwrap_or_else(|| {
        Err(Error::unsent(format!("can't connect to Redis within {limit:?}")).with_advice(match spec.tls {
            // A server without TLS may mistake the TLS handshake for an incomplete command, and stay silent.
            Some(_) => "check that the server runs and can be reached from here, and that its port speaks TLS",
            None => "check that the server runs and can be reached from here",
        }))
    })
}

/// Combines the errors of all servers that were tried. If all errors are `Misconfigured`, returns the first one,
/// because a retry won't help.
pub(super) fn no_primary(message: &str, advice: &'static str, failures: &[(String, Error)]) -> Error {
    if let [(_, first), ..] = failures
        && failures.iter().all(|(_, error)| error.kind() == ErrorKind::Misconfigured)
    {
        return first.clone().with_effect(Effect::None);
    }
    let reasons: Vec<_> = failures.iter().map(|(server, error)| format!("{server}: {error}")).collect();
    Error::unsent(format!("{message}: {}", reasons.join("; "))).with_advice(advice)
}
