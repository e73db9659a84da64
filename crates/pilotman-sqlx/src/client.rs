//! Implements the traits of [`sql`] for sqlx.

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use pilotman_core::backend::BoxFuture;
use pilotman_core::{Error, ErrorKind, Result};
use pilotman_session::sql::{self, Client, Failure, Rows};
use sqlx::error::DatabaseError;
use sqlx::pool::PoolConnection;
use sqlx::{Database, Pool, Row};

/// What differs between sqlx's drivers.
pub(crate) trait Driver: Database {
    const DATABASE: sql::Database;

    /// Sends the statements unprepared.
    fn fetch<'a>(connection: &'a mut Self::Connection, sql: &'a str) -> BoxFuture<'a, sqlx::Result<Vec<Self::Row>>>;

    fn text(row: &Self::Row, column: usize) -> sqlx::Result<Option<String>>;

    fn number(_: &dyn DatabaseError) -> Option<u16> {
        None
    }

    /// Returns the pool's database, if a connection can leave it.
    fn configured_database(_: &Pool<Self>) -> Option<String> {
        None
    }
}

pub(crate) struct Borrowed<'a, D: Database>(pub(crate) &'a mut D::Connection);

impl<D: Driver> Client for Borrowed<'_, D> {
    const DATABASE: sql::Database = D::DATABASE;
    const MULTI_STATEMENT: bool = true;

    async fn query(&mut self, sql: &str) -> Result<Rows, Failure> {
        let rows = D::fetch(self.0, sql).await.map_err(|error| match error.as_database_error() {
            Some(refusal) => Failure::Refused {
                sqlstate: refusal.code().unwrap_or_default().into_owned(),
                number: D::number(refusal),
                message: refusal.message().to_owned(),
            },
            None => Failure::broken(error),
        })?;
        let text = |row, column| D::text(row, column).map(Option::unwrap_or_default).map_err(Failure::broken);
        rows.iter().map(|row| (0..row.len()).map(|column| text(row, column)).collect()).collect()
    }
}

/// A connection from a pool.
#[derive(Debug)]
pub struct Pooled<D: Database>(pub(crate) PoolConnection<D>);

impl<D: Driver> Client for Pooled<D> {
    const DATABASE: sql::Database = D::DATABASE;
    const MULTI_STATEMENT: bool = true;

    async fn query(&mut self, sql: &str) -> Result<Rows, Failure> {
        Borrowed::<D>(&mut self.0).query(sql).await
    }
}

impl<D: Driver> sql::Connection for Pooled<D> {
    fn discard(self) {
        drop(self.0.detach());
    }
}

impl<D: Database> Deref for Pooled<D> {
    type Target = D::Connection;

    fn deref(&self) -> &D::Connection {
        &self.0
    }
}

impl<D: Database> DerefMut for Pooled<D> {
    fn deref_mut(&mut self) -> &mut D::Connection {
        &mut self.0
    }
}

pub(crate) struct UserPool<D: Database>(pub(crate) Pool<D>);

impl<D: Driver> sql::Pool for UserPool<D> {
    type Connection = Pooled<D>;

    fn max_size(&self) -> usize {
        self.0.options().get_max_connections() as usize
    }

    fn configured_database(&self) -> Option<String> {
        D::configured_database(&self.0)
    }

    async fn get(&self, _: Duration) -> Result<Pooled<D>> {
        acquire(&self.0).await
    }
}

pub(crate) async fn acquire<D: Database>(pool: &Pool<D>) -> Result<Pooled<D>> {
    pool.acquire().await.map(Pooled).map_err(|error| match error {
        sqlx::Error::PoolTimedOut => Error::unavailable("the pool has no connection")
            .with_advice("check that the server is running, and that the program leaves a connection free"),
        sqlx::Error::PoolClosed => {
            Error::new(ErrorKind::Closed, "the sqlx pool is closed").with_advice("close the locks before the pool")
        }
        error => {
            let sqlstate = error.as_database_error().and_then(DatabaseError::code).unwrap_or_default();
            // These classes mean a refused login, a missing database, and a missing permission.
            let is_permanent = matches!(sqlstate.get(..2), Some("28" | "3D" | "42"));
            let kind = if is_permanent { ErrorKind::Misconfigured } else { ErrorKind::Unavailable };
            Error::new(kind, "the sqlx pool can't connect").with_source(error)
        }
    })
}
