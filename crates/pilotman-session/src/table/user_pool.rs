//! The table on a program's pool.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::{Backend, Environment, before_timeout, within};
use pilotman_core::{Error, ErrorKind, Result};
use tokio::sync::oneshot;

use super::Dialect;
use super::requests::{Connections, MAX_CONNECTIONS};
use super::store::backend;
use crate::sql::{Client, Failure, Loan, Pool, Request, Rows};

/// The wait for a connection, unless the operation timeout is longer. Most pools wait for 30 s by default, which is as
/// long as a lease.
const GET_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns a backend that keeps leases in the table `pilotman_lock`, as `scope=lease` does. **These locks don't exclude
/// advisory locks of the same name.** On PostgreSQL, the table is in the schema `public`.
///
/// Unless the pool blocks, call this on its runtime, where the statements then run. They use up to half of the pool's
/// connections, at most four. A hold occupies none.
pub fn table_backend<P: Pool>(pool: P) -> impl Backend + use<P> {
    backend(UserPool(Arc::new(pool)), UserPool::<P>::DIALECT.default_table)
}

/// Returns a [`table_backend`] on another table: `name` or `schema.name`.
///
/// # Errors
///
/// `Misconfigured` if the name is invalid.
pub fn table_backend_named<P: Pool>(pool: P, table: &str) -> Result<impl Backend + use<P>> {
    let table = UserPool::<P>::DIALECT.names.check("table", table.to_owned())?;
    Ok(backend(UserPool(Arc::new(pool)), &table))
}

struct UserPool<P>(Arc<P>);

impl<P: Pool> Connections for UserPool<P> {
    /// `None` while a request has the connection, and after that request was dropped.
    type Connection = Option<Loan<P::Connection>>;

    const DIALECT: &'static Dialect = P::Connection::DATABASE.dialect();
    const NEEDS_RUNTIME: bool = !P::BLOCKS;

    /// Leaves half of the pool to the program, however many renewals are due.
    fn limit(&self) -> usize {
        (self.0.max_size() / 2).clamp(1, MAX_CONNECTIONS)
    }

    fn max_shared(&self) -> usize {
        self.0.max_size().max(1)
    }

    async fn take(&self, environment: &Environment) -> Result<Self::Connection> {
        let (pool, limit) = (self.0.clone(), GET_TIMEOUT.max(before_timeout(environment.operation_timeout())));
        // The pool's own error says more, so it comes first.
        let get = call(P::BLOCKS, async move { pool.get(before_timeout(limit)).await });
        match within(&environment.clock, limit, get).await {
            Some(connection) => Ok(Some(Loan::new(connection??))),
            None => Err(Error::unavailable("the pool has no connection")
                .with_advice("check that the server is running, and that the program leaves a connection free")),
        }
    }

    async fn run(connection: &mut Self::Connection, request: Request) -> Result<Rows, Failure> {
        let mut loan = connection.take().expect("a connection runs one request");
        let run = call(P::BLOCKS, async move { (request.commit(loan.get_mut()).await, loan) });
        let (answer, loan) = run.await.map_err(Failure::Broken)?;
        *connection = Some(loan);
        answer
    }

    fn put_back(&self, _: &Environment, connection: Self::Connection, is_usable: bool) {
        match connection {
            Some(loan) if is_usable => loan.return_to_pool(),
            // Closing can block too. If no thread starts, this one discards the connection.
            Some(loan) if P::BLOCKS => drop(spawn(move || drop(loan))),
            _ => {}
        }
    }
}

/// Runs a call of the client. A blocking call can hang for good, so it takes no thread that others share or wait for.
/// The pool's size bounds the threads that hang.
async fn call<T: Send + 'static>(blocks: bool, work: impl Future<Output = T> + Send + 'static) -> Result<T> {
    if !blocks {
        return Ok(work.await);
    }
    let (reply, receiver) = oneshot::channel();
    let panicked = || Error::new(ErrorKind::Internal, "the database client panicked");
    // The reply follows the end of the call's thread. libpq's OpenSSL cleans up there, and that must not coincide with
    // the exit of a program that has just released its lock.
    spawn(move || {
        let thread = spawn(move || pollster::block_on(work));
        drop(reply.send(thread.and_then(|thread| thread.join().map_err(|_| panicked()))));
    })?;
    receiver.await.map_err(|_| panicked())?
}

fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<std::thread::JoinHandle<T>> {
    let thread = std::thread::Builder::new().name("pilotman-sql".to_owned()).spawn(work);
    thread.map_err(|error| Error::unavailable("can't start a thread for the database client").with_source(error))
}

impl<P> fmt::Debug for UserPool<P> {
    // A pool's own output can contain its password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UserPool").finish_non_exhaustive()
    }
}
