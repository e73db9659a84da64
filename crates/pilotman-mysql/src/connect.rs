//! Opens sessions.

use std::fmt;
use std::future::Future;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Opts, OptsBuilder, Row, SslOpts};
use pilotman_core::backend::{BoxFuture, Environment};
use pilotman_core::clock::Sleep;
use pilotman_core::{Error, ErrorKind, Result};
use pilotman_session::{Driver, Source, first_success};

use crate::control::Watch;
use crate::options::{Host, MySql, TlsMode};
use crate::panics::catch_panic;
use crate::session::MySqlSession;
use crate::statements::{is_on, number, text};
use crate::tokens::TokenHistory;
use crate::{failure, inspect, tls};

/// No timeout of the server may end an idle session or a wait. 24 days is the longest that the server accepts on all
/// platforms.
const SETTINGS: &str = "SET SESSION wait_timeout=2147483, SESSION interactive_timeout=2147483, SESSION autocommit=1";
const IDENTITY: &str = "SELECT CONNECTION_ID(), VERSION(), @@global.read_only, @@global.innodb_read_only, \
                        (SELECT HOST FROM information_schema.PROCESSLIST WHERE ID=CONNECTION_ID())";
/// The largest packet that the driver sends and accepts. By default, it would ask the server.
const MAX_PACKET: usize = 16 << 20;

/// How long to wait for an address or a host before the next one is tried as well.
const ADDRESS_HEAD_START: Duration = Duration::from_millis(250);
const HOST_HEAD_START: Duration = Duration::from_millis(1000);

/// Opens sessions for [`Sessions`](pilotman_session::Sessions). Cheap to clone.
#[derive(Clone)]
pub(crate) struct MySqlDriver(pub(crate) Arc<Connector>);

/// The state that sessions share.
pub(crate) struct Connector {
    pub(crate) mysql: MySql,
    pub(crate) environment: OnceLock<Environment>,
    pub(crate) tokens: TokenHistory,
    /// Checks sessions that wait.
    pub(crate) watch: Watch,
}

/// A host at one of its addresses. Another address may belong to another server.
#[derive(Debug, Clone)]
pub(crate) struct Server {
    pub(crate) host: Host,
    address: Option<IpAddr>,
}

/// The identity of a session.
#[derive(Debug, Clone)]
pub(crate) struct Identity {
    /// The session's number, which is unique until the server restarts.
    pub(crate) id: u64,
    /// The client's host, and port if it has one. It tells sessions with the same number apart.
    pub(crate) client: String,
    pub(crate) is_mariadb: bool,
}

impl fmt::Debug for MySqlDriver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.mysql.fmt(f)
    }
}

impl Driver for MySqlDriver {
    type Session = MySqlSession;

    fn connect(&self) -> BoxFuture<'_, Result<MySqlSession>> {
        Box::pin(self.0.any_host())
    }

    fn allows_inline(&self) -> bool {
        true
    }
}

impl Connector {
    pub(crate) fn new(mysql: MySql) -> Self {
        Self { mysql, environment: OnceLock::new(), tokens: TokenHistory::default(), watch: Watch::default() }
    }

    pub(crate) fn environment(&self) -> Result<&Environment> {
        self.environment
            .get()
            .ok_or_else(|| Error::new(ErrorKind::Internal, "the backend was used before its engine started it"))
    }

    /// Runs `work` with a time limit.
    pub(crate) async fn within<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = Result<T>>,
        late: impl FnOnce() -> Error,
    ) -> Result<T> {
        let timer = Sleep::new(self.environment()?.clock.clone(), limit);
        tokio::select! {
            biased;
            done = work => done,
            () = timer => Err(late()),
        }
    }

    /// Opens a session on the first host that accepts it.
    async fn any_host(self: &Arc<Self>) -> Result<MySqlSession> {
        let clock = self.environment()?.clock.clone();
        let open = |host| self.clone().one_host(host);
        let opened = first_success(&clock, self.mysql.hosts.clone(), HOST_HEAD_START, open).await;
        opened.unwrap_or_else(|| Err(Error::misconfigured("no MySQL host is set")))
    }

    async fn one_host(self: Arc<Self>, host: Host) -> Result<MySqlSession> {
        let limit = self.mysql.connect_timeout;
        let late = || {
            Error::unavailable(format!("can't open a session on {host} within {limit:?}"))
                .with_advice("check that the host is reachable and its server responds")
                .no_effect(true)
        };
        self.within(limit, self.any_address(&host), late).await
    }

    /// Opens a session at the first address of the host that accepts it.
    async fn any_address(self: &Arc<Self>, host: &Host) -> Result<MySqlSession> {
        let begin = |address: Option<IpAddr>| self.clone().begin(Server { host: host.clone(), address });
        let Host::Tcp(name, port) = host else { return begin(None).await };
        let unknown = || {
            Error::unavailable(format!("can't resolve the address of {host}"))
                .with_advice("check the host name, and that this machine can resolve it")
                .no_effect(true)
        };
        let found = tokio::net::lookup_host((name.as_str(), *port)).await;
        let addresses: Vec<_> =
            found.map_err(|error| unknown().with_source(error))?.map(|address| Some(address.ip())).collect();
        let clock = self.environment()?.clock.clone();
        first_success(&clock, addresses, ADDRESS_HEAD_START, begin).await.unwrap_or_else(|| Err(unknown()))
    }

    fn options(&self, server: &Server, tls: Option<SslOpts>) -> Result<Opts> {
        let mysql = &self.mysql;
        let password = mysql.password.as_ref().map(Source::read).transpose()?;
        let builder = OptsBuilder::default()
            .user(Some(mysql.user_name()))
            .pass(password)
            .db_name(mysql.database.clone())
            .connect_attribute("program_name", mysql.application_name.clone())
            .connect_attribute(inspect::LABELS, self.environment()?.labels())
            .prefer_socket(false)
            .stmt_cache_size(0)
            .tcp_keepalive(Some(Duration::from_secs(10)))
            .max_allowed_packet(Some(MAX_PACKET))
            .wait_timeout(Some(2_147_483));
        Ok(match &server.host {
            Host::Tcp(host, port) => {
                let addresses = server.address.map(|address| vec![address]);
                builder.ip_or_hostname(host.clone()).resolved_ips(addresses).tcp_port(*port).ssl_opts(tls)
            }
            Host::Unix(path) => builder.socket(Some(path.clone())),
        }
        .into())
    }

    /// Opens a connection without checking what kind of server answers.
    pub(crate) async fn log_in(&self, server: &Server) -> Result<Conn> {
        let tls = match server.host {
            Host::Tcp(..) => tls::options(&self.mysql)?,
            Host::Unix(_) => None,
        };
        let offers = tls.is_some() && self.mysql.tls == TlsMode::Prefer;
        let connected = match catch_panic(Conn::new(self.options(server, tls)?)).await {
            // Like other clients, connect without TLS, because this mode checks nothing anyway.
            Err(error) if offers && failure::is_tls(&error) => {
                catch_panic(Conn::new(self.options(server, None)?)).await
            }
            connected => connected,
        };
        connected.map_err(|error| failure::of_connecting(&server.host.to_string(), &self.mysql.user_name(), error))
    }

    async fn begin(self: Arc<Self>, server: Server) -> Result<MySqlSession> {
        let (mut conn, host) = (self.log_in(&server).await?, &server.host);
        let failed = |error| failure::of_connecting(&host.to_string(), &self.mysql.user_name(), error);
        let row: Option<Row> = catch_panic(conn.query_first(IDENTITY)).await.map_err(failed)?;
        let not_mysql = || {
            Error::misconfigured(format!("{host} is not a MySQL or MariaDB server"))
                .with_advice("check the port")
                .no_effect(true)
        };
        let row = row.ok_or_else(not_mysql)?;
        let (id, version) = (number(&row, 0).ok_or_else(not_mysql)?, text(&row, 1).ok_or_else(not_mysql)?);
        let is_mariadb = version.to_ascii_lowercase().contains("mariadb");
        self.refuse_old(host, &version, is_mariadb)?;
        if is_on(&row, 2) || is_on(&row, 3) {
            return Err(failure::is_read_only(&host.to_string()));
        }
        // The server's first message contains only 32 bits of the number.
        if !self.mysql.trusts_proxy && (id & u64::from(u32::MAX)) != u64::from(conn.id()) {
            return Err(Error::misconfigured(format!(
                "{host} is behind a proxy, which may give a session's locks to others"
            ))
            .with_advice(
                "connect to the server itself; if the proxy gives each connection its own session, always on the same \
                     server, set proxy=session",
            )
            .no_effect(true));
        }
        let unlimited = if is_mariadb { "max_statement_time=0" } else { "max_execution_time=0" };
        // If somebody has locked the token table, fail before the heartbeat ends the session and its holds.
        let lock_timeout = (self.mysql.sessions.heartbeat / 2).as_secs().max(1);
        let lock_timeout =
            format!("SESSION lock_wait_timeout={lock_timeout}, SESSION innodb_lock_wait_timeout={lock_timeout}");
        catch_panic(conn.query_drop(format!("{SETTINGS}, SESSION {unlimited}, {lock_timeout}")))
            .await
            .map_err(failed)?;
        let identity = Identity { id, client: text(&row, 4).unwrap_or_default(), is_mariadb };
        Ok(MySqlSession::new(self, server, conn, identity))
    }

    /// Older versions release the first lock of a session with the second `GET_LOCK`.
    fn refuse_old(&self, host: &Host, version: &str, is_mariadb: bool) -> Result<()> {
        let needed = if is_mariadb { [10, 0, 2] } else { [5, 7, 5] };
        if version_numbers(version) >= needed {
            return Ok(());
        }
        let [major, minor, patch] = needed;
        Err(Error::misconfigured(format!("{host} is too old to hold several locks in a session"))
            .with_advice(format!("use version {major}.{minor}.{patch} or newer"))
            .no_effect(true))
    }
}

/// Returns the numbers at the start of a version. Some servers add the prefix `5.5.5-` for old clients.
fn version_numbers(version: &str) -> [u32; 3] {
    let version = version.strip_prefix("5.5.5-").unwrap_or(version);
    let mut numbers = version.split(|c: char| !c.is_ascii_digit()).map(|part| part.parse().unwrap_or(0));
    [(); 3].map(|()| numbers.next().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_read() {
        assert_eq!(version_numbers("9.7.4"), [9, 7, 4]);
        assert_eq!(version_numbers("10.11.19-MariaDB-0+deb12u1"), [10, 11, 19]);
        assert_eq!(version_numbers("5.5.5-10.4.1-MariaDB"), [10, 4, 1]);
        assert_eq!(version_numbers("8.0"), [8, 0, 0]);
        assert_eq!(version_numbers("x"), [0, 0, 0]);
    }

    #[test]
    fn too_old_servers_are_refused() {
        let connector = Connector::new(MySql::host("h").unwrap());
        let host = Host::Tcp("h".into(), 1);
        for (version, is_mariadb, fine) in [
            ("5.7.4", false, false),
            ("5.7.5", false, true),
            ("9.7.4", false, true),
            ("10.0.1-MariaDB", true, false),
            ("10.0.2-MariaDB", true, true),
        ] {
            assert_eq!(connector.refuse_old(&host, version, is_mariadb).is_ok(), fine, "{version}");
        }
    }
}
