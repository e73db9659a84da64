//! Runs the lock table's statements on the user's pool.

use std::time::Duration;

use pilotman_core::backend::{BoxFuture, Environment, before_timeout, within};
use pilotman_core::{Error, ErrorKind, Result};
use pilotman_session::table::{Connection, Connections, Dialect, Failure, Rows};
use sqlx::error::DatabaseError;
use sqlx::pool::PoolConnection;
use sqlx::{Database, Pool, Row};

/// The wait for a connection, unless the operation timeout is longer. sqlx retries a connect for 30 s by default, which
/// is as long as a lease.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_CONNECTIONS: u32 = 4;

/// What differs between sqlx's drivers.
pub(crate) trait SqlxDriver: Database {
    const DIALECT: &'static Dialect;

    /// Sends the statements unprepared.
    fn fetch(connection: &mut Self::Connection, sql: String) -> BoxFuture<'_, sqlx::Result<Vec<Self::Row>>>;

    fn text(row: &Self::Row, column: usize) -> sqlx::Result<Option<String>>;

    fn code(error: &dyn DatabaseError) -> Option<String>;
}

#[derive(Debug)]
pub(crate) struct UserPool<D: Database>(pub(crate) Pool<D>);

pub(crate) struct UserConnection<D: Database>(PoolConnection<D>);

impl<D: SqlxDriver> Connections for UserPool<D> {
    type Connection = UserConnection<D>;

    const NEEDS_RUNTIME: bool = true;

    /// Leaves half of the pool to the program, however many renewals are due.
    fn limit(&self) -> usize {
        (self.0.options().get_max_connections() / 2).clamp(1, MAX_CONNECTIONS) as usize
    }

    fn max_shared(&self) -> usize {
        self.0.options().get_max_connections() as usize
    }

    async fn take(&self, environment: &Environment) -> Result<UserConnection<D>> {
        let limit = ACQUIRE_TIMEOUT.max(before_timeout(environment.operation_timeout()));
        match within(&environment.clock, limit, self.0.acquire()).await {
            Some(Ok(connection)) => Ok(UserConnection(connection)),
            None | Some(Err(sqlx::Error::PoolTimedOut)) => Err(Error::unavailable("the sqlx pool has no connection")
                .with_advice("check that the server is running, and that the program leaves a connection free")),
            Some(Err(sqlx::Error::PoolClosed)) => {
                Err(Error::new(ErrorKind::Closed, "the sqlx pool is closed")
                    .with_advice("close the locks before the pool"))
            }
            Some(Err(error)) => {
                // These SQLSTATE classes mean a refused login, a missing database, and a missing permission.
                let is_permanent = crate::failure::sqlstate(&error)
                    .is_some_and(|code| ["28", "3D", "42"].iter().any(|class| code.starts_with(class)));
                let kind = if is_permanent { ErrorKind::Misconfigured } else { ErrorKind::Unavailable };
                Err(Error::new(kind, "the sqlx pool can't connect").with_source(error))
            }
        }
    }

    fn put_back(&self, _: &Environment, connection: UserConnection<D>, is_usable: bool) {
        if !is_usable {
            // The pool would wait without a limit for a silent connection's answer, and keep one to a former primary.
            drop(connection.0.detach());
        }
    }
}

impl<D: SqlxDriver> Connection for UserConnection<D> {
    const DIALECT: &'static Dialect = D::DIALECT;

    async fn run(&mut self, sql: &str) -> Result<Rows, Failure> {
        let columns = |row: &D::Row| -> sqlx::Result<Vec<String>> {
            (0..row.len()).map(|at| D::text(row, at).map(Option::unwrap_or_default)).collect()
        };
        let rows = D::fetch(&mut self.0, sql.to_owned()).await;
        rows.and_then(|rows| rows.iter().map(columns).collect::<sqlx::Result<Rows>>()).map_err(|error| {
            match error.as_database_error() {
                Some(refusal) => Failure::Refused {
                    code: D::code(refusal).unwrap_or_default(),
                    message: refusal.message().to_owned(),
                },
                None => Failure::Broken(crate::failure::convert(error)),
            }
        })
    }
}
