//! Finds the primary and makes a connection to it.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use pilotman_core::{Error, Result};
use redis::aio::MultiplexedConnection;
use redis::io::AsyncDNSResolver;
use redis::io::tcp::{TcpSettings, socket2};
use redis::{
    AsyncConnectionConfig, ClientTlsConfig, ConnectionAddr, ConnectionInfo, IntoConnectionInfo, ProtocolVersion,
    PushInfo, PushKind, RedisConnectionInfo, RedisError, RedisFuture, RedisResult, TlsCertificates, Value,
};
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use super::confirm::{ConfirmRequest, Confirmer};
use super::health::{self, ServerIdentity};
use super::loan::Lender;
use super::silence::Silence;
use super::socket::Socket;
use super::{Conn, Live, Node, Session, exchange, lock, sentinel};
use crate::failure::{self, connect_error, failed};
use crate::incident::IncidentKind;
use crate::options::{Password, RedisNode, Source, Tls, Topology};

/// How long to wait for the other servers after finding a primary, in case a second one claims that role.
const SECOND_PRIMARY_TIMEOUT: Duration = Duration::from_millis(500);
/// The timeout for an unreachable peer. A frozen peer still acknowledges packets, so it stays connected.
const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(4);
/// The timeout for reconnecting to find out why a server closes new connections.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of commands queued for writing.
const BUFFER: usize = 4096;

/// A new connection and the identity of its server.
pub(super) struct NewConnection {
    pub(super) connection: MultiplexedConnection,
    lender: Option<Lender>,
    pub(super) server: String,
    pub(super) identity: Option<ServerIdentity>,
    pub(super) generation: u64,
    pub(super) connector: Connector,
}

/// The settings for connecting to one server.
pub(super) struct Connector {
    pub(super) info: ConnectionInfo,
    resolver: Option<Resolver>,
    /// The server's name in messages.
    pub(super) server: String,
}

impl Connector {
    /// Opens a connection that receives no notifications.
    pub(super) async fn open_without_pushes(&self) -> Result<MultiplexedConnection> {
        Ok(open(self, |_: PushInfo| Ok(())).await?.0)
    }

    /// Returns the server's reason for closing a new connection, falling back to `error`. The driver pipelines its
    /// login commands, and discards the reason if it is the only reply. So this reconnects with a single command.
    pub(super) async fn recover_refusal(&self, error: RedisError) -> RedisError {
        if !error.is_connection_dropped() || error.is_connection_refusal() {
            return error;
        }
        let hello = RedisConnectionInfo::default().set_protocol(ProtocolVersion::RESP3).set_skip_set_lib_name();
        let again = connect_to(self.info.clone().set_redis_settings(hello), config(self.resolver.clone()));
        match tokio::time::timeout(REFUSAL_TIMEOUT, again).await {
            Ok(Err(refusal)) if matches!(failure::code(&refusal), Some("DENIED" | "MAXCLIENTS")) => refusal,
            _ => error,
        }
    }
}

impl Node {
    pub(super) async fn connect(self: &Arc<Self>) -> Result<Arc<Live>> {
        let limit = self.spec.connect_timeout;
        let work = async {
            match &self.spec.topology {
                Topology::Cluster(_) | Topology::ClusterClient(_) => self.connect_cluster().await,
                _ => self.set_up(self.find().await?).await,
            }
        };
        self.with_timeout(limit, work).await
    }

    /// Finds the primary, and connects to it.
    pub(super) async fn find(self: &Arc<Self>) -> Result<NewConnection> {
        match &self.spec.topology {
            Topology::Sentinel { .. } => sentinel::find(self).await,
            Topology::Endpoints(endpoints) => self.find_primary(endpoints.clone()).await,
            Topology::Client(client) => {
                let info = client.get_connection_info().clone();
                let settings = info.redis_settings().clone().set_protocol(ProtocolVersion::RESP3);
                if is_tls(&info) {
                    install_tls();
                }
                let server = info.addr().to_string();
                let connector = Connector { info: info.set_redis_settings(settings), resolver: None, server };
                self.check_role(self.reach_by(connector).await?)
            }
            Topology::Cluster(_) | Topology::ClusterClient(_) => unreachable!("a cluster has many primaries"),
        }
    }

    /// Limits the time for connecting.
    pub(super) async fn with_timeout<T>(&self, limit: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
        match tokio::time::timeout(limit, work).await {
            Ok(result) => result,
            Err(_) => Err(Error::unavailable(format!("no connection to the Redis within {limit:?}"))
                .with_advice(match self.spec.tls {
                    // A plain server may mistake the TLS handshake for an incomplete command, and stay silent.
                    Some(_) => "check that the server runs and can be reached from here, and that its port speaks TLS",
                    None => "check that the server runs and can be reached from here",
                })
                .no_effect(true)),
        }
    }

    /// Connects to all of these at once and keeps the primary.
    async fn find_primary(self: &Arc<Self>, endpoints: Vec<ConnectionAddr>) -> Result<NewConnection> {
        if let [only] = &endpoints[..] {
            return self.check_role(self.reach(only.clone()).await?);
        }
        let mut attempts = JoinSet::new();
        for endpoint in endpoints {
            let node = self.clone();
            attempts.spawn(async move {
                let server = endpoint.to_string();
                (server, node.reach(endpoint).await)
            });
        }
        let mut primary: Option<NewConnection> = None;
        let mut others = Vec::new();
        loop {
            let next = match &primary {
                None => attempts.join_next().await,
                Some(_) => tokio::time::timeout(SECOND_PRIMARY_TIMEOUT, attempts.join_next()).await.unwrap_or_default(),
            };
            match next {
                None => break,
                Some(Err(_)) => {}
                Some(Ok((server, Err(error)))) => others.push(format!("{server}: {error}")),
                Some(Ok((server, Ok(reached)))) => match (&primary, &reached.identity) {
                    (_, Some(identity)) if !identity.primary => others.push(format!("{server}: a replica")),
                    (None, _) => primary = Some(reached),
                    (Some(first), _) => {
                        return Err(Error::unavailable(format!(
                            "both {} and {server} say that they are the primary",
                            first.server
                        ))
                        .with_advice("both would grant locks; make one of them a replica of the other")
                        .no_effect(true));
                    }
                },
            }
        }
        primary.ok_or_else(|| {
            Error::unavailable(format!("none of these Redis servers is a primary: {}", others.join("; ")))
                .with_advice("promote one of them, or start the primary")
                .no_effect(true)
        })
    }

    pub(super) fn check_role(&self, reached: NewConnection) -> Result<NewConnection> {
        match &reached.identity {
            Some(identity) if identity.sentinel => {
                Err(Error::misconfigured(format!("the server at {} is a Sentinel", reached.server)).with_advice(
                    "use redis-sentinel://host:port/service, with the name of the service that it watches",
                ))
            }
            Some(identity) if !identity.primary => {
                Err(Error::unavailable(format!("the Redis at {} is a read-only replica", reached.server))
                    .with_advice("connect to the primary, or name all servers of the set so that the primary is found")
                    .no_effect(true))
            }
            _ => Ok(reached),
        }
    }

    pub(super) async fn reach(self: &Arc<Self>, address: ConnectionAddr) -> Result<NewConnection> {
        let spec = &self.spec;
        let mut connector = connector(address, spec, spec.username.as_deref(), spec.password.as_ref())?;
        if let Some(number) = spec.database {
            let settings = connector.info.redis_settings().clone().set_db(number);
            connector.info = connector.info.set_redis_settings(settings);
        }
        let reached = self.reach_by(connector).await;
        // Credentials that are read for each connection may be in the middle of a rotation.
        let rotates = matches!(spec.password, Some(Password::Read(_)));
        reached.map_err(|error| if rotates { error.retryable(true) } else { error })
    }

    async fn reach_by(self: &Arc<Self>, connector: Connector) -> Result<NewConnection> {
        let server = connector.server.clone();
        let generation = self.generation.fetch_add(1, Ordering::Relaxed) + 1;
        let (node, pushing) = (Arc::downgrade(self), server.clone());
        let (connection, lender) =
            open(&connector, move |push: PushInfo| deliver(&node, &pushing, generation, &push)).await?;
        let identity = health::identify(&connection)
            .await
            .map_err(|error| connect_error(error, &server, is_tls(&connector.info)))?;
        Ok(NewConnection { connection, lender, server, identity, generation, connector })
    }

    /// Makes a connection to the primary ready for use.
    async fn set_up(self: &Arc<Self>, reached: NewConnection) -> Result<Arc<Live>> {
        let NewConnection { connection, lender, server, identity, generation, connector } = reached;
        let name = self.spec.client_name.as_deref().unwrap_or("pilotman");
        let channel = format!("{}push:{}", self.spec.key_format.own(), self.process());
        let mut subscribing = connection.clone();
        let mut set_name = redis::cmd("CLIENT");
        set_name.arg("SETNAME").arg(name);
        let load = async {
            for script in &self.scripts {
                let mut load = redis::cmd("SCRIPT");
                load.arg("LOAD").arg(&script.body);
                // If this fails, the script is loaded on first use.
                if let Err(error) = exchange(&connection, &load).await {
                    tracing::debug!(%error, script = script.name, "a script could not be loaded beforehand");
                    break;
                }
            }
        };
        let run_id = identity.as_ref().map(|identity| identity.run_id.clone()).unwrap_or_default();
        let (named, subscribed, (), ()) = tokio::join!(
            exchange(&connection, &set_name),
            subscribing.subscribe(&channel),
            load,
            self.kill_previous_connection(&connection, &run_id)
        );
        if let Err(error) = named {
            tracing::debug!(%error, "this connection has no name");
        }
        subscribed.map_err(|error| failed(error).no_effect(true))?;
        let confirmer = match self.spec.confirm {
            Some(wanted) => {
                let key = format!("{}confirm", self.spec.key_format.own());
                Some(Confirmer::start(ConfirmRequest { connector, run_id: run_id.clone(), key, wanted }).await?)
            }
            None => None,
        };
        self.compare_identity(&server, identity.as_ref());
        self.mark(&connection).await;
        tracing::debug!(server, "connected");
        Ok(Arc::new(Live {
            conn: Conn::One(connection),
            lender,
            server,
            run_id,
            generation,
            channels: Mutex::default(),
            confirmer,
            last_check: AtomicU64::new(self.now().as_nanos()),
            silence: Silence::default(),
        }))
    }

    /// Kills the previous connection on the server. Otherwise its pending requests could run after newer ones, such as
    /// an acquire after the release that undoes it.
    async fn kill_previous_connection(&self, connection: &MultiplexedConnection, run_id: &str) {
        let (mut ask, mut kill) = (redis::cmd("CLIENT"), redis::cmd("CLIENT"));
        let session = match exchange(connection, ask.arg("ID")).await {
            // Client ids are unique only within one run of the server.
            Ok(Value::Int(id)) if !run_id.is_empty() => Some(Session { run_id: run_id.to_owned(), id }),
            _ => None,
        };
        let before = std::mem::replace(&mut *lock(&self.last), session);
        let Some(before) = before.filter(|before| before.run_id == run_id) else { return };
        match exchange(connection, kill.arg("KILL").arg("ID").arg(before.id)).await {
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, "can't close the previous connection"),
        }
    }
}

/// Handles a push message from a single server.
fn deliver(node: &Weak<Node>, server: &str, generation: u64, push: &PushInfo) -> Result<(), Infallible> {
    if let Some(node) = node.upgrade() {
        // During a loan, this runs on a caller's runtime. Tasks that it spawns must not depend on that runtime.
        let _entered = node.runtime.get().map(Handle::enter);
        match push.kind {
            PushKind::Disconnection => {
                let current = lock(&node.live).as_ref().is_some_and(|live| live.generation == generation);
                node.invalidate(generation);
                if current {
                    node.report(server, IncidentKind::Disconnected);
                }
            }
            // Messages may still arrive on a discarded connection.
            _ if lock(&node.live).as_ref().is_some_and(|live| live.generation != generation) => {}
            _ => node.pushes.take(push),
        }
    }
    Ok(())
}

/// Opens a connection that passes its push messages to `push`.
pub(super) async fn open<F>(connector: &Connector, push: F) -> Result<(MultiplexedConnection, Option<Lender>)>
where
    F: Fn(PushInfo) -> std::result::Result<(), Infallible> + Send + Sync + 'static,
{
    match connect_to(connector.info.clone(), config(connector.resolver.clone()).set_push_sender(push)).await {
        Ok(opened) => Ok(opened),
        Err(error) => {
            Err(connect_error(connector.recover_refusal(error).await, &connector.server, is_tls(&connector.info)))
        }
    }
}

async fn connect_to(
    info: ConnectionInfo,
    config: AsyncConnectionConfig,
) -> RedisResult<(MultiplexedConnection, Option<Lender>)> {
    let Some(socket) = Socket::connect(&info).await? else {
        return Ok((redis::Client::open(info)?.get_multiplexed_async_connection_with_config(&config).await?, None));
    };
    let (connection, future) = MultiplexedConnection::new_with_config(info.redis_settings(), socket, config).await?;
    Ok((connection, Some(Lender::start(future))))
}

fn is_tls(info: &ConnectionInfo) -> bool {
    matches!(info.addr(), ConnectionAddr::TcpTls { .. })
}

/// Returns the driver's connection settings. This crate enforces the timeouts itself.
fn config(resolver: Option<Resolver>) -> AsyncConnectionConfig {
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None)
        .set_pipeline_buffer_size(BUFFER);
    match resolver {
        Some(resolver) => config.set_dns_resolver(resolver),
        None => config,
    }
}

/// Resolves the real host when the driver was given the certificate's name instead.
#[derive(Clone)]
pub(super) struct Resolver {
    host: String,
}

impl AsyncDNSResolver for Resolver {
    fn resolve<'a, 'b: 'a>(
        &'a self,
        _: &'b str,
        port: u16,
    ) -> RedisFuture<'a, Box<dyn Iterator<Item = SocketAddr> + Send + 'a>> {
        Box::pin(async move {
            let found: Vec<_> = tokio::net::lookup_host((self.host.as_str(), port)).await?.collect();
            Ok(Box::new(found.into_iter()) as Box<dyn Iterator<Item = SocketAddr> + Send>)
        })
    }
}

/// Returns the connector for one address of this node.
pub(super) fn connector(
    address: ConnectionAddr,
    spec: &RedisNode,
    username: Option<&str>,
    password: Option<&Password>,
) -> Result<Connector> {
    let server = address.to_string();
    let mut resolver = None;
    let address = match (address, &spec.tls) {
        (ConnectionAddr::Tcp(host, port), Some(tls)) => {
            install_tls();
            let host = match tls.server_name.clone() {
                Some(name) => {
                    resolver = Some(Resolver { host });
                    name
                }
                None => host,
            };
            ConnectionAddr::TcpTls { host, port, insecure: false, tls_params: None }
        }
        (address, _) => address,
    };
    let mut settings = RedisConnectionInfo::default().set_protocol(ProtocolVersion::RESP3);
    if let Some(username) = username {
        settings = settings.set_username(username);
    }
    if let Some(password) = password {
        settings = settings.set_password(password.read()?);
    }
    let certificate_error = |error: RedisError| {
        Error::misconfigured("these certificates or keys can't be used")
            .with_advice("give them in PEM")
            .with_source(error)
    };
    let info = address.into_connection_info().map_err(certificate_error)?;
    let mut info = info.set_redis_settings(settings).set_tcp_settings(tcp_settings());
    if let Some(tls) = &spec.tls
        && is_tls(&info)
    {
        let client = redis::Client::build_with_tls(info, certificates(tls)?).map_err(certificate_error)?;
        info = client.get_connection_info().clone();
    }
    Ok(Connector { info, resolver, server })
}

pub(super) fn certificates(tls: &Tls) -> Result<TlsCertificates> {
    let certificate = tls.certificate.as_ref().map(Source::read).transpose()?;
    let client_tls = certificate.map(|(client_cert, client_key)| ClientTlsConfig { client_cert, client_key });
    Ok(TlsCertificates { client_tls, root_cert: tls.ca.as_ref().map(Source::read).transpose()? })
}

/// Installs a process-wide crypto provider for the driver, unless one is set.
pub(super) fn install_tls() {
    if rustls::crypto::CryptoProvider::get_default().is_none() {
        // Losing the race to another installer is fine.
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    }
}

pub(super) fn tcp_settings() -> TcpSettings {
    let settings = TcpSettings::default()
        .set_nodelay(true)
        .set_keepalive(socket2::TcpKeepalive::new().with_time(DEAD_PEER_TIMEOUT));
    #[cfg(target_os = "linux")]
    let settings = settings.set_user_timeout(DEAD_PEER_TIMEOUT);
    settings
}
