//! Locks and fenced writes on PostgreSQL.
//!
//! ```
//! # use pilotman_core::Locks;
//! use pilotman_sqlx08::postgres::{admit, create_table};
//!
//! async fn pay(pool: &sqlx::PgPool, locks: &Locks) -> Result<(), Box<dyn std::error::Error>> {
//!     create_table(pool).await?; // once, at startup
//!
//!     let guard = locks.mutex("invoice:42").fenced()?.acquire().await?; // before the connection
//!     let mut transaction = pool.begin().await?;
//!     admit(&mut transaction, &guard.fence()).await?; // before any read
//!     sqlx::query("UPDATE invoices SET paid = true WHERE id = 42").execute(&mut *transaction).await?;
//!     transaction.commit().await?;
//!     Ok(guard.finish().await?)
//! }
//! ```

use pilotman_core::backend::{Backend, BoxFuture};
use pilotman_core::{Fence, Result};
use pilotman_session::sql;
use pilotman_session::unstable::table;
use sqlx::pool::PoolConnection;
use sqlx::postgres::PgRow;
use sqlx::{Executor, PgConnection, PgPool, Postgres, Row, Transaction};

use crate::client::{Borrowed, Driver, Pooled, UserPool, acquire};

pub use pilotman_session::sql::{AdvisoryLock, Wait};

/// The statement that creates the table of [`table_backend`], for your migrations.
pub const CREATE_LOCK_TABLE: &str = table::POSTGRES.create_table;

/// The guard of [`advisory_lock_on`]. Run queries on `&mut *guard`, which is a [`PgConnection`].
pub type AdvisoryGuard = sql::AdvisoryGuard<Pooled<Postgres>>;

/// Returns a backend that keeps leases in the table `public.pilotman_lock`, as `scope=lease` does. These locks don't
/// exclude advisory locks of the same name.
///
/// Call it on the pool's runtime, where its statements then run. A hold occupies no connection. A small pool of
/// their own keeps the locks from waiting behind the program's queries.
pub fn table_backend(pool: PgPool) -> impl Backend {
    sql::table_backend(UserPool(pool))
}

/// Returns a [`table_backend`] on another table: `name` or `schema.name`.
///
/// # Errors
///
/// `Misconfigured` if the name is invalid.
pub fn table_backend_named(pool: PgPool, table: &str) -> Result<impl Backend + use<>> {
    sql::table_backend_named(UserPool(pool), table)
}

/// Acquires an advisory lock, which **doesn't exclude a table lock of the same name**, until this transaction ends.
/// Returns `false` if others hold it. [`sql::advisory_lock_in`] has the limits and errors.
pub async fn advisory_lock_in(
    transaction: &mut Transaction<'_, Postgres>,
    lock: AdvisoryLock<'_>,
    wait: Wait,
) -> Result<bool> {
    sql::advisory_lock_in(&mut Borrowed::<Postgres>(transaction), lock, wait).await
}

/// Acquires an advisory lock, which **doesn't exclude a table lock of the same name**, on this connection. Returns
/// `None` if others hold it. [`sql::advisory_lock_on`] has the limits and errors.
pub async fn advisory_lock_on(
    connection: PoolConnection<Postgres>,
    lock: AdvisoryLock<'_>,
    wait: Wait,
) -> Result<Option<AdvisoryGuard>> {
    sql::advisory_lock_on(Pooled(connection), lock, wait).await
}

/// Creates the table `pilotman_fence` for [`admit`], unless it exists. [`sql::create_table`] has the errors.
pub async fn create_table(pool: &PgPool) -> Result<()> {
    sql::create_table(&mut acquire(pool).await?).await
}

/// Lets this transaction write, or fails with `Stale` if a newer holder of the lock has written. Call it first in the
/// transaction, and roll back after any error. [`sql::admit`] has the limits and errors.
pub async fn admit(transaction: &mut Transaction<'_, Postgres>, fence: &Fence) -> Result<()> {
    sql::admit(&mut Borrowed::<Postgres>(transaction), fence).await
}

impl Driver for Postgres {
    const DATABASE: sql::Database = sql::Database::Postgres;

    fn fetch<'a>(connection: &'a mut PgConnection, sql: &'a str) -> BoxFuture<'a, sqlx::Result<Vec<PgRow>>> {
        connection.fetch_all(sql)
    }

    fn text(row: &PgRow, column: usize) -> sqlx::Result<Option<String>> {
        row.try_get_unchecked(column)
    }
}
