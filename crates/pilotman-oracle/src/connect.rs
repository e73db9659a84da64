//! Opens and initializes database sessions.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use pilotman_core::backend::{BackendError, Cause, printable};
use pilotman_core::{Error, ErrorKind, Result};
use pilotman_session::{EnvironmentCell, Tokens};

use crate::driver::{Driver, Failure};
use crate::failure;
use crate::logins::Logins;
use crate::options::Oracle;
use crate::statements::{self, SessionId, text, unsigned};
use crate::worker::{self, Worker};

/// The maximum length of a session's `MODULE`, in bytes.
const MAX_MODULE_BYTES: usize = 48;
/// The maximum number of concurrent logins.
const MAX_LOGINS: usize = 8;
/// How many extra threads are allowed, besides one per session. They cover threads that hang in a login or in an
/// abandoned call.
const MAX_HUNG_THREADS: usize = 64;
/// Control connections are used to kill sessions. They have their own limits, so that ordinary logins that hang can't
/// block a kill.
const MAX_CONTROL_LOGINS: usize = 4;
const MAX_CONTROL_THREADS: usize = 16;

/// The state that all sessions share.
pub(crate) struct Connector {
    pub(crate) oracle: Oracle,
    pub(crate) driver: Arc<dyn Driver>,
    pub(crate) environment: EnvironmentCell,
    /// Detects when the token sequence goes backwards.
    pub(crate) tokens: Tokens,
    /// Whether a login has looked for a pooled server and found none. Later ones save that round trip.
    pub(crate) is_server_checked: AtomicBool,
    session_logins: Logins,
    control_logins: Logins,
}

impl Connector {
    pub(crate) fn new(oracle: Oracle, driver: Arc<dyn Driver>) -> Self {
        let session_logins = Logins::new(MAX_LOGINS, oracle.sessions.max_sessions.saturating_add(MAX_HUNG_THREADS));
        let control_logins = Logins::new(MAX_CONTROL_LOGINS, MAX_CONTROL_THREADS);
        Self {
            oracle,
            driver,
            environment: EnvironmentCell::default(),
            tokens: Tokens::default(),
            is_server_checked: AtomicBool::new(false),
            session_logins,
            control_logins,
        }
    }

    /// Awaits `work`, and fails with [`Failure::timed_out`] if it takes longer than `limit`.
    pub(crate) async fn with_timeout<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let answer = self.environment.within(limit, async { Ok(work.await) }, || Error::unavailable("late")).await;
        answer.unwrap_or_else(|_| Err(Failure::timed_out()))
    }

    /// Opens a session, and checks that the database is a primary. The id is `None` if any part of it is unknown.
    pub(crate) async fn connect(self: &Arc<Self>) -> Result<(Worker, Option<SessionId>)> {
        let limit = self.oracle.connect_timeout;
        let timeout_error = || {
            Error::unsent(format!("the database did not open a session within {limit:?}"))
                .with_advice("check that the host is reachable, and that its listener and database respond")
        };
        self.environment.within(limit, self.open_session(limit), timeout_error).await
    }

    /// Opens a connection from which another session can be killed.
    pub(crate) async fn open_control_connection(&self, limit: Duration) -> Result<Worker> {
        self.log_in(&self.control_logins, limit).await
    }

    /// Opens a connection as soon as `logins` allows another login.
    async fn log_in(&self, logins: &Logins, limit: Duration) -> Result<Worker> {
        let clock = &self.environment.get()?.clock;
        let closed = || Error::new(ErrorKind::Closed, "no more sessions can be opened");
        let permits = async { logins.acquire(clock, limit).await.ok_or_else(closed) };
        // Wait for only half the limit, so that the caller gets this specific error instead of a generic timeout.
        let permits = self.environment.within(limit / 2, permits, || worker::login_backlog_error(limit / 2)).await?;
        Worker::open(self.driver.clone(), limit, permits)
            .await
            .map_err(|failure| failure::map_connect_error(&self.oracle, failure))
    }

    async fn open_session(self: &Arc<Self>, limit: Duration) -> Result<(Worker, Option<SessionId>)> {
        let worker = self.log_in(&self.session_logins, limit).await?;
        let call = statements::set_up_session(
            &self.environment.get()?.labelled(&self.oracle.application_name, MAX_MODULE_BYTES),
        );
        let answer = match worker.run(call, limit).await {
            Ok(answer) => answer,
            Err(failure) => return Err(failure::map_connect_error(&self.oracle, failure)),
        };
        // The outputs are the SID, the instance and the database role, in that order.
        let role = text(&answer, 2);
        // A standby's locks are independent of the primary's.
        if role.as_deref().is_some_and(|role| role != "PRIMARY") {
            return Err(Error::misconfigured(format!(
                "this database is a standby ({}), so its locks don't exclude the primary's clients",
                printable(&role.unwrap_or_default(), 30)
            ))
            .with_advice("connect to the primary through a service that runs only there")
            .with_cause(Cause::ReadOnly));
        }
        let id = worker
            .serial
            .and_then(|serial| Some(SessionId { sid: unsigned(&answer, 0)?, serial, instance: unsigned(&answer, 1)? }));
        Ok((worker, id))
    }
}
