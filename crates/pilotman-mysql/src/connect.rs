//! Opens and configures sessions, and rejects replicas, outdated servers and untrusted proxies.

pub(crate) mod failover;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use pilotman_connect::Host;
use pilotman_connect::unstable::Rivals;
use pilotman_core::backend::{BackendError, Cause};
use pilotman_core::clock::Time;
use pilotman_core::{Error, Result};
use pilotman_session::unstable::PrimarySearch;
use pilotman_session::unstable::table::TableCheck;
use pilotman_session::{EnvironmentCell, Tokens};

use self::failover::MySqlLogin;
use crate::cluster;
use crate::control::shared::{self, SharedControl};
use crate::failure::{self, catch_panic};
use crate::login::{Transport, log_out};
use crate::options::MySql;
use crate::session::rows_of_each;
use crate::statements::{check_session, is_on, number, text};
use crate::stranded::HoldCounts;
use crate::tidb::TidbLimit;
use crate::variables::{self, Variables};

/// The `wait_timeout` of sessions, in seconds. About 24 days: the longest value that works on every platform.
pub(crate) const IDLE_TIMEOUT_SECONDS: usize = 2_147_483;
/// Overrides a server-wide limit on the rows of a result.
pub(crate) const SET_NO_ROW_LIMIT: &str = "SET SESSION sql_select_limit=4294967295";
/// The server's `init_connect` may have begun a transaction, in which no token or record would be committed. Turning
/// `autocommit` off and on again ends it, whatever `completion_type` says.
const STOP_AUTOCOMMIT: &str = "SET SESSION autocommit=0";
const IDENTITY_QUERY: &str = "SELECT CONNECTION_ID(), VERSION(), @@global.read_only, @@global.innodb_read_only, \
                        (SELECT HOST FROM information_schema.PROCESSLIST WHERE ID=CONNECTION_ID()), \
                        UNIX_TIMESTAMP(), @@global.server_id, @@global.hostname, \
                        CONCAT_WS(' ',@@global.server_id,@@global.hostname,@@global.port) LIMIT 1";

/// The state that sessions share.
pub(crate) struct Connector {
    pub(crate) mysql: MySql,
    pub(crate) environment: EnvironmentCell,
    pub(crate) tokens: TokenHistory,
    pub(crate) control: SharedControl,
    /// The latest snapshot of the server's process list. All waits share it to check that their sessions are alive.
    pub(crate) snapshot: tokio::sync::Mutex<Option<ProcessList>>,
    /// For each server, the transport (unencrypted, or this crate's TLS tunnel) that last worked after the driver's TLS
    /// had failed. Later logins try it first, because the server logs each failed handshake and counts it towards
    /// `max_connect_errors`.
    pub(crate) fallbacks: Mutex<Vec<(Server, Transport)>>,
    /// Whether the latest login failed to read the password.
    pub(crate) is_password_unreadable: AtomicBool,
    pub(crate) hold_counts: HoldCounts,
    pub(crate) table_check: Arc<TableCheck>,
    pub(crate) tidb: TidbLimit,
    pub(crate) rivals: Rivals,
    primary_search: Arc<PrimarySearch>,
    /// Whether a session has been opened, which shows that the URL doesn't name a replica.
    had_session: AtomicBool,
}

/// What this process knows about the token table. All sessions share this state.
#[derive(Debug, Default)]
pub(crate) struct TokenHistory {
    /// The lock name and value of the greatest token that this process has received.
    last: Mutex<Option<(String, u64)>>,
    /// Records whether the table has lost tokens that this process received.
    pub(crate) gaps: Tokens,
}

impl TokenHistory {
    pub(crate) fn last(&self) -> Option<(String, u64)> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn record_token(&self, name: &str, token: u64) {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        if last.as_ref().is_none_or(|(_, last)| *last < token) {
            *last = Some((name.to_owned(), token));
        }
    }
}

/// A snapshot of a server's process list.
pub(crate) struct ProcessList {
    pub(crate) server: Server,
    pub(crate) taken_at: Time,
    /// Each session's client address and current command, by connection id.
    pub(crate) sessions: HashMap<u64, (String, String)>,
}

/// A host name and one of its resolved addresses. Each address may be a different server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Server {
    pub(crate) host: Host,
    pub(crate) address: Option<SocketAddr>,
}

/// The identity of a session.
#[derive(Debug, Clone)]
pub(crate) struct Identity {
    /// The connection id, which is unique until the server restarts.
    pub(crate) id: u64,
    /// The client's host and port, if any. They distinguish this session from a later one that reuses the id.
    pub(crate) client: String,
    /// The start of the session, in seconds since 1970 by the server's clock.
    pub(crate) began_seconds: u64,
    /// The server's `server_id` and `hostname`, which distinguish the servers behind one address.
    pub(crate) server_name: [Option<String>; 2],
    /// The same with its port, which also distinguishes the servers of one machine.
    server_id: Option<String>,
    pub(crate) is_mariadb: bool,
    /// Whether a proxy was found to give the session to other clients.
    pub(crate) is_shared: bool,
    /// Whether the next attempt must first check that the server is in no cluster.
    pub(crate) may_be_in_cluster: bool,
}

impl Connector {
    pub(crate) fn new(mysql: MySql) -> Self {
        Self {
            table_check: TableCheck::new(mysql.has_chosen_scope),
            mysql,
            environment: EnvironmentCell::default(),
            tokens: TokenHistory::default(),
            control: SharedControl::default(),
            snapshot: tokio::sync::Mutex::default(),
            fallbacks: Mutex::default(),
            is_password_unreadable: AtomicBool::new(false),
            hold_counts: HoldCounts::default(),
            tidb: TidbLimit::default(),
            rivals: Rivals::default(),
            primary_search: Arc::default(),
            had_session: AtomicBool::new(false),
        }
    }

    /// Connects to the first host that accepts a session. Also returns an error if the session must grant no lock.
    pub(crate) async fn connect_to_any_host(self: &Arc<Self>) -> Result<(MySqlLogin, Option<Error>)> {
        let connector = self.clone();
        let open = move |host, address| {
            let login = connector.clone().open_session(Server { host, address });
            async move { login.await.map(|(server, conn, identity)| MySqlLogin(server, conn, identity)) }
        };
        let clock = &self.environment.get()?.clock;
        Box::pin(self.rivals.connect(clock, &self.mysql.hosts, self.mysql.connect_timeout, open)).await
    }

    pub(crate) async fn open_session(self: Arc<Self>, server: Server) -> Result<(Server, Conn, Identity)> {
        Box::pin(shared::reserve(&self, &server)).await?;
        let login = self.log_in(&server).await;
        self.control.note_login(&login);
        let mut conn = login?;
        let host = &server.host;
        let failed = |error| failure::connect_error(&host.to_string(), &self.mysql.user_name(), error);
        // The settings go out with the identity query, for the version in the handshake. MariaDB's begin at 10.
        let announced = <[u16; 3]>::from(conn.server_version()).map(u32::from);
        let early_settings = self.settings(announced, announced[0] >= 10);
        let mut sql = vec![IDENTITY_QUERY.to_owned()];
        if !self.mysql.trusts_proxy {
            // The check keeps the settings from the other clients of a proxy.
            sql.push(check_session(conn.id().into()));
            sql.extend(early_settings.clone());
            sql.push(variables::query());
            sql.extend(self.neighbour_statements());
        }
        let mut results = rows_of_each(&mut conn, &sql).await.into_iter();
        let row = next_row(&mut results).map_err(failed)?;
        let not_mysql =
            || Error::misconfigured(format!("{host} is not a MySQL or MariaDB server")).with_advice("check the port");
        let mut row = row.ok_or_else(not_mysql)?;
        let id = number(&row, 0).ok_or_else(not_mysql)?;
        let version = text(&row, 1).ok_or_else(not_mysql)?;
        let is_mariadb = version.to_ascii_lowercase().contains("mariadb");
        self.check_version(host, &version, is_mariadb)?;
        if is_on(&row, 2) || is_on(&row, 3) {
            log_out(conn).await;
            let error = failure::read_only_error(&host.to_string());
            return Err(if self.had_session.load(Ordering::Relaxed) {
                error.with_cause(Cause::OldPrimary)
            } else {
                error
            });
        }
        // Behind a proxy, the connection id differs from the id in the handshake. The handshake contains only the low
        // 32 bits.
        if !self.mysql.trusts_proxy && (id & u64::from(u32::MAX)) != u64::from(conn.id()) {
            return Err(Error::misconfigured(format!(
                "{host} is behind a proxy, which may give a session's locks to others"
            ))
            .with_advice(
                "connect to the server itself; if the proxy gives each connection its own session, always on the \
                 same server, set proxy=session",
            ));
        }
        let settings = self.settings(version_numbers(&version), is_mariadb);
        let has_early_settings = matches!(results.nth(settings.len()), Some(Ok(_)));
        if settings != early_settings || !has_early_settings {
            catch_panic(conn.query_drop(settings.join(";"))).await.map_err(failed)?;
        }
        if self.mysql.trusts_proxy {
            // Read the identity again: a proxy might not assign a session until the client changes a setting.
            let sql = [vec![IDENTITY_QUERY.to_owned(), variables::query()], self.neighbour_statements()].concat();
            results = rows_of_each(&mut conn, &sql).await.into_iter();
            row = next_row(&mut results).map_err(failed)?.ok_or_else(not_mysql)?;
        }
        self.note_neighbours(results.as_slice());
        let variables = results.next().and_then(Variables::new);
        self.tidb.note_login(&version, variables.as_ref());
        let may_be_in_cluster = cluster::is_possible(variables.as_ref());
        let (id, began_seconds) = number(&row, 0).zip(number(&row, 5)).ok_or_else(not_mysql)?;
        let client = text(&row, 4).unwrap_or_default();
        let server_name = [text(&row, 6), text(&row, 7)];
        let server_id = text(&row, 8);
        let identity = Identity {
            id,
            client,
            began_seconds,
            server_name,
            server_id,
            is_mariadb,
            is_shared: false,
            may_be_in_cluster,
        };
        self.had_session.store(true, Ordering::Relaxed);
        Ok((server, conn, identity))
    }

    /// Returns the statements that configure a session on this version.
    fn settings(&self, version: [u32; 3], is_mariadb: bool) -> [String; 2] {
        let disable_statement_timeout = if is_mariadb && version >= [10, 1, 1] {
            ", SESSION max_statement_time=0"
        } else if !is_mariadb && version >= [5, 7, 8] {
            ", SESSION max_execution_time=0"
        } else {
            ""
        };
        // If somebody has locked the token table, the token request must fail before a missed heartbeat ends the
        // session and its holds.
        let lock_timeout = (self.mysql.sessions.heartbeat / 2).as_secs().max(1);
        let set = format!(
            "{SET_NO_ROW_LIMIT}, SESSION wait_timeout={IDLE_TIMEOUT_SECONDS}, \
             SESSION interactive_timeout={IDLE_TIMEOUT_SECONDS}, \
             SESSION autocommit=1, SESSION lock_wait_timeout={lock_timeout}, \
             SESSION innodb_lock_wait_timeout={lock_timeout}{disable_statement_timeout}"
        );
        [STOP_AUTOCOMMIT.to_owned(), set]
    }

    /// Rejects old versions, in which a second `GET_LOCK` releases the session's first lock.
    fn check_version(&self, host: &Host, version: &str, is_mariadb: bool) -> Result<()> {
        let needed = if is_mariadb { [10, 0, 2] } else { [5, 7, 5] };
        if version_numbers(version) >= needed {
            return Ok(());
        }
        let [major, minor, patch] = needed;
        Err(Error::misconfigured(format!("{host} is too old to hold several locks in a session"))
            .with_advice(format!("use version {major}.{minor}.{patch} or newer")))
    }
}

/// Returns the first row of the next result.
fn next_row(results: &mut impl Iterator<Item = mysql_async::Result<Vec<Row>>>) -> mysql_async::Result<Option<Row>> {
    Ok(results.next().transpose()?.and_then(|rows| rows.into_iter().next()))
}

/// Returns the numbers at the start of a version. Some servers add the prefix `5.5.5-` for old clients.
pub(crate) fn version_numbers(version: &str) -> [u32; 3] {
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
        for (version, is_mariadb, is_accepted) in [
            ("5.7.4", false, false),
            ("5.7.5", false, true),
            ("9.7.4", false, true),
            ("10.0.1-MariaDB", true, false),
            ("10.0.2-MariaDB", true, true),
        ] {
            assert_eq!(connector.check_version(&host, version, is_mariadb).is_ok(), is_accepted, "{version}");
        }
    }
}
