//! Locks in a table, through your pool.

use pilotman_core::Result;
use pilotman_core::backend::{Backend, BoxFuture};
use pilotman_session::table::{self, Dialect, POSTGRES};
use sqlx::error::DatabaseError;
use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, Executor, PgConnection, PgPool, Postgres, Row};

use crate::table::{SqlxDriver, UserPool};

/// The statement that creates the table of [`table_backend`], for your migrations.
pub const CREATE_LOCK_TABLE: &str = POSTGRES.create_table;

/// Returns a backend that keeps leases in the table `public.pilotman_lock`, as `scope=lease` does. These locks don't
/// exclude session locks of the same name.
///
/// Call it on the pool's runtime, where its statements then run. A hold occupies no connection.
pub fn table_backend(pool: PgPool) -> impl Backend {
    table::table_backend(UserPool(pool), POSTGRES.default_table)
}

/// Returns a [`table_backend`] on another table: `name` or `schema.name`.
///
/// # Errors
///
/// `Misconfigured` if the name is invalid.
pub fn table_backend_named(pool: PgPool, table: &str) -> Result<impl Backend + use<>> {
    let table = POSTGRES.names.check("table", table.to_owned())?;
    Ok(table::table_backend(UserPool(pool), &table))
}

impl SqlxDriver for Postgres {
    const DIALECT: &'static Dialect = &POSTGRES;

    fn fetch(connection: &mut PgConnection, sql: String) -> BoxFuture<'_, sqlx::Result<Vec<PgRow>>> {
        connection.fetch_all(AssertSqlSafe(sql))
    }

    fn text(row: &PgRow, column: usize) -> sqlx::Result<Option<String>> {
        row.try_get_unchecked(column)
    }

    fn code(error: &dyn DatabaseError) -> Option<String> {
        error.code().map(Into::into)
    }
}
