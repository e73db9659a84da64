//! Locks in a table, through your pool.

use pilotman_core::Result;
use pilotman_core::backend::{Backend, BoxFuture};
use pilotman_session::table::{self, Dialect, MYSQL};
use sqlx::error::DatabaseError;
use sqlx::mysql::{MySqlDatabaseError, MySqlRow};
use sqlx::{AssertSqlSafe, Executor, MySql, MySqlConnection, MySqlPool, Row};

use crate::table::{SqlxDriver, UserPool};

/// The statement that creates the table of [`table_backend`], for your migrations.
pub const CREATE_LOCK_TABLE: &str = MYSQL.create_table;

/// Returns a backend that keeps leases in the table `pilotman_lock`, as `scope=lease` does. These locks don't
/// exclude session locks of the same name.
///
/// Call it on the pool's runtime, where its statements then run. A hold occupies no connection.
pub fn table_backend(pool: MySqlPool) -> impl Backend {
    table::table_backend(UserPool(pool), MYSQL.default_table)
}

/// Returns a [`table_backend`] on another table: `name` or `database.name`.
///
/// # Errors
///
/// `Misconfigured` if the name is invalid.
pub fn table_backend_named(pool: MySqlPool, table: &str) -> Result<impl Backend + use<>> {
    let table = MYSQL.names.check("table", table.to_owned())?;
    Ok(table::table_backend(UserPool(pool), &table))
}

impl SqlxDriver for MySql {
    const DIALECT: &'static Dialect = &MYSQL;

    fn fetch(connection: &mut MySqlConnection, sql: String) -> BoxFuture<'_, sqlx::Result<Vec<MySqlRow>>> {
        connection.fetch_all(AssertSqlSafe(sql))
    }

    fn text(row: &MySqlRow, column: usize) -> sqlx::Result<Option<String>> {
        row.try_get_unchecked(column)
    }

    fn code(error: &dyn DatabaseError) -> Option<String> {
        error.as_error().downcast_ref::<MySqlDatabaseError>().map(|error| error.number().to_string())
    }
}
