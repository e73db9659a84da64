//! Opens sessions, following redirects and rejecting read-only databases.
//!
//! The workarounds here are for `tiberius` 0.13.0.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pilotman_connect::{Resolver, connect_addresses, connect_timed_out, keep_alive};
use pilotman_core::backend::BackendError;
use pilotman_core::unstable::explain_refusal;
use pilotman_core::{Error, Result};
use pilotman_session::{EnvironmentCell, Tokens};
use tiberius::{AuthMethod, Config, EncryptionLevel, SqlBrowser};
use tokio::net::TcpStream;

use crate::driver::{Client, Row};
use crate::failure::{self, Failure};
use crate::options::{Login, MsSql};
use crate::prelogin::negotiate;
use crate::socket::Socket;
use crate::statements::IDENTITY;
use crate::wire::{self, Tiberius};

/// The engine editions of Azure SQL Database, Managed Instance, and SQL database in Fabric.
pub(crate) const AZURE_EDITIONS: [i64; 3] = [5, 8, 12];
/// The server truncates a session's `program_name` to this many characters.
const MAX_PROGRAM_NAME: usize = 128;
/// How many times a server may redirect the login.
const MAX_REDIRECTS: usize = 3;
/// The error number for a wrong user or password.
const LOGIN_FAILED: u32 = 18456;
/// The shortest TCP timeout for a vanished host.
const MIN_DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(4);
/// The longest keepalive time that Linux accepts.
const MAX_KEEPALIVE: Duration = Duration::from_secs(32_767);

/// Opens sessions, and holds the state that they share.
pub(crate) struct Connector {
    pub(crate) mssql: MsSql,
    pub(crate) environment: EnvironmentCell,
    pub(crate) tokens: Tokens,
    /// Whether this connector has ever opened a session.
    had_session: AtomicBool,
}

/// The identity of a session.
#[derive(Debug, Clone)]
pub(crate) struct Identity {
    /// The session id (SPID). The server reuses it after the session ends.
    pub(crate) id: i32,
    pub(crate) database: String,
    pub(crate) edition: i64,
    pub(crate) version: String,
    /// Whether the server has availability groups turned on, or is on Azure.
    pub(crate) has_replicas: bool,
    /// The login's default schema.
    pub(crate) schema: Option<String>,
}

impl Connector {
    pub(crate) fn new(mssql: MsSql) -> Self {
        Self { mssql, environment: EnvironmentCell::default(), tokens: Tokens::default(), had_session: false.into() }
    }

    async fn config(&self, redirect: Option<&(String, u16)>) -> Result<Config> {
        let mssql = &self.mssql;
        let mut config = Config::new();
        let (host, port) = match redirect {
            Some((host, port)) => (host.as_str(), Some(*port)),
            None => (mssql.host.name.as_str(), mssql.host.known_port()),
        };
        config.host(host);
        // Without this option, the driver queries the SQL Server Browser at one address after another, with no connect
        // timeout.
        config.multi_subnet_failover(true);
        match port {
            Some(port) => config.port(port),
            None => config.instance_name(mssql.host.instance.as_deref().unwrap_or_default()),
        }
        if let Some(database) = &mssql.database {
            config.database(database);
        }
        config.application_name(self.environment.get()?.labelled(&mssql.application_name, MAX_PROGRAM_NAME));
        // The server's views truncate lock names, possibly inside a surrogate pair.
        config.lossy_utf16_decoding(true);
        // The driver's timeouts would cut a wait for a lock short, so this crate enforces its own instead.
        config.command_timeout(None);
        config.handshake_timeout(None);
        config.authentication(match &mssql.login {
            Login::Missing => {
                return Err(Error::misconfigured("no login is set for SQL Server")
                    .with_advice("set a user and password, or a Microsoft Entra token"));
            }
            Login::Password(user, password) => AuthMethod::sql_server(user, password.read()?),
            Login::From(source) => {
                let (user, password) = source().await?;
                AuthMethod::sql_server(user, password)
            }
            Login::Token(source) => AuthMethod::aad_token(source().await?),
        });
        // This crate's `Transport` encrypts the connection, so the driver must not.
        config.encryption(EncryptionLevel::NotSupported);
        Ok(config)
    }

    /// Connects to one of the host's addresses. The listener of an availability group has several, of which only one
    /// answers.
    async fn connect_tcp(
        &self,
        resolver: &Resolver,
        config: &Config,
        redirect: Option<&(String, u16)>,
    ) -> Result<TcpStream> {
        let host = &self.mssql.host;
        let (name, port) = match (redirect, host.known_port()) {
            (Some((name, port)), _) => (without_instance(name), *port),
            (None, Some(port)) => (host.name.as_str(), port),
            (None, None) => {
                return TcpStream::connect_named(config)
                    .await
                    .map_err(|error| self.unreachable(redirect, std::io::Error::other(error.to_string())));
            }
        };
        let addresses = resolver.resolve(name, port).await?;
        connect_addresses(addresses).await.map_err(|error| self.unreachable(redirect, error))
    }

    fn unreachable(&self, redirect: Option<&(String, u16)>, error: std::io::Error) -> Error {
        Error::unsent(format!("{} can't be reached", self.describe(redirect)))
            .with_source(error)
            .with_advice("check the host and port, and that the server is running")
    }

    /// Names the server that is being contacted. A firewall may block the target of a redirect, but not the host.
    fn describe(&self, redirect: Option<&(String, u16)>) -> String {
        let host = &self.mssql.host;
        match redirect {
            Some((name, port)) => {
                format!("{}:{port} (redirected from {host})", failure::printable(without_instance(name)))
            }
            None => host.to_string(),
        }
    }

    /// Logs in, and follows the server's redirects. Stores the latest one in `redirect`.
    async fn log_in(&self, resolver: &Resolver, redirect: &mut Option<(String, u16)>) -> Result<Tiberius> {
        let tls = Arc::new(crate::tls::config(&self.mssql)?);
        for _ in 0..=MAX_REDIRECTS {
            let unreachable = |error| self.unreachable(redirect.as_ref(), error);
            let config = self.config(redirect.as_ref()).await?;
            let stream = self.connect_tcp(resolver, &config, redirect.as_ref()).await?;
            pilotman_connect::optional_setting(stream.set_nodelay(true));
            let heartbeat = self.mssql.sessions.heartbeat;
            // No heartbeat can be sent while the session waits for a lock.
            let period = heartbeat.min(MAX_KEEPALIVE);
            keep_alive(&stream, period / 2, (period * 2).max(MIN_DEAD_PEER_TIMEOUT)).map_err(unreachable)?;
            let socket = Socket::new(stream);
            let clock = self.environment.get()?.clock.clone();
            let name = redirect.as_ref().map_or(self.mssql.host.name.as_str(), |(host, _)| without_instance(host));
            let is_federated = matches!(self.mssql.login, Login::Token(_));
            let login = async {
                let transport = negotiate(socket.clone(), &self.mssql, tls.clone(), name, is_federated).await?;
                wire::log_in(config, transport, &socket, clock, heartbeat).await
            };
            match login.await {
                Ok(client) => return Ok(client),
                Err(Failure::Redirected(host, port)) => *redirect = Some((host, port)),
                Err(failure) => {
                    let password = match (&self.mssql.login, failure.number()) {
                        (Login::Password(_, password), Some(LOGIN_FAILED)) => password.read()?,
                        (Login::From(source), Some(LOGIN_FAILED)) => source().await?.1,
                        _ => String::new(),
                    };
                    return Err(explain_refusal(self.connect_error(failure), &password));
                }
            }
        }
        Err(self.connect_error(Failure::Redirected(String::new(), 0)))
    }

    fn connect_error(&self, failure: Failure) -> Error {
        failure::connect_error(&self.mssql.host.to_string(), failure, self.had_session.load(Ordering::Acquire))
    }

    /// Opens a session within the connect timeout.
    pub(crate) async fn open_session(&self) -> Result<(Tiberius, Identity)> {
        let limit = self.mssql.connect_timeout.limit();
        let resolver = Resolver::new(self.environment.get()?.clock.clone(), self.mssql.connect_timeout);
        let mut redirect = None;
        let opened = resolver.connect_within(limit, self.log_in_and_identify(&resolver, &mut redirect)).await;
        opened.unwrap_or_else(|| Err(connect_timed_out(&self.describe(redirect.as_ref()), limit)))
    }

    async fn log_in_and_identify(
        &self,
        resolver: &Resolver,
        redirect: &mut Option<(String, u16)>,
    ) -> Result<(Tiberius, Identity)> {
        let mut client = self.log_in(resolver, redirect).await?;
        let host = self.mssql.host.to_string();
        let rows = client.rows(IDENTITY, &[]).await.map_err(|failure| self.connect_error(failure))?;
        let (identity, updateability) = rows
            .first()
            .and_then(parse_identity)
            .ok_or_else(|| Error::unsent(format!("{host} returned no data about its session")))?;
        if updateability == "READ_ONLY" {
            return Err(failure::read_only_error(&host, &identity.database, self.had_session.load(Ordering::Acquire)));
        }
        self.had_session.store(true, Ordering::Release);
        Ok((client, identity))
    }
}

/// Strips the instance from `host\instance`, a form that occurs in Azure's redirects. Only the login message needs the
/// instance.
fn without_instance(server: &str) -> &str {
    server.split_once('\\').map_or(server, |(host, _)| host)
}

/// Parses the result of [`IDENTITY`]. The string is the database's updateability, such as `READ_ONLY`.
fn parse_identity(row: &Row) -> Option<(Identity, &str)> {
    let edition = row.get(3)?.number().unwrap_or(0);
    let identity = Identity {
        id: i32::try_from(row.first()?.number()?).ok()?,
        database: row.get(1)?.text()?.to_owned(),
        edition,
        version: row.get(4)?.text().unwrap_or_default().to_owned(),
        has_replicas: row.get(5)?.number() == Some(1) || AZURE_EDITIONS.contains(&edition),
        schema: row.get(6)?.text().map(str::to_owned),
    };
    Some((identity, row.get(2)?.text().unwrap_or_default()))
}
