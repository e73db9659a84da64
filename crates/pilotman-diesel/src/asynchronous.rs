//! Locks and fenced writes on diesel-async.

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use diesel_async::AsyncConnection;
use diesel_async::pooled_connection::{AsyncDieselConnectionManager as Manager, PoolError};
use pilotman_core::backend::Backend;
use pilotman_core::{Fence, Result};
use pilotman_session::sql::{self, AdvisoryLock, Client, Failure, Rows, Wait};

use crate::database::{Database, Load, failure, pool_error, rows};

/// The guard of [`advisory_lock_on`], for the pool's connection type `T`. Run queries on `&mut *guard`.
pub type AdvisoryGuard<T> = sql::AdvisoryGuard<Adapter<T>>;

/// Returns a backend that keeps leases in the table `pilotman_lock`, as `scope=lease` does. These locks don't exclude
/// advisory locks of the same name.
///
/// `pool` is diesel-async's bb8 or deadpool. Call this on its runtime. A hold occupies no connection.
///
/// Give the locks a small pool of their own, or take each lock before the connection that it protects. On MySQL, the
/// table is in each connection's current database: if the program sends `USE`, call [`table_backend_named`] with
/// `database.pilotman_lock`.
pub fn table_backend<P>(pool: P) -> impl Backend + use<P>
where
    Adapter<P>: sql::Pool,
{
    sql::table_backend(Adapter(pool))
}

/// Returns a [`table_backend`] on another table: `name` or `schema.name`.
///
/// # Errors
///
/// `Misconfigured` if the name is invalid.
pub fn table_backend_named<P>(pool: P, table: &str) -> Result<impl Backend + use<P>>
where
    Adapter<P>: sql::Pool,
{
    sql::table_backend_named(Adapter(pool), table)
}

/// Acquires an advisory lock, which **doesn't exclude a table lock of the same name**, until this PostgreSQL
/// transaction ends. Returns `false` if others hold it. [`sql::advisory_lock_in`] has the limits and errors.
///
/// diesel-async doesn't roll back a cancelled transaction. In deadpool, its locks stay until the pool next looks at
/// that connection, so set `idle_in_transaction_session_timeout`. bb8 closes the connection at once.
pub async fn advisory_lock_in(
    transaction: &mut impl AsyncConnection<Backend: Database>,
    lock: AdvisoryLock<'_>,
    wait: Wait,
) -> Result<bool> {
    sql::advisory_lock_in(&mut Adapter(transaction), lock, wait).await
}

/// Acquires an advisory lock, which **doesn't exclude a table lock of the same name**, on a connection from bb8 or
/// deadpool. Returns `None` if others hold it. [`sql::advisory_lock_on`] has the limits and errors.
pub fn advisory_lock_on<T>(
    connection: T,
    lock: AdvisoryLock<'_>,
    wait: Wait,
) -> impl Future<Output = Result<Option<AdvisoryGuard<T>>>> + Send
where
    Adapter<T>: sql::Connection,
{
    sql::advisory_lock_on(Adapter(connection), lock, wait)
}

/// Creates the table `pilotman_fence` for [`admit`], unless it exists. [`sql::create_table`] has the errors.
pub async fn create_table(connection: &mut impl AsyncConnection<Backend: Database>) -> Result<()> {
    sql::create_table(&mut Adapter(connection)).await
}

/// Lets this transaction write, or fails with `Stale` if a newer holder of the lock has written. Call it first in the
/// transaction, and roll back after any error. [`sql::admit`] has the limits and errors.
///
/// A cancelled transaction keeps the fence's row locked, as [`advisory_lock_in`] describes.
pub async fn admit(transaction: &mut impl AsyncConnection<Backend: Database>, fence: &Fence) -> Result<()> {
    sql::admit(&mut Adapter(transaction), fence).await
}

/// Gives a pool or a connection of diesel-async the traits of [`sql`]. It appears only in bounds.
#[doc(hidden)]
#[derive(Debug)]
pub struct Adapter<T>(T);

impl<T: Deref> Deref for Adapter<T> {
    type Target = T::Target;

    fn deref(&self) -> &T::Target {
        &self.0
    }
}

impl<T: DerefMut> DerefMut for Adapter<T> {
    fn deref_mut(&mut self) -> &mut T::Target {
        &mut self.0
    }
}

impl<T: AsyncConnection<Backend: Database>> Client for Adapter<T> {
    const DATABASE: sql::Database = T::Backend::DATABASE;
    const MULTI_STATEMENT: bool = false;

    async fn query(&mut self, sql: &str) -> Result<Rows, Failure> {
        rows(T::Backend::load_async(&mut self.0, sql).await)
    }

    async fn execute(&mut self, sql: &str) -> Result<(), Failure> {
        self.0.batch_execute(sql).await.map_err(failure)
    }
}

#[cfg(feature = "bb8")]
impl<C: AsyncConnection<Backend: Database>> sql::Connection for Adapter<bb8::PooledConnection<'_, Manager<C>>>
where
    Manager<C>: bb8::ManageConnection<Connection = C>,
{
    fn discard(mut self) {
        use diesel_async::TransactionManager;
        // bb8 can't detach a connection, but closes a broken one at once.
        C::TransactionManager::transaction_manager_status_mut(&mut *self.0).set_in_error();
    }
}

#[cfg(feature = "bb8")]
impl<C: AsyncConnection<Backend: Database> + 'static> sql::Pool for Adapter<bb8::Pool<Manager<C>>>
where
    Manager<C>: bb8::ManageConnection<Connection = C, Error = PoolError>,
{
    type Connection = Adapter<bb8::PooledConnection<'static, Manager<C>>>;

    fn max_size(&self) -> usize {
        self.0.config().max_size as usize
    }

    async fn get(&self, _: Duration) -> Result<Self::Connection> {
        self.0.get_owned().await.map(Adapter).map_err(pool_error)
    }
}

#[cfg(feature = "deadpool")]
impl<C: AsyncConnection<Backend: Database>> sql::Connection for Adapter<deadpool::managed::Object<Manager<C>>>
where
    Manager<C>: deadpool::managed::Manager<Type = C>,
{
    fn discard(self) {
        drop(deadpool::managed::Object::take(self.0));
    }
}

#[cfg(feature = "deadpool")]
impl<C: AsyncConnection<Backend: Database> + 'static> sql::Pool for Adapter<deadpool::managed::Pool<Manager<C>>>
where
    Manager<C>: deadpool::managed::Manager<Type = C, Error = PoolError>,
{
    type Connection = Adapter<deadpool::managed::Object<Manager<C>>>;

    fn max_size(&self) -> usize {
        self.0.status().max_size
    }

    async fn get(&self, _: Duration) -> Result<Self::Connection> {
        self.0.get().await.map(Adapter).map_err(pool_error)
    }
}
