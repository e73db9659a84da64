//! Chooses the primary among the hosts, and keeps locks away from an old one.
//!
//! In a switchover, the old primary is made read-only. It still grants advisory locks, and DNS may lead to it for a
//! while. A client can't tell it from a primary whose disk is full, so neither grants a lock. Both still serve queries.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use pilotman_connect::{Host, connect_any};
use pilotman_core::{Error, ErrorKind, Result, Waiver};
use pilotman_session::{ConnectionLimit, QueueTimer};

use super::{Connector, Login};
use crate::failure;

/// Keeps the first login that has reached a read-only primary.
type Fallback = Arc<Mutex<Option<Login>>>;

impl Connector {
    pub(crate) fn allows_read_only(&self) -> bool {
        self.environment.get().is_ok_and(|environment| environment.allows(Waiver::ReadOnly))
    }

    /// Connects to the primary. Also returns an error if the session must grant no lock.
    pub(super) async fn connect_to_primary(
        self: &Arc<Self>,
        timer: Option<QueueTimer>,
    ) -> Result<(Login, Option<Error>)> {
        let fallback = Fallback::default();
        let open = {
            let connector = self.clone();
            let fallback = fallback.clone();
            move |host, address| connector.clone().open_writable(host, address, timer.clone(), fallback.clone())
        };
        let clock = &self.environment.get()?.clock;
        let error = match self.rivals.connect(clock, &self.postgres.hosts, self.postgres.connect_timeout, open).await {
            Ok(connected) => return Ok(connected),
            // The client must do with the sessions that it has on the full primary.
            Err(error) if ConnectionLimit::is_cause_of(&error) => return Err(error),
            Err(error) => error,
        };
        let Some(login) = fallback.lock().unwrap_or_else(PoisonError::into_inner).take() else { return Err(error) };
        let refusal = failure::read_only(&login.host);
        // The new primary may have refused the login.
        let refusal = if error.kind() == ErrorKind::Misconfigured { refusal.with_source(error) } else { refusal };
        Ok((login, Some(refusal)))
    }

    /// Returns the id of the writable server that a new login reaches.
    pub(crate) async fn find_writable(self: Arc<Self>) -> Result<Option<String>> {
        let connector = self.clone();
        let open = move |host, address| connector.clone().open_writable(host, address, None, Fallback::default());
        let clock = &self.environment.get()?.clock;
        let login = connect_any(clock, &self.postgres.hosts, self.postgres.connect_timeout, open).await?;
        login.connection.close().await;
        Ok(login.identity.server.map(|server| server.id))
    }

    async fn open_writable(
        self: Arc<Self>,
        host: Host,
        address: Option<SocketAddr>,
        timer: Option<QueueTimer>,
        fallback: Fallback,
    ) -> Result<Login> {
        let allows_read_only = self.allows_read_only();
        let login = self.open(host, address, timer).await?;
        if allows_read_only || !login.identity.server.as_ref().is_some_and(|server| server.is_read_only) {
            return Ok(login);
        }
        let error = failure::not_primary(format!("{} is read-only", login.host));
        fallback.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(login);
        Err(error)
    }
}

impl pilotman_connect::unstable::Login for Login {
    fn host(&self) -> &Host {
        &self.host
    }

    fn server(&self) -> Option<&str> {
        self.identity.server.as_ref().filter(|server| !server.is_read_only).map(|server| server.id.as_str())
    }

    async fn cluster(&mut self) -> Option<String> {
        self.server().map(str::to_owned)
    }

    async fn close(self) {
        self.connection.close().await;
    }
}
