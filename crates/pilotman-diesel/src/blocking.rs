//! Locks and fenced writes on diesel's blocking connections, and on their r2d2 pool. Needs the feature `r2d2`.
//!
//! ```
//! # use pilotman_core::NameRule;
//! use diesel::prelude::*;
//! use pilotman_diesel::blocking::*;
//!
//! fn pay(connection: &mut impl Poolable) -> Result<(), Box<dyn std::error::Error>> {
//!     connection.transaction(|transaction| {
//!         if advisory_lock_in(transaction, AdvisoryLock::mutex("invoice:42", NameRule::DotNet), Wait::No)? {
//!             transaction.batch_execute("UPDATE invoices SET paid = true WHERE id = 42")?;
//!         }
//!         Ok(())
//!     })
//! }
//! ```

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use diesel::connection::{LoadConnection, TransactionManager};
use diesel::r2d2::{ConnectionManager, Pool, PooledConnection, R2D2Connection};
use pilotman_core::backend::Backend;
use pilotman_core::{Fence, Result};
use pilotman_session::sql::{self, Client, Failure, Rows};
use pollster::block_on;

use crate::database::{Database, Load, failure, pool_error, rows};

pub use pilotman_session::sql::{AdvisoryLock, Wait};

/// A connection that r2d2 can pool and that has locks, such as `PgConnection`.
pub trait Poolable: R2D2Connection + LoadConnection<Backend: Database> + 'static {}

impl<C: R2D2Connection + LoadConnection<Backend: Database> + 'static> Poolable for C {}

type Pooled<C> = PooledConnection<ConnectionManager<C>>;

/// Returns a backend that keeps leases in the table `pilotman_lock`, as `scope=lease` does. These locks don't exclude
/// advisory locks of the same name.
///
/// The statements run on threads of their own, so async programs can use it too. A hold occupies no connection.
///
/// Give the locks a small pool of their own, or take each lock before the connection that it protects. On MySQL, the
/// table is in each connection's current database: if the program sends `USE`, call [`table_backend_named`] with
/// `database.pilotman_lock`.
///
/// Close the locks before the program ends, also after an error: libpq can crash if a thread uses it, or r2d2
/// connects, during the exit.
pub fn table_backend<C: Poolable>(pool: Pool<ConnectionManager<C>>) -> impl Backend + use<C> {
    sql::table_backend(Adapter(pool))
}

/// Returns a [`table_backend`] on another table: `name` or `schema.name`.
///
/// # Errors
///
/// `Misconfigured` if the name is invalid.
pub fn table_backend_named<C: Poolable>(
    pool: Pool<ConnectionManager<C>>,
    table: &str,
) -> Result<impl Backend + use<C>> {
    sql::table_backend_named(Adapter(pool), table)
}

/// Acquires an advisory lock, which **doesn't exclude a table lock of the same name**, until this PostgreSQL
/// transaction ends. Returns `false` if others hold it. [`sql::advisory_lock_in`] has the limits and errors.
pub fn advisory_lock_in(
    transaction: &mut impl LoadConnection<Backend: Database>,
    lock: AdvisoryLock<'_>,
    wait: Wait,
) -> Result<bool> {
    block_on(sql::advisory_lock_in(&mut Adapter(transaction), lock, wait))
}

/// Acquires an advisory lock, which **doesn't exclude a table lock of the same name**, on this connection. Returns
/// `None` if others hold it. [`sql::advisory_lock_on`] has the limits and errors.
pub fn advisory_lock_on<C: Poolable>(
    connection: Pooled<C>,
    lock: AdvisoryLock<'_>,
    wait: Wait,
) -> Result<Option<AdvisoryGuard<C>>> {
    Ok(block_on(sql::advisory_lock_on(Adapter(connection), lock, wait))?.map(AdvisoryGuard))
}

/// Creates the table `pilotman_fence` for [`admit`], unless it exists. [`sql::create_table`] has the errors.
pub fn create_table(connection: &mut impl LoadConnection<Backend: Database>) -> Result<()> {
    block_on(sql::create_table(&mut Adapter(connection)))
}

/// Lets this transaction write, or fails with `Stale` if a newer holder of the lock has written. Call it first in the
/// transaction, and roll back after any error. [`sql::admit`] has the limits and errors.
pub fn admit(transaction: &mut impl LoadConnection<Backend: Database>, fence: &Fence) -> Result<()> {
    block_on(sql::admit(&mut Adapter(transaction), fence))
}

/// The blocking form of [`sql::AdvisoryGuard`]. Run queries on `&mut *guard`. Dropping it closes the connection.
#[must_use = "dropping the guard ends the lock"]
pub struct AdvisoryGuard<C: Poolable>(sql::AdvisoryGuard<Adapter<Pooled<C>>>);

impl<C: Poolable> AdvisoryGuard<C> {
    /// Releases the lock, and returns the connection to its pool. [`sql::AdvisoryGuard::finish`] has the errors.
    pub fn finish(self) -> Result<()> {
        block_on(self.0.finish())
    }
}

impl<C: Poolable> Deref for AdvisoryGuard<C> {
    type Target = C;

    fn deref(&self) -> &C {
        &self.0
    }
}

impl<C: Poolable> DerefMut for AdvisoryGuard<C> {
    fn deref_mut(&mut self) -> &mut C {
        &mut self.0
    }
}

impl<C: Poolable> fmt::Debug for AdvisoryGuard<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

struct Adapter<T>(T);

impl<T> Deref for Adapter<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> DerefMut for Adapter<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

impl<T: DerefMut<Target = C> + Send, C: LoadConnection<Backend: Database>> Client for Adapter<T> {
    const DATABASE: sql::Database = C::Backend::DATABASE;
    const MULTI_STATEMENT: bool = false;

    async fn query(&mut self, sql: &str) -> Result<Rows, Failure> {
        rows(C::Backend::load(&mut *self.0, sql))
    }

    async fn execute(&mut self, sql: &str) -> Result<(), Failure> {
        self.0.batch_execute(sql).map_err(failure)
    }
}

impl<C: Poolable> sql::Connection for Adapter<Pooled<C>> {
    fn discard(mut self) {
        // r2d2 can't detach a connection, but closes a broken one at once.
        let connection = &mut *self.0;
        C::TransactionManager::transaction_manager_status_mut(connection).set_in_error();
        if !connection.is_broken() {
            // A wrapper of another crate hides the mark. A statement that ends its own session always fails.
            let _ = connection.batch_execute(match C::Backend::DATABASE {
                sql::Database::Postgres => {
                    "ROLLBACK;SELECT pg_catalog.pg_terminate_backend(pg_catalog.pg_backend_pid())"
                }
                _ => "KILL CONNECTION_ID()",
            });
        }
    }
}

impl<C: Poolable> sql::Pool for Adapter<Pool<ConnectionManager<C>>> {
    type Connection = Adapter<Pooled<C>>;

    const BLOCKS: bool = true;

    fn max_size(&self) -> usize {
        self.0.max_size() as usize
    }

    async fn get(&self, timeout: Duration) -> Result<Self::Connection> {
        // Unless r2d2 keeps idle connections, it wakes no waiter when it closes one, as after our last discard.
        let first = if self.0.min_idle() == Some(0) { timeout.min(Duration::from_millis(250)) } else { timeout };
        let again = |error| if first < timeout { self.0.get_timeout(timeout - first) } else { Err(error) };
        self.0.get_timeout(first).or_else(again).map(Adapter).map_err(pool_error)
    }
}
