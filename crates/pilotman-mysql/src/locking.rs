//! Implements the traits of the session pool: acquires, waits and releases on one session.

use std::fmt;
use std::future;
use std::sync::Arc;
use std::time::Duration;

use mysql_async::prelude::Queryable;
use pilotman_core::backend::BoxFuture;
use pilotman_core::{Error, ErrorKind, LossReason, Result};
use pilotman_session::{Attempted, Driver, Granted, Session, Stop};

use crate::connect::Connector;
use crate::control;
use crate::failure::{self, catch_panic};
use crate::request::MySqlRequest;
use crate::session::{Call, MySqlSession};
use crate::statements::{self, ALREADY_HELD, READ_ONLY, text};
use crate::tokens;

/// The most locks that one statement releases.
const MAX_RELEASES: usize = 200;
/// How often a session with holds is checked. So a killed session is reported within a second even on a busy machine.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Opens sessions for [`Sessions`](pilotman_session::Sessions). Cheap to clone.
#[derive(Clone)]
pub(crate) struct MySqlDriver(pub(crate) Arc<Connector>);

impl fmt::Debug for MySqlDriver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.mysql.fmt(f)
    }
}

impl Driver for MySqlDriver {
    type Session = MySqlSession;

    fn connect(&self) -> BoxFuture<'_, Result<MySqlSession>> {
        Box::pin(MySqlSession::open(&self.0))
    }

    fn allows_inline(&self) -> bool {
        true
    }
}

impl MySqlSession {
    /// Adds the requested fencing token. If that fails, releases the hold.
    async fn with_token(&mut self, request: &MySqlRequest) -> Result<Granted<()>> {
        if !request.token {
            return Ok(Granted { cookie: (), token: None });
        }
        match tokens::next(self, request.name.as_str()).await {
            Ok(token) => Ok(Granted { cookie: (), token: Some(token) }),
            Err(error) => {
                let name = self.name(request);
                self.undo(name).await;
                Err(error)
            }
        }
    }
}

impl Session for MySqlSession {
    type Request = MySqlRequest;
    type Cookie = ();

    /// If somebody cancels the attempt, it is unknown whether the lock was granted: the session may have another hold
    /// whose name the server treats as equal. So the session is closed.
    async fn try_lock(&mut self, request: &MySqlRequest, _: &[()]) -> Result<Attempted<()>> {
        let name = self.name(request);
        let answer = match self.call(Call::Attempt, name).await {
            Ok(answer) => answer,
            Err(error) => {
                self.is_lost |= failure::is_interrupted(&error);
                let error = failure::of_statement(error);
                self.undo(name).await;
                return Err(error);
            }
        };
        match answer.as_deref() {
            Some("1") => self.with_token(request).await.map(Attempted::Granted),
            Some("0" | ALREADY_HELD) => Ok(Attempted::Contended),
            // A new session reaches the primary, or reports the problem. This one keeps its holds.
            Some(READ_ONLY) => Ok(Attempted::Elsewhere),
            _ => {
                self.is_lost = true;
                Err(Error::unavailable("the server returned no result for the attempt").no_effect(true))
            }
        }
    }

    async fn lock(&mut self, request: &MySqlRequest, mut stop: Stop) -> Result<Option<Granted<()>>> {
        let name = self.name(request);
        match self.wait(name, &mut stop).await? {
            true => self.with_token(request).await.map(Some),
            false => Ok(None),
        }
    }

    async fn unlock(&mut self, holds: &[(MySqlRequest, ())]) -> Result<Vec<bool>> {
        if let [(request, ())] = holds {
            let released = self.call(Call::Release, self.name(request)).await.map_err(failure::of_statement)?;
            return Ok(vec![released.as_deref() == Some("1")]);
        }
        let mut found = Vec::with_capacity(holds.len());
        for part in holds.chunks(MAX_RELEASES) {
            let sql = statements::release(part.iter().map(|(request, ())| self.name(request)));
            let rows = self.rows(&sql).await.map_err(failure::of_statement)?;
            let row = rows
                .first()
                .ok_or_else(|| Error::new(ErrorKind::Internal, "the server returned no result for a release"))?;
            found.extend((0..part.len()).map(|at| text(row, at).as_deref() == Some("1")));
        }
        Ok(found)
    }

    async fn mint(&mut self, request: &MySqlRequest) -> Result<u64> {
        match self.is_usable() {
            true => tokens::next(self, request.name.as_str()).await,
            false => Err(Error::lost(LossReason::SessionEnded)),
        }
    }

    async fn ping(&mut self) -> Result<()> {
        let answer = catch_panic(self.conn.ping()).await;
        self.check_end(answer).map_err(failure::lost)
    }

    fn is_usable(&self) -> bool {
        !self.is_lost && !self.conn.is_disconnected()
    }

    fn closed(&self) -> BoxFuture<'static, ()> {
        // The driver hides its socket.
        Box::pin(future::pending())
    }

    fn longest_silence(&self) -> Option<Duration> {
        Some(CHECK_INTERVAL)
    }

    fn end_remotely(&self) -> BoxFuture<'static, ()> {
        Box::pin(control::end_session(self.connector.clone(), self.server.clone(), self.identity.clone()))
    }

    async fn end(self) {
        if self.is_usable()
            && let Err(error) = catch_panic(self.conn.disconnect()).await
        {
            tracing::debug!(%error, "a session didn't end cleanly");
        }
    }
}
