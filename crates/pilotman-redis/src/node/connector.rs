//! Opens one connection to one server: the socket, TLS and the login.
//!
//! The workarounds here are for `redis` 1.8.7.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use pilotman_connect::{CertificateCheck, Resolver, install_crypto_provider, require_crypto_provider};
use pilotman_core::backend::BoxFuture;
use pilotman_core::unstable::explain_refusal;
use pilotman_core::{Error, Result};
use redis::aio::{AsyncPushSender, MultiplexedConnection};
use redis::io::tcp::{TcpSettings, socket2};
use redis::{
    AsyncConnectionConfig, ConnectionAddr, ConnectionInfo, IntoConnectionInfo, ProtocolVersion, RedisConnectionInfo,
    RedisError, RedisResult,
};
use rustls::pki_types::ServerName;
use tokio::io::AsyncReadExt;
use tokio_rustls::TlsConnector;

use super::socket::{self, Addresses};
use crate::failure::{self, connect_error, failed};
use crate::options::{Password, RedisNode, Tls};

/// The TCP timeout for an unreachable peer. It doesn't affect a frozen server, whose kernel still acknowledges packets.
const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(4);
/// The timeout for reconnecting to find out why a server closes new connections.
const REFUSAL_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The driver's queue is effectively unlimited, because requests that wait for room in it could be reordered. It still
/// can't grow forever: if a connection stops draining its queue, the connection is replaced.
const DRIVER_QUEUE_SIZE: usize = tokio::sync::Semaphore::MAX_PERMITS;

/// A connection, and the future that does its I/O. The future is `None` if the driver has already spawned it.
type Opened = (MultiplexedConnection, Option<BoxFuture<'static, ()>>);
/// The TLS client, and the name that the server's certificate must have.
type TlsClient = (TlsConnector, ServerName<'static>);

/// The settings for connecting to one server. Each connection attempt gets a new [`Target`].
pub(super) struct Connector {
    pub(super) info: ConnectionInfo,
    pub(super) password: Option<Password>,
    /// This crate performs the TLS handshake itself, because the driver takes no certificate verifier.
    tls: Option<Tls>,
    /// The server's name in messages.
    pub(super) server: String,
    resolver: Resolver,
}

/// The password, certificates and addresses for one connection attempt.
pub(super) struct Target {
    login: RedisConnectionInfo,
    tls: Option<TlsClient>,
    addresses: Addresses,
}

impl Connector {
    /// Returns a connector with the node's TLS settings and this login.
    pub(super) fn new(
        address: ConnectionAddr,
        spec: &RedisNode,
        resolver: &Resolver,
        username: Option<&str>,
        password: Option<&Password>,
    ) -> Result<Self> {
        let server = address.to_string();
        let mut settings = RedisConnectionInfo::default();
        if let Some(username) = username {
            settings = settings.set_username(username);
        }
        let info = address.into_connection_info().map_err(failed)?;
        let info = info.set_redis_settings(settings).set_tcp_settings(tcp_settings());
        Ok(Self { info, password: password.cloned(), tls: spec.tls.clone(), server, resolver: resolver.clone() })
    }

    /// Returns a connector with the node's TLS settings, login and database.
    pub(super) fn for_server(address: ConnectionAddr, spec: &RedisNode, resolver: &Resolver) -> Result<Self> {
        let connector = Self::new(address, spec, resolver, spec.username.as_deref(), spec.password.as_ref())?;
        let settings = connector.info.redis_settings().clone().set_db(spec.database.unwrap_or(0));
        Ok(Self { info: connector.info.set_redis_settings(settings), ..connector })
    }

    /// Returns a connector with the settings of a user-supplied client.
    pub(super) fn for_client(client: &redis::Client, resolver: &Resolver) -> Self {
        let info = client.get_connection_info().clone();
        Self { server: info.addr().to_string(), info, password: None, tls: None, resolver: resolver.clone() }
    }

    pub(super) fn is_tls(&self) -> bool {
        self.tls.is_some() || matches!(self.info.addr(), ConnectionAddr::TcpTls { .. })
    }

    /// Opens a connection that passes its push messages to `push`.
    pub(super) async fn open(&self, push: impl AsyncPushSender) -> Result<MultiplexedConnection> {
        let (connection, io) = self.open_with(&self.target().await?, config().set_push_sender(push)).await?;
        if let Some(io) = io {
            // The task ends with the last clone of the connection.
            tokio::spawn(io);
        }
        Ok(connection)
    }

    /// Reads the password and the certificates, and looks up the server's name.
    pub(super) async fn target(&self) -> Result<Target> {
        let mut login = self.info.redis_settings().clone();
        if let Some(password) = &self.password {
            login = login.set_password(password.read()?);
        }
        let tls = self.tls_client()?;
        let addresses = match self.info.addr() {
            ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } => {
                self.resolver.resolve(host, *port).await?
            }
            _ => Vec::new(),
        };
        Ok(Target { login, tls, addresses: Addresses(addresses) })
    }

    /// Opens a connection whose I/O the caller drives.
    pub(super) async fn open_with(&self, target: &Target, config: AsyncConnectionConfig) -> Result<Opened> {
        let login = &target.login;
        let mut error = match self.connect(target, login.clone().set_protocol(ProtocolVersion::RESP3), config).await {
            Ok(opened) => return Ok(opened),
            Err(error) => error,
        };
        if error.is_connection_dropped()
            && !error.is_connection_refusal()
            && let Ok(Some(refusal)) =
                tokio::time::timeout(REFUSAL_PROBE_TIMEOUT, self.probe_refusal_reason(target)).await
        {
            error = refusal;
        }
        let mut error = connect_error(error, &self.server, self.is_tls());
        if failure::is_login_rejected(&error) {
            error = explain_refusal(error, login.password().unwrap_or_default());
        }
        // The login may have failed because the password was being rotated, so the error is retryable.
        Err(if matches!(self.password, Some(Password::Rotating(_))) { error.retryable(true) } else { error })
    }

    fn tls_client(&self) -> Result<Option<TlsClient>> {
        // The driver makes the handshake for a user-supplied client, and takes no provider. It needs none if the
        // program has chosen native-tls.
        if matches!(self.info.addr(), ConnectionAddr::TcpTls { .. }) {
            install_crypto_provider();
        }
        let (Some(tls), ConnectionAddr::Tcp(host, _)) = (&self.tls, self.info.addr()) else { return Ok(None) };
        require_crypto_provider("redis:// instead of rediss://")?;
        let name = ServerName::try_from(tls.server_name.as_ref().unwrap_or(host).clone()).map_err(|_| {
            Error::misconfigured("the TLS server name is invalid")
                .with_advice("set server-name to a DNS name or an IP address")
        })?;
        match tls.certificates.config(CertificateCheck::AuthorityAndName, rustls::DEFAULT_VERSIONS) {
            Ok(config) => Ok(Some((Arc::new(config).into(), name))),
            Err(error) if error.advice().is_none() => Err(error.with_advice("check ca-file, cert-file and key-file")),
            Err(error) => Err(error),
        }
    }

    async fn connect(
        &self,
        target: &Target,
        login: RedisConnectionInfo,
        config: AsyncConnectionConfig,
    ) -> RedisResult<Opened> {
        match (socket::connect(&self.info, &target.addresses).await?, &target.tls) {
            (Some(socket), Some((tls, name))) => {
                let stream = Box::pin(tls.connect(name.clone(), socket)).await?;
                let (connection, io) = MultiplexedConnection::new_with_config(&login, Box::new(stream), config).await?;
                Ok((connection, Some(Box::pin(io))))
            }
            (Some(socket), None) => {
                let (connection, io) = MultiplexedConnection::new_with_config(&login, socket, config).await?;
                Ok((connection, Some(Box::pin(io))))
            }
            (None, _) => {
                let client = redis::Client::open(self.info.clone().set_redis_settings(login))?;
                let config = config.set_dns_resolver(target.addresses.clone());
                Ok((client.get_multiplexed_async_connection_with_config(&config).await?, None))
            }
        }
    }

    /// Reconnects to find out why the server closes new connections.
    async fn probe_refusal_reason(&self, target: &Target) -> Option<RedisError> {
        if let Some((tls, name)) = &target.tls {
            // With TLS 1.3, the server rejects a client certificate only after the handshake, by sending an alert. A
            // write could fail before we read that alert, so only read here.
            let socket = socket::connect(&self.info, &target.addresses).await.ok()??;
            if let Err(error) = tls.connect(name.clone(), socket).await.ok()?.read_u8().await {
                return (error.kind() == io::ErrorKind::InvalidData).then(|| error.into());
            }
        }
        // The driver pipelines its login commands, and discards the server's error if the other commands get no reply.
        // So send only one command.
        let no_login = RedisConnectionInfo::default().set_skip_set_lib_name();
        let error =
            self.connect(target, no_login.clone().set_protocol(ProtocolVersion::RESP3), config()).await.err()?;
        if !error.is_connection_dropped() {
            return matches!(failure::code(&error), Some("DENIED" | "MAXCLIENTS")).then_some(error);
        }
        // A proxy such as twemproxy hangs up on a command that it lacks. Unlike a server that is going down, it answers
        // another command on the same connection.
        let (mut connection, io) = self.connect(target, no_login, config()).await.ok()?;
        let hangs_up_on_hello = async {
            connection.send_packed_command(&redis::cmd("PING")).await.ok()?;
            let error = connection.send_packed_command(redis::cmd("HELLO").arg(3)).await.err()?;
            error.is_connection_dropped().then(|| (redis::ErrorKind::RESP3NotSupported, "it hangs up").into())
        };
        let io = async {
            if let Some(io) = io {
                io.await;
            }
            std::future::pending().await
        };
        tokio::select! {
            refusal = hangs_up_on_hello => refusal,
            never = io => never,
        }
    }
}

/// Returns the driver's connection settings. This crate enforces the timeouts itself.
fn config() -> AsyncConnectionConfig {
    AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None)
        .set_pipeline_buffer_size(DRIVER_QUEUE_SIZE)
}

fn tcp_settings() -> TcpSettings {
    let settings = TcpSettings::default()
        .set_nodelay(true)
        .set_keepalive(socket2::TcpKeepalive::new().with_time(DEAD_PEER_TIMEOUT));
    #[cfg(target_os = "linux")]
    let settings = settings.set_user_timeout(DEAD_PEER_TIMEOUT);
    settings
}
