//! Opens sessions.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::{Error, ErrorKind, Result};
use pilotman_session::{EnvironmentCell, Tokens};

use crate::driver::{Driver, Failure};
use crate::failure;
use crate::logins::Logins;
use crate::options::Oracle;
use crate::statements::{self, SessionId, count, text};
use crate::worker::{self, Worker};

/// The number of bytes that the database keeps of a session's `MODULE`.
const MODULE: usize = 48;
/// The number of sessions that are opened at the same time.
const MAX_CONNECTING: usize = 8;
/// The number of threads that may hang in connects or abandoned calls, in addition to those of sessions in use.
const MAX_HANGING: usize = 64;
/// The same limits for connections that end sessions. These must not wait for connects that hang.
const MAX_CONTROL_CONNECTING: usize = 4;
const MAX_CONTROL_HANGING: usize = 16;

/// The state that all sessions share.
pub(crate) struct Connector {
    pub(crate) oracle: Oracle,
    pub(crate) driver: Arc<dyn Driver>,
    pub(crate) environment: EnvironmentCell,
    /// Checks the numbers of the token sequence.
    pub(crate) tokens: Tokens,
    session_logins: Logins,
    control_logins: Logins,
}

impl Connector {
    pub(crate) fn new(oracle: Oracle, driver: Arc<dyn Driver>) -> Self {
        let session_logins = Logins::new(MAX_CONNECTING, oracle.sessions.max_sessions + MAX_HANGING);
        let control_logins = Logins::new(MAX_CONTROL_CONNECTING, MAX_CONTROL_HANGING);
        Self {
            oracle,
            driver,
            environment: EnvironmentCell::default(),
            tokens: Tokens::default(),
            session_logins,
            control_logins,
        }
    }

    /// Returns the response of the database, or [`Failure::late`] after this time.
    pub(crate) async fn answer_within<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let answer = self.environment.within(limit, async { Ok(work.await) }, || Error::unavailable("late")).await;
        answer.unwrap_or_else(|_| Err(Failure::late()))
    }

    /// Opens a session, and checks that the database is a primary.
    pub(crate) async fn connect(self: &Arc<Self>) -> Result<(Worker, Option<SessionId>)> {
        let limit = self.oracle.connect_timeout;
        let late = || {
            Error::unavailable(format!("the database did not open a session within {limit:?}"))
                .with_advice("check that the host is reachable, and that its listener and database respond")
                .no_effect(true)
        };
        self.environment.within(limit, self.open_session(limit), late).await
    }

    /// Opens a connection to end another session.
    pub(crate) async fn log_in_to_control(&self, limit: Duration) -> Result<Worker> {
        self.log_in(&self.control_logins, limit).await
    }

    /// Opens a connection.
    async fn log_in(&self, logins: &Logins, limit: Duration) -> Result<Worker> {
        let clock = &self.environment.get()?.clock;
        let closed = || Error::new(ErrorKind::Closed, "no more sessions can be opened");
        let turn = async { logins.turn(clock, limit).await.ok_or_else(closed) };
        // Wait for half of the time only, so that the caller gets this error and not a general timeout.
        let turn = self.environment.within(limit / 2, turn, || worker::too_many_hang(limit / 2)).await?;
        Worker::open(self.driver.clone(), limit, turn)
            .await
            .map_err(|failure| failure::of_connecting(&self.oracle, failure))
    }

    async fn open_session(self: &Arc<Self>, limit: Duration) -> Result<(Worker, Option<SessionId>)> {
        let worker = self.log_in(&self.session_logins, limit).await?;
        let call = statements::begin(&self.environment.get()?.labelled(&self.oracle.application_name, MODULE));
        let answer = match worker.run(call, limit).await {
            Ok(answer) => answer,
            Err(failure) => return Err(failure::of_connecting(&self.oracle, failure)),
        };
        // Only the primary decides about locks.
        let role = text(&answer, 2);
        if role.as_deref().is_some_and(|role| role != "PRIMARY") {
            return Err(Error::misconfigured(format!(
                "this database is a standby ({}), whose locks are independent of those of the primary",
                role.unwrap_or_default().chars().take(30).flat_map(char::escape_debug).collect::<String>()
            ))
            .with_advice("connect to the primary through a service that runs only there")
            .no_effect(true));
        }
        let id = worker
            .serial
            .and_then(|serial| Some(SessionId { sid: count(&answer, 0)?, serial, instance: count(&answer, 1)? }));
        Ok((worker, id))
    }
}
