//! The fast path for exclusive locks: a prepared statement for one lock, and one statement for several.

use pilotman_session::CachedStatement;
use tokio_postgres::{Client, Error, Statement};

use crate::key::PostgresKey;
use crate::statements;

/// The most calls in one statement. The server allows 1664 columns.
pub(crate) const MAX_CALLS: usize = 1000;

/// A function of the server that takes a key and returns a boolean.
pub(crate) struct KeyFunction {
    name: &'static str,
    big: CachedStatement<Statement>,
    pair: CachedStatement<Statement>,
}

impl KeyFunction {
    pub(crate) fn new(name: &'static str) -> Self {
        Self { name, big: CachedStatement::default(), pair: CachedStatement::default() }
    }

    /// Returns the statement that calls the function for each key.
    pub(crate) fn sql(&self, keys: &[PostgresKey]) -> String {
        let calls: Vec<_> = keys.iter().map(|key| format!("{}({})", self.name, key.arguments())).collect();
        format!("select {}", calls.join(","))
    }

    /// Calls the function for each key. Returns `None` unless the server answers with a boolean for each.
    pub(crate) async fn call(&mut self, client: &Client, keys: &[PostgresKey]) -> Result<Option<Vec<bool>>, Error> {
        if let [key] = keys {
            let (cached, parameters) = match key {
                PostgresKey::Big(_) => (&mut self.big, "$1::int8"),
                PostgresKey::Pair(..) => (&mut self.pair, "$1::int4,$2::int4"),
            };
            if cached.is_due() {
                cached.set(Box::pin(client.prepare(&format!("select {}({parameters})", self.name))).await);
            }
            if let Some(statement) = cached.get() {
                let row = match key {
                    PostgresKey::Big(key) => client.query_one(statement, &[key]).await?,
                    PostgresKey::Pair(first, second) => client.query_one(statement, &[first, second]).await?,
                };
                return Ok(Some(vec![row.try_get(0)?]));
            }
        }
        let messages = client.simple_query(&self.sql(keys)).await?;
        let result = |at: usize| match statements::first_row(&messages)?.try_get(at).ok()?? {
            "t" => Some(true),
            "f" => Some(false),
            _ => None,
        };
        Ok((0..keys.len()).map(result).collect())
    }
}
