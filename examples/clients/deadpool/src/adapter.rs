//! Gives deadpool-postgres the traits of `pilotman_session::sql`. Copy this file into your project.

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use deadpool_postgres::tokio_postgres::{self, SimpleQueryMessage};
use deadpool_postgres::{Object, Pool, Transaction};
use pilotman::Error;
use pilotman_session::sql::{self, Client, Database, Failure, Rows};

pub struct Adapter<T>(pub T);

async fn query(client: &tokio_postgres::Client, sql: &str) -> Result<Rows, Failure> {
    let messages = client.simple_query(sql).await.map_err(|error| match error.as_db_error() {
        Some(db) => Failure::Refused { sqlstate: db.code().code().into(), number: None, message: db.message().into() },
        None => Failure::broken(error),
    })?;
    let mut rows = Rows::new();
    for message in messages {
        if let SimpleQueryMessage::Row(row) = message {
            rows.push((0..row.len()).map(|column| row.get(column).unwrap_or_default().to_owned()).collect());
        }
    }
    Ok(rows)
}

impl Client for Adapter<&Transaction<'_>> {
    const DATABASE: Database = Database::Postgres;
    const MULTI_STATEMENT: bool = true;

    async fn query(&mut self, sql: &str) -> Result<Rows, Failure> {
        query(self.0.client(), sql).await
    }
}

impl Client for Adapter<Object> {
    const DATABASE: Database = Database::Postgres;
    const MULTI_STATEMENT: bool = true;

    async fn query(&mut self, sql: &str) -> Result<Rows, Failure> {
        query(&self.0, sql).await
    }
}

impl sql::Connection for Adapter<Object> {
    fn discard(self) {
        drop(Object::take(self.0));
    }
}

impl sql::Pool for Adapter<Pool> {
    type Connection = Adapter<Object>;

    fn max_size(&self) -> usize {
        self.0.status().max_size
    }

    async fn get(&self, _: Duration) -> pilotman::Result<Adapter<Object>> {
        let connection = self.0.get().await;
        connection.map(Adapter).map_err(|error| Error::unavailable("the pool has no connection").with_source(error))
    }
}

// These two let the guard of `advisory_lock_on` lend its connection.
impl Deref for Adapter<Object> {
    type Target = Object;

    fn deref(&self) -> &Object {
        &self.0
    }
}

impl DerefMut for Adapter<Object> {
    fn deref_mut(&mut self) -> &mut Object {
        &mut self.0
    }
}
