//! Locks and fenced writes on MySQL and MariaDB.

use pilotman_core::backend::{Backend, BoxFuture};
use pilotman_core::{Fence, Result};
use pilotman_session::sql;
use pilotman_session::unstable::table;
use sqlx::error::DatabaseError;
use sqlx::mysql::{MySqlDatabaseError, MySqlRow};
use sqlx::pool::PoolConnection;
use sqlx::{Executor, MySql, MySqlConnection, MySqlPool, Row, Transaction};

use crate::client::{Borrowed, Driver, Pooled, UserPool, acquire};

pub use pilotman_session::sql::{AdvisoryLock, Wait};

/// The statement that creates the table of [`table_backend`], for your migrations.
pub const CREATE_LOCK_TABLE: &str = table::MYSQL.create_table;

/// The guard of [`advisory_lock_on`]. Run queries on `&mut *guard`, which is a [`MySqlConnection`].
pub type AdvisoryGuard = sql::AdvisoryGuard<Pooled<MySql>>;

/// Returns a backend that keeps leases in the table `pilotman_lock`, as `scope=lease` does. These locks don't
/// exclude advisory locks of the same name.
///
/// Call it on the pool's runtime, where its statements then run. A hold occupies no connection. A small pool of
/// their own keeps the locks from waiting behind the program's queries.
///
/// The table is in the pool's database, and a request fails on a connection that has left it. If the program sends
/// `USE`, call [`table_backend_named`] with `database.pilotman_lock`.
pub fn table_backend(pool: MySqlPool) -> impl Backend {
    sql::table_backend(UserPool(pool))
}

/// Returns a [`table_backend`] on another table: `name` or `database.name`.
///
/// # Errors
///
/// `Misconfigured` if the name is invalid.
pub fn table_backend_named(pool: MySqlPool, table: &str) -> Result<impl Backend + use<>> {
    sql::table_backend_named(UserPool(pool), table)
}

/// Acquires an advisory lock, which **doesn't exclude a table lock of the same name**, on this connection. Returns
/// `None` if others hold it. [`sql::advisory_lock_on`] has the limits and errors.
pub async fn advisory_lock_on(
    connection: PoolConnection<MySql>,
    lock: AdvisoryLock<'_>,
    wait: Wait,
) -> Result<Option<AdvisoryGuard>> {
    sql::advisory_lock_on(Pooled(connection), lock, wait).await
}

/// Creates the table `pilotman_fence` for [`admit`], unless it exists. [`sql::create_table`] has the errors.
pub async fn create_table(pool: &MySqlPool) -> Result<()> {
    sql::create_table(&mut acquire(pool).await?).await
}

/// Lets this transaction write, or fails with `Stale` if a newer holder of the lock has written. Call it first in the
/// transaction, and roll back after any error. [`sql::admit`] has the limits and errors.
pub async fn admit(transaction: &mut Transaction<'_, MySql>, fence: &Fence) -> Result<()> {
    sql::admit(&mut Borrowed::<MySql>(transaction), fence).await
}

impl Driver for MySql {
    const DATABASE: sql::Database = sql::Database::MySql;

    fn fetch<'a>(connection: &'a mut MySqlConnection, sql: &'a str) -> BoxFuture<'a, sqlx::Result<Vec<MySqlRow>>> {
        connection.fetch_all(sql)
    }

    fn text(row: &MySqlRow, column: usize) -> sqlx::Result<Option<String>> {
        row.try_get_unchecked(column)
    }

    fn number(error: &dyn DatabaseError) -> Option<u16> {
        error.as_error().downcast_ref().map(MySqlDatabaseError::number)
    }

    fn configured_database(pool: &MySqlPool) -> Option<String> {
        pool.connect_options().get_database().map(str::to_owned)
    }
}
