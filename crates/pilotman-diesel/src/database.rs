//! What diesel and diesel-async share: backends, rows and errors.

use diesel::QueryResult;
use diesel::backend::Backend;
use diesel::connection::LoadConnection;
use diesel::deserialize::{self, FromSql, QueryableByName};
use diesel::row::NamedRow;
use diesel::sql_types::{Nullable, Text};
use pilotman_core::Error;
use pilotman_session::sql::{self, Failure, Rows};

/// A backend of diesel that has locks: `Pg`, `Mysql` or `Mariadb`, each with its feature. Other crates can't implement
/// this trait.
pub trait Database: Load {}

/// Runs a query. A generic function can't name the bounds that diesel requires for that.
pub trait Load: Backend {
    const DATABASE: sql::Database;

    fn load<C: LoadConnection<Backend = Self>>(connection: &mut C, sql: &str) -> QueryResult<Vec<TextRow>>;

    #[cfg(any(feature = "bb8", feature = "deadpool"))]
    fn load_async<'a, C: diesel_async::AsyncConnectionCore<Backend = Self>>(
        connection: &'a mut C,
        sql: &str,
    ) -> pilotman_core::backend::BoxFuture<'a, QueryResult<Vec<TextRow>>>;
}

macro_rules! database {
    ($feature:literal, $backend:ty, $database:ident) => {
        #[cfg(feature = $feature)]
        impl Database for $backend {}

        #[cfg(feature = $feature)]
        impl Load for $backend {
            const DATABASE: sql::Database = sql::Database::$database;

            fn load<C: LoadConnection<Backend = Self>>(connection: &mut C, sql: &str) -> QueryResult<Vec<TextRow>> {
                diesel::RunQueryDsl::load(diesel::sql_query(sql), connection)
            }

            #[cfg(any(feature = "bb8", feature = "deadpool"))]
            fn load_async<'a, C: diesel_async::AsyncConnectionCore<Backend = Self>>(
                connection: &'a mut C,
                sql: &str,
            ) -> pilotman_core::backend::BoxFuture<'a, QueryResult<Vec<TextRow>>> {
                Box::pin(diesel_async::RunQueryDsl::load(diesel::sql_query(sql), connection))
            }
        }
    };
}

database!("postgres", diesel::pg::Pg, Postgres);
database!("mysql", diesel::mysql::Mysql, MySql);
database!("mariadb", diesel::mariadb::Mariadb, MySql);

#[derive(Debug)]
pub struct TextRow(Vec<String>);

impl<DB: Backend> QueryableByName<DB> for TextRow
where
    String: FromSql<Text, DB>,
{
    fn build<'a>(row: &impl NamedRow<'a, DB>) -> deserialize::Result<Self> {
        let text = |column| row.get_value::<Nullable<Text>, Option<String>, usize>(column);
        (0..row.field_count())
            .map(|column| text(column).map(Option::unwrap_or_default))
            .collect::<Result<_, _>>()
            .map(Self)
    }
}

pub(crate) fn rows(loaded: QueryResult<Vec<TextRow>>) -> Result<Rows, Failure> {
    Ok(loaded.map_err(failure)?.into_iter().map(|row| row.0).collect())
}

pub(crate) fn failure(error: diesel::result::Error) -> Failure {
    if let diesel::result::Error::DatabaseError(_, refusal) = &error
        && let Some(sqlstate) = refusal.sqlstate()
    {
        return Failure::Refused {
            sqlstate: sqlstate.as_str().into(),
            number: None,
            message: refusal.message().into(),
        };
    }
    Failure::broken(error)
}

pub(crate) fn pool_error(source: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::unavailable("the pool has no connection")
        .with_source(source)
        .with_advice("check that the server is running, and that the program leaves a connection free")
}
