//! Keeps locks away from a second writable host, and ends the holds on an old primary.

use std::sync::Arc;

use mysql_async::Conn;
use pilotman_connect::unstable::Login;
use pilotman_connect::{Host, connect_any};
use pilotman_core::Result;
use pilotman_core::unstable::logs;
use pilotman_session::Session;
use pilotman_session::unstable::table::{MYSQL_CLUSTER, cluster_id};

use super::{Connector, Identity, Server};
use crate::failure;
use crate::login::log_out;
use crate::session::{MySqlSession, rows_of_each};
use crate::statements::{self, is_true, text};

/// A connection whose session is set up.
pub(crate) struct MySqlLogin(pub(crate) Server, pub(crate) Conn, pub(crate) Identity);

impl Login for MySqlLogin {
    fn host(&self) -> &Host {
        &self.0.host
    }

    fn server(&self) -> Option<&str> {
        self.2.server_id.as_deref()
    }

    /// The members of a cluster count as one server. Whether they share their locks is another check's concern.
    async fn cluster(&mut self) -> Option<String> {
        let mut variables = Vec::new();
        for rows in rows_of_each(&mut self.1, &MYSQL_CLUSTER.map(String::from)).await {
            for row in rows.ok()? {
                variables.push(Vec::from([0, 1].map(|column| text(&row, column).unwrap_or_default())));
            }
        }
        cluster_id(&variables).or(self.server()).map(str::to_owned)
    }

    async fn close(self) {
        log_out(self.1).await;
    }
}

impl Connector {
    /// Returns the id of the writable server that a new login reaches.
    async fn find_writable(self: Arc<Self>) -> Result<Option<String>> {
        let connector = self.clone();
        let open = move |host, address| connector.clone().open_session(Server { host, address });
        let clock = &self.environment.get()?.clock;
        let (_, conn, identity) = connect_any(clock, &self.mysql.hosts, self.mysql.connect_timeout, open).await?;
        log_out(conn).await;
        Ok(identity.server_id)
    }
}

impl MySqlSession {
    /// Asks once per heartbeat whether the server has become read-only. Unlike a ping, a query counts against the
    /// account's hourly limit.
    pub(crate) async fn check_read_only(&mut self) -> Result<()> {
        let now = self.connector.environment.now();
        if now.since(self.checked_at) < self.mysql().sessions.heartbeat {
            return Ok(());
        }
        self.checked_at = now;
        match self.rows(&statements::read_only()).await {
            Ok(rows) if is_true(&rows) => self.watch_for_successor(),
            Ok(_) => self.successor.stop(),
            Err(error) if !self.is_usable() => return Err(failure::connection_error(error)),
            Err(error) => logs::debug!(%error, "can't see whether the server is read-only"),
        }
        Ok(())
    }

    /// Ends this session, whose server is read-only, as soon as a new login reaches another one that is writable.
    pub(crate) fn watch_for_successor(&self) {
        let (Ok(environment), Some(server)) = (self.connector.environment.get(), &self.identity.server_id) else {
            return;
        };
        let connector = self.connector.clone();
        let search = connector.primary_search.clone();
        let heartbeat = self.mysql().sessions.heartbeat;
        let log_in = move || connector.clone().find_writable();
        self.successor.start(server.clone(), search, environment.clock.clone(), heartbeat, log_in);
    }
}
