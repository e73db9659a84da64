//! Configures a new session, and rejects standbys and unsafe poolers.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{join5, try_join};
use pilotman_connect::Host;
use pilotman_core::backend::within;
use pilotman_core::unstable::logs;
use pilotman_core::{Error, ErrorKind, Result};
use pilotman_session::unstable::SERVER_KIND;
use pilotman_session::unstable::server_state::{MAY_READ_CATALOG, Sight, override_own_setting};
use tokio_postgres::{Client, SimpleQueryMessage};

use super::{Connection, Connector, Identity};
use crate::options::Scope;
use crate::session::server_check::ServerState;
use crate::statements::{VERSION_14, VERSION_17, first_row, keepalives, on_primary, rows};
use crate::wire::SessionKey;
use crate::{failure, pooler};

/// Session settings that disable the server's timeouts. [`Connector::configure`] adds those of newer versions.
const SETTINGS: &str = "set lock_timeout=0;set statement_timeout=0;set idle_in_transaction_session_timeout=0;\
                        set synchronous_commit=on;set client_min_messages=notice";

/// The time limit for the extra connection that tests whether a pooler shares sessions between clients.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Begins each query of the setup. The role's default isolation level may be *serializable*, which a standby refuses. A
/// serializable transaction that is read-only and deferrable also waits for other clients' transactions.
pub(crate) const READ_COMMITTED: &str = "set transaction isolation level read committed;";

const IDENTITY_COLUMNS: &str = "pg_catalog.pg_backend_pid(), pg_catalog.current_setting('server_version_num'), \
                        (extract(epoch from pg_catalog.clock_timestamp())*1000000)::int8, \
                        (select backend_start::text from pg_catalog.pg_stat_activity \
                        where pid=pg_catalog.pg_backend_pid()), \
                        pg_catalog.current_setting('default_transaction_read_only')";

/// Returns the major version of a `server_version` such as `15.4 (Debian)`, in the form of `server_version_num`.
pub(super) fn parse_major_version(version: &str) -> Option<i32> {
    version.split(|c: char| !c.is_ascii_digit()).next()?.parse::<i32>().ok()?.checked_mul(10_000)
}

impl Connector {
    /// Identifies the server process, and applies the session's settings. That takes one round trip, or two if the
    /// options allow a pooler.
    pub(super) async fn set_up_session(
        &self,
        host: &Host,
        connection: &Connection,
        key: Option<SessionKey>,
        address: Option<SocketAddr>,
    ) -> Result<Identity> {
        let client = &connection.client;
        let scope = self.postgres.scope;
        let failed = |error| failure::connect_error(&host.to_string(), "", error);
        let identify = self.identify(host, client, key, address);
        let refuses_poolers = scope == Scope::Session && !self.postgres.trusts_pooler;
        if refuses_poolers
            && let Some(key) = key
            && let Some(version) = connection.announced_version
        {
            // The settings go out before the identity is known. The guard keeps them from a pooler's other clients.
            let guard = format!("{READ_COMMITTED}{}", pooler::check_process(key.process(), ""));
            // The errors of `identify` come first, because they name the cause.
            let configure = async { Ok(self.configure(client, version, &guard).await) };
            let (identity, configured) = try_join(identify, configure).await?;
            return configured.map(|()| identity).map_err(failed);
        }
        let identity = identify.await?;
        if scope == Scope::Session && identity.is_pooled() {
            if !self.is_pooler_checked.load(Ordering::Acquire)
                && self.is_server_process_shared(host, address, identity.process).await?
            {
                return Err(failure::shared_session());
            }
            self.is_pooler_checked.store(true, Ordering::Release);
        }
        // Behind a pooler in transaction mode, session settings would affect other clients.
        if scope == Scope::Session || !identity.is_pooled() {
            self.configure(client, identity.version, "").await.map_err(failed)?;
        }
        Ok(identity)
    }

    /// Reads the identity of the server process. Fails if the server or a pooler in front of it can't keep locks.
    async fn identify(
        &self,
        host: &Host,
        client: &Client,
        key: Option<SessionKey>,
        address: Option<SocketAddr>,
    ) -> Result<Identity> {
        let messages = self.query_identity(client).await;
        let messages = messages.map_err(|error| failure::connect_error(&host.to_string(), "", error))?;
        let row = first_row(&messages);
        let column = |index: usize| row.and_then(|row| row.get(index)).unwrap_or_default();
        let number = |index: usize| column(index).parse::<i32>();
        let (Ok(process), Ok(version)) = (number(1), number(2)) else {
            return Err(Error::new(ErrorKind::Internal, format!("{host} returned no data about its session")));
        };
        failure::check_server_kind(column(0), host)?;
        if self.postgres.skips_read_only && column(5) == "on" {
            return Err(failure::not_primary(format!("{host} is read-only, but target_session_attrs is read-write")));
        }
        let started = column(4).to_owned();
        let began_micros = column(3).parse().unwrap_or(0);
        let server_row = rows(&messages).nth(1);
        let server = server_row.map(ServerState::parse);
        let may_read_catalog = server_row.and_then(|row| row.get(ServerState::COLUMNS)) == Some("t");
        let sight = if may_read_catalog { Sight::Catalog } else { Sight::Connection };
        let identity = Identity { process, started, began_micros, server, sight, version, key, address };
        if self.postgres.scope == Scope::Session && identity.is_pooled() && !self.postgres.trusts_pooler {
            return Err(Error::misconfigured(format!(
                "{host} is behind a pooler, which may give a session's locks to others"
            ))
            .with_advice(
                "connect to the server itself, or hold locks in transactions (scope=transaction); if the pooler gives \
                 each connection a server session of its own (pool_mode=session), set pooler=session",
            ));
        }
        Ok(identity)
    }

    /// Returns a row about the session, and one about the server unless the role can't read that.
    async fn query_identity(&self, client: &Client) -> Result<Vec<SimpleQueryMessage>, tokio_postgres::Error> {
        let session = format!("{READ_COMMITTED}select {SERVER_KIND}, {IDENTITY_COLUMNS}");
        let server = format!("{},{MAY_READ_CATALOG}", self.state_query(Sight::Connection));
        match client.simple_query(&format!("{session};{server}")).await {
            Err(error) if error.code().is_some_and(failure::is_permanent) => {
                logs::debug!(%error, "can't read the server's state");
                client.simple_query(&session).await
            }
            answer => answer,
        }
    }

    /// Applies the session's settings, and checks the token sequence if it will be needed. The driver pipelines these
    /// requests. Each begins with the statements of `guard`.
    async fn configure(&self, client: &Client, version: i32, guard: &str) -> Result<(), tokio_postgres::Error> {
        let settings_14 = if version >= VERSION_14 { ";set idle_session_timeout=0" } else { "" };
        let settings_17 = if version >= VERSION_17 { ";set transaction_timeout=0" } else { "" };
        let keepalives = keepalives("set", &self.postgres.sessions);
        let waiver = if self.allows_read_only() { ";set default_transaction_read_only=off" } else { "" };
        let settings = format!("{guard}{SETTINGS}{keepalives}{settings_14}{settings_17}{waiver}");
        let own_setting = async {
            // The server's setting stays, so that the session notices a switchover, and doesn't write after it.
            if let Err(error) =
                client.batch_execute(&format!("{READ_COMMITTED}{guard}{}", override_own_setting())).await
            {
                logs::debug!(%error, "can't see whether the role is read-only");
            }
        };
        let optional_setting = async {
            // Not all operating systems support this setting.
            let sql = format!("{guard}set client_connection_check_interval=2000");
            if version >= VERSION_14
                && let Err(error) = client.batch_execute(&sql).await
            {
                logs::debug!(%error, "the server doesn't support a setting");
            }
        };
        let sequence = async {
            // If the sequence is missing or unsuitable, the first token request checks again, and deals with that.
            if self.sequence.is_wanted.load(Ordering::Relaxed)
                && !self.sequence.is_validated.load(Ordering::Acquire)
                && let Ok(found) = client.simple_query(&on_primary(&format!("{guard}{}", self.sequence_query()))).await
            {
                self.sequence.validate(&found);
            }
        };
        let lock_table = self.probe_lock_table(client, guard);
        join5(client.batch_execute(&settings), own_setting, optional_setting, sequence, lock_table).await.0
    }

    /// Opens a second connection, and returns whether the server process `process` serves that one too.
    async fn is_server_process_shared(&self, host: &Host, address: Option<SocketAddr>, process: i32) -> Result<bool> {
        let other = async {
            let (other, ..) = self.dial(host, address).await.ok()?;
            let messages = other.client.simple_query(&on_primary("select pg_catalog.pg_backend_pid()")).await.ok()?;
            first_row(&messages)?.get(0)?.parse::<i32>().ok()
        };
        // A pooler without a free session makes the second connection wait, so a timeout counts as "not shared".
        Ok(within(&self.environment.get()?.clock, PROBE_TIMEOUT, other).await.flatten() == Some(process))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn major_versions_are_read() {
        let versions = ["15.4 (Debian 15.4-1)", "18beta1", "9.6.2", "", "999999999"].map(parse_major_version);
        assert_eq!(versions, [Some(150_000), Some(180_000), Some(90_000), None, None]);
    }
}
