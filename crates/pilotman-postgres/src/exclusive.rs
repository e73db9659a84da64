//! The fast path for exclusive locks: one statement for a single lock or for a batch. Frequent statements are prepared.

use pilotman_session::CachedStatement;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Error, Statement};

use crate::key::PostgresKey;
use crate::statements;

/// The maximum number of lock function calls in one statement.
pub(crate) const MAX_CALLS: usize = 1000;

/// A SQL function that takes a key and returns a boolean.
pub(crate) struct KeyFunction {
    name: &'static str,
    for_big_key: CachedStatement<Statement>,
    for_key_pair: CachedStatement<Statement>,
    for_batch: CachedStatement<Statement>,
}

impl KeyFunction {
    pub(crate) fn new(name: &'static str) -> Self {
        let [for_big_key, for_key_pair, for_batch] = Default::default();
        Self { name, for_big_key, for_key_pair, for_batch }
    }

    /// Returns the statement that calls the function for each key. Its result has one row per key.
    pub(crate) fn sql(&self, keys: &[PostgresKey]) -> String {
        if let [key] = keys {
            return format!("select {}({})", self.name, key.arguments());
        }
        let (firsts, seconds) = columns(keys);
        let firsts: Vec<_> = firsts.iter().map(i64::to_string).collect();
        let seconds: Vec<_> = seconds.iter().map(|second| second.map_or("null".into(), |n| n.to_string())).collect();
        batch_sql(self.name, &format!("'{{{}}}'", firsts.join(",")), &format!("'{{{}}}'", seconds.join(",")))
    }

    /// Calls the function for each key. Returns `None` unless the server answers with a boolean for each.
    pub(crate) async fn call(&mut self, client: &Client, keys: &[PostgresKey]) -> Result<Option<Vec<bool>>, Error> {
        let cached = match keys {
            [PostgresKey::Big(_)] => &mut self.for_big_key,
            [PostgresKey::Pair(..)] => &mut self.for_key_pair,
            _ => &mut self.for_batch,
        };
        if cached.is_due() {
            let sql = match keys {
                [PostgresKey::Big(_)] => format!("select {}($1::int8)", self.name),
                [PostgresKey::Pair(..)] => format!("select {}($1::int4,$2::int4)", self.name),
                _ => batch_sql(self.name, "$1", "$2"),
            };
            cached.set(Box::pin(client.prepare(&statements::on_primary(&sql))).await);
        }
        if let Some(statement) = cached.get() {
            let (firsts, seconds);
            let parameters: &[&(dyn ToSql + Sync)] = match keys {
                [PostgresKey::Big(key)] => &[key],
                [PostgresKey::Pair(first, second)] => &[first, second],
                _ => {
                    (firsts, seconds) = columns(keys);
                    &[&firsts, &seconds]
                }
            };
            let rows = client.query(statement, parameters).await?;
            return Ok((0..keys.len()).map(|at| rows.get(at)?.try_get(0).ok()).collect());
        }
        let messages = client.simple_query(&statements::on_primary(&self.sql(keys))).await?;
        let mut rows = statements::rows(&messages);
        let result = |_: usize| match rows.next()?.try_get(0).ok()?? {
            "t" => Some(true),
            "f" => Some(false),
            _ => None,
        };
        Ok((0..keys.len()).map(result).collect())
    }
}

/// Splits keys into their first and second numbers. A 64-bit key has no second number.
fn columns(keys: &[PostgresKey]) -> (Vec<i64>, Vec<Option<i32>>) {
    let numbers = |key: &PostgresKey| match *key {
        PostgresKey::Big(key) => (key, None),
        PostgresKey::Pair(first, second) => (first.into(), Some(second)),
    };
    keys.iter().map(numbers).unzip()
}

/// Returns the statement for a batch, given the two arrays of [`columns`] as literals or parameters. With arrays,
/// batches of all sizes share one plan, and one entry in `pg_stat_statements`.
fn batch_sql(function: &str, firsts: &str, seconds: &str) -> String {
    format!(
        "select case when b is null then {function}(a) else {function}(a::int4,b) end from \
         (select pg_catalog.unnest({firsts}::int8[]) a,pg_catalog.unnest({seconds}::int4[]) b) k"
    )
}
