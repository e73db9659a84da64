//! Runs the table's requests, each on a connection that is outside a transaction.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pilotman_core::backend::{BackendError, BoxFuture, Budget, Effect, Environment, Finding};
use pilotman_core::clock::{Clock, Sleep};
use pilotman_core::unstable::logs;
use pilotman_core::{Error, ErrorKind, Result};
use pilotman_store::RowWait;
use tokio::runtime::Handle;
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore, oneshot};

use super::current_database::{CurrentDatabase, is_guard_failure};
use super::dialect::{Dialect, Refusal, refusal_error};
use super::reply::Reply;
use super::statements::Statements;
use super::write_guards::WriteGuards;
use crate::EnvironmentCell;
use crate::client::{Failure, Request, Rows};

pub(super) const MAX_CONNECTIONS: usize = 4;
/// How long a statement may go on after its caller has gone. A cancelled acquire then costs no connection, but a
/// connection that has fallen silent is replaced.
const ABANDONED_TIMEOUT: Duration = Duration::from_secs(1);

/// The backend's own connections, or a program's pool.
pub(super) trait Connections: fmt::Debug + Send + Sync + 'static {
    type Connection: Send;

    const DIALECT: &'static Dialect;

    /// Whether the connections belong to the program's runtime.
    const NEEDS_RUNTIME: bool;

    /// Whether the program uses the connections too, and so may have left one inside a transaction.
    const IS_USERS_POOL: bool;

    /// The client's [`MULTI_STATEMENT`](crate::client::Client::MULTI_STATEMENT).
    const MULTI_STATEMENT: bool;

    /// Returns how many connections may be in use at once.
    fn limit(&self) -> usize;

    /// Returns how many connections the program can have left inside a transaction.
    fn max_in_transaction(&self) -> usize {
        0
    }

    /// Returns the problem of the options for which locks are refused, if any.
    fn problem(&self) -> Option<Finding> {
        None
    }

    /// Names the database without a secret, if that is possible.
    fn identity(&self) -> Option<String> {
        None
    }

    /// Returns the database that a new connection starts in, if the program may change it.
    fn database(&self) -> Option<String> {
        None
    }

    /// Receives the environment, before any connection is taken.
    fn start(&self, environment: &Environment) {
        let _ = environment;
    }

    /// Returns the runtime on which the statements run.
    fn runtime(&self) -> Handle {
        Handle::current()
    }

    /// Implements [`Store::expect_requests`](pilotman_store::Store::expect_requests).
    fn expect_requests(&self, clock: &Arc<dyn Clock>) -> Option<Box<dyn Send + Sync>> {
        let _ = clock;
        None
    }

    /// Checks that the hosts lead to one primary. A program's pool doesn't show its hosts.
    fn compare_hosts(&self, _: &Environment) -> impl Future<Output = Vec<Finding>> + Send {
        async { Vec::new() }
    }

    /// Fails if the latest login has found several writable servers.
    fn check_rivals(&self) -> Result<()> {
        Ok(())
    }

    /// Returns a login that compares the servers again, if [`Self::check_rivals`] has failed for a while.
    fn recheck_rivals<'a>(&'a self, _: &'a Environment) -> Option<BoxFuture<'a, Result<()>>> {
        None
    }

    /// Returns a connection, or fails within a time limit of its own.
    fn take(&self, environment: &Environment) -> impl Future<Output = Result<Self::Connection>> + Send;

    fn run(connection: &mut Self::Connection, request: Request) -> impl Future<Output = Result<Rows, Failure>> + Send;

    /// Takes a connection back. An unusable one must be closed: it may lead to a replica, or be in a transaction.
    fn put_back(&self, environment: &Environment, connection: Self::Connection, is_usable: bool);

    /// Closes the connections, unless they belong to the program.
    fn close(&self) -> impl Future<Output = ()> + Send {
        async {}
    }
}

#[derive(Debug)]
pub(super) struct Table<C> {
    pub(super) statements: Statements,
    pub(super) connections: Arc<C>,
    /// One for each request in flight, also after its caller has gone.
    permits: Arc<Semaphore>,
    pub(super) environment: EnvironmentCell,
    pub(super) write_guards: WriteGuards,
    /// Whether a statement has found the table locked since the last successful write.
    pub(super) is_locked: Arc<AtomicBool>,
    /// The problem of a name without a schema, once the catalog has been read.
    pub(super) schema_problem: OnceCell<Option<Finding>>,
    /// Only the program's connections to MySQL can change their database.
    current_database: Option<CurrentDatabase>,
    /// Whether an insert has passed the check of the primary key, and got an answer.
    pub(super) has_inserted: AtomicBool,
}

/// Why a request has failed.
pub(super) enum RequestError {
    /// No connection was to be had, or the runtime of the connections has ended.
    NoConnection(Error),
    /// The server has refused the request. A connection that breaks counts as a transient refusal.
    Refused(Refusal, Error),
}

impl RequestError {
    pub(super) fn into_error(self) -> Error {
        match self {
            Self::NoConnection(error) | Self::Refused(_, error) => error,
        }
    }

    /// Marks the failure of a request that changes no lock.
    pub(super) fn without_effect(self) -> Self {
        match self {
            Self::NoConnection(error) => Self::NoConnection(error.with_effect(Effect::None)),
            Self::Refused(refusal, error) => Self::Refused(refusal, error.with_effect(Effect::None)),
        }
    }
}

pub(super) fn runtime_ended() -> Error {
    Error::new(ErrorKind::Closed, "the runtime of the database's connections has ended")
        .with_advice("close the locks before that runtime ends")
}

impl<C: Connections> Table<C> {
    pub(super) fn new(connections: C, table: &str) -> Self {
        let dialect = C::DIALECT;
        let may_change_database = C::IS_USERS_POOL && !dialect.is_postgres;
        Self {
            statements: Statements { dialect, table: dialect.names.quote(table) },
            current_database: CurrentDatabase::new(table, connections.database()).filter(|_| may_change_database),
            has_inserted: AtomicBool::new(false),
            permits: Arc::new(Semaphore::new(connections.limit())),
            connections: Arc::new(connections),
            environment: EnvironmentCell::default(),
            write_guards: WriteGuards::default(),
            is_locked: Arc::default(),
            schema_problem: OnceCell::new(),
        }
    }

    /// Waits until there is a connection.
    pub(super) async fn connect(&self) -> Result<()> {
        let (connection, _permit) = self.take().await?;
        self.connections.put_back(self.environment.get()?, connection, true);
        Ok(())
    }

    async fn take(&self) -> Result<(C::Connection, OwnedSemaphorePermit)> {
        let permit = Budget::current().wait_in_line(self.permits.clone().acquire_owned()).await?;
        let connection = self.connections.take(self.environment.get()?).await;
        Ok((connection.map_err(|error| error.with_effect(Effect::None))?, permit.map_err(|_| runtime_ended())?))
    }

    /// Sends a request from a task of its own, so that dropping this future never interrupts a driver.
    async fn request(&self, sql: Request, row_wait: Option<RowWait>) -> Result<Result<Reply, Failure>> {
        let connections = self.connections.clone();
        let environment = self.environment.get()?.clone();
        let _announcement = connections.expect_requests(&environment.clock);
        let (mut connection, permit) = self.take().await?;
        let is_locked = self.is_locked.clone();
        let (mut reply, receiver) = oneshot::channel();
        self.connections.runtime().spawn(async move {
            let answer = tokio::select! {
                biased;
                answer = C::run(&mut connection, sql) => answer.map(Reply::new),
                () = async {
                    reply.closed().await;
                    Sleep::new(environment.clock.clone(), ABANDONED_TIMEOUT).await;
                } => Err(Failure::Broken(Error::unavailable("the server doesn't answer"))),
            };
            // With a short lease, the caller has gone by now.
            if answer.as_ref().is_err_and(|failure| C::DIALECT.classify(&failure.code()) == Refusal::Locked) {
                is_locked.store(true, Ordering::Relaxed);
            }
            connections.put_back(&environment, connection, Self::leaves_connection_usable(&answer));
            drop((permit, row_wait));
            // If the caller has gone, the protocol finds out what became of its write.
            let _ = reply.send(answer);
        });
        receiver.await.map_err(|_| runtime_ended().with_effect(Effect::Unknown))
    }

    fn leaves_connection_usable(answer: &Result<Reply, Failure>) -> bool {
        match answer {
            Ok(reply) => reply.check().is_ok(),
            Err(failure) if is_guard_failure(failure) => true,
            Err(failure @ Failure::Refused { .. }) => !matches!(
                C::DIALECT.classify(&failure.code()),
                Refusal::InTransaction | Refusal::ReadOnly | Refusal::Transient
            ),
            Err(Failure::Broken(_)) => false,
        }
    }

    /// Runs a statement outside the program's transactions. At worst, that replaces every connection of the pool.
    pub(super) async fn run(&self, sql: Request) -> Result<Reply, RequestError> {
        self.run_keeping(sql, None).await
    }

    /// Like [`Self::run`], and keeps `row_wait` for as long as the statement occupies its connection.
    pub(super) async fn run_keeping(&self, sql: Request, row_wait: Option<RowWait>) -> Result<Reply, RequestError> {
        let sql = match &self.current_database {
            Some(database) => database.guard(sql),
            None => sql,
        };
        let request = self.with_waiver(self.statements.dialect.request(sql, C::IS_USERS_POOL));
        for _ in 0..self.connections.max_in_transaction() {
            match self.run_once(request.clone(), row_wait.clone()).await {
                Err(RequestError::Refused(Refusal::InTransaction, _)) => {
                    logs::warn!("the pool returned a connection inside a transaction; closing it rolls that back");
                }
                answer => return answer,
            }
        }
        self.run_once(request, row_wait).await
    }

    async fn run_once(&self, sql: Request, row_wait: Option<RowWait>) -> Result<Reply, RequestError> {
        let answer = self.request(sql, row_wait).await.map_err(RequestError::NoConnection)?;
        let reply = answer.map_err(|failure| self.classify(failure))?;
        // The state follows the write, which an administrator can make even on a read-only server.
        reply.check().map_err(|error| RequestError::Refused(Refusal::ReadOnly, error.with_effect(Effect::Unknown)))?;
        if let Some(database) = &self.current_database {
            database.check(&reply).map_err(|error| RequestError::Refused(Refusal::Permanent, error))?;
        }
        Ok(reply)
    }

    fn classify(&self, failure: Failure) -> RequestError {
        if let Some(error) = self.current_database.as_ref().and_then(|database| database.explain(&failure)) {
            return RequestError::Refused(Refusal::Permanent, error);
        }
        let code = failure.code();
        match failure {
            Failure::Refused { message, .. } => {
                let refusal = self.refusal_of(&code);
                RequestError::Refused(refusal, refusal_error(refusal, &code, &message, &self.statements.create()))
            }
            // The server may have committed the statement before the connection broke.
            Failure::Broken(error) => RequestError::Refused(Refusal::Transient, error.with_effect(Effect::Unknown)),
        }
    }
}
