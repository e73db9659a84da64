//! Checks a new connection of the backend's own pool.

use std::net::SocketAddr;

use pilotman_connect::Host;
use pilotman_connect::unstable::Login;
use pilotman_core::backend::{BackendError, Effect, printable};
use pilotman_core::{Error, Result};

use super::hosts::cluster_of;
use super::own_pool::Connect;
use super::reply::{Reply, Status};
use super::write_guards::READ_WRITE;
use crate::client::{Client, Failure, Request};

/// A connection to a server that accepts the table's requests.
pub(super) struct TableLogin<C: Connect> {
    host: Host,
    pub(super) connection: C::Connection,
    server: Option<String>,
}

impl<C: Connect> TableLogin<C> {
    /// Logs in. Fails on a standby, and on a read-only primary unless `allows_read_only` is set.
    pub(super) async fn open(
        connector: &C,
        host: Host,
        address: Option<SocketAddr>,
        allows_read_only: bool,
    ) -> Result<Self> {
        let connection = connector.open(&host, address).await?;
        let mut login = Self { host, connection, server: None };
        let dialect = C::Connection::DATABASE.dialect();
        let check = if connector.skips_read_only() { Status::check_writable } else { Status::check };

        let Reply { status, rows } = login.ask(dialect.first_request(connector.hosts().0.len() > 1)).await?;
        match check(&status.unwrap_or_default(), &login.host.to_string()) {
            Ok(()) => login.server = rows.into_iter().flatten().next(),
            // A standby refuses this. A read-only primary is no rival, so it needs no id.
            Err(error) if allows_read_only && dialect.is_postgres && !connector.skips_read_only() => {
                login
                    .ask(Request::execute(format!("{READ_WRITE};SELECT")))
                    .await
                    .map_err(|_| error.with_effect(Effect::None))?;
            }
            Err(error) => return Err(error.with_effect(Effect::None)),
        }
        Ok(login)
    }

    async fn ask(&mut self, request: Request) -> Result<Reply> {
        let error = match request.commit(&mut self.connection).await {
            Ok(rows) => return Ok(Reply::new(rows)),
            Err(ref failure @ Failure::Refused { ref message, .. }) => {
                let code = failure.code();
                Error::unavailable(format!("{} refuses queries: {} ({code})", self.host, printable(message, 200)))
            }
            Err(Failure::Broken(error)) => error,
        };
        Err(error.with_effect(Effect::None))
    }
}

impl<C: Connect> Login for TableLogin<C> {
    fn host(&self) -> &Host {
        &self.host
    }

    fn server(&self) -> Option<&str> {
        self.server.as_deref()
    }

    async fn cluster(&mut self) -> Option<String> {
        cluster_of(&mut self.connection).await.ok()?.or_else(|| self.server.clone())
    }

    async fn close(self) {
        C::close(self.connection).await;
    }
}
