//! The fast path for exclusive locks: one statement for a single lock or for a batch, which can also draw the numbers
//! for their fencing tokens. Frequent statements are prepared.

use std::sync::{Mutex, PoisonError};

use pilotman_session::CachedStatement;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Error, Row, SimpleQueryRow, Statement};

use crate::key::PostgresKey;
use crate::statements;

/// The maximum number of lock function calls in one statement.
pub(crate) const MAX_CALLS: usize = 1000;

/// A SQL function that takes a key and returns a boolean.
pub(crate) struct KeyFunction {
    name: &'static str,
    for_big_key: Mutex<CachedStatement<Statement>>,
    for_key_pair: Mutex<CachedStatement<Statement>>,
    for_batch: Mutex<CachedStatement<Statement>>,
    for_batch_with_draws: Mutex<CachedStatement<Statement>>,
}

/// Asks for a number after each successful call whose key wants one.
pub(crate) struct Draws {
    /// The expression that draws a number. It gets prepared, so it must be the same for every call on a session.
    pub(crate) sql: String,
    /// One entry for each key.
    pub(crate) is_wanted: Vec<bool>,
}

/// The server's answer for one key.
pub(crate) struct Answer {
    /// What the function returned.
    pub(crate) is_true: bool,
    /// The value of [`Draws::sql`].
    pub(crate) drawn: Option<String>,
}

impl KeyFunction {
    pub(crate) fn new(name: &'static str) -> Self {
        let [for_big_key, for_key_pair, for_batch, for_batch_with_draws] = Default::default();
        Self { name, for_big_key, for_key_pair, for_batch, for_batch_with_draws }
    }

    /// Returns the statement that calls the function for each key. Its result has one row per key.
    pub(crate) fn sql(&self, keys: &[PostgresKey], draws: Option<&Draws>) -> String {
        if let ([key], None) = (keys, draws) {
            return format!("select {}({})", self.name, key.arguments());
        }
        let (firsts, seconds) = columns(keys);
        let seconds = seconds.iter().map(|second| second.map_or("null".into(), |second| second.to_string()));
        let is_wanted = draws.iter().flat_map(|draws| &draws.is_wanted);
        batch_sql(self.name, draws, [&array(firsts), &array(seconds), &array(is_wanted)])
    }

    /// Calls the function for each key. Returns `None` unless the server answers with a boolean for each.
    pub(crate) async fn call(
        &self,
        client: &Client,
        keys: &[PostgresKey],
        draws: Option<&Draws>,
    ) -> Result<Option<Vec<Answer>>, Error> {
        let cached = match (keys, draws) {
            ([PostgresKey::Big(_)], None) => &self.for_big_key,
            ([PostgresKey::Pair(..)], None) => &self.for_key_pair,
            (_, None) => &self.for_batch,
            (_, Some(_)) => &self.for_batch_with_draws,
        };
        let cached = || cached.lock().unwrap_or_else(PoisonError::into_inner);
        if cached().is_due() {
            let sql = match (keys, draws) {
                ([PostgresKey::Big(_)], None) => format!("select {}($1::int8)", self.name),
                ([PostgresKey::Pair(..)], None) => format!("select {}($1::int4,$2::int4)", self.name),
                _ => batch_sql(self.name, draws, ["$1", "$2", "$3"]),
            };
            let prepared = Box::pin(client.prepare(&statements::on_primary(&sql))).await;
            cached().set(prepared);
        }
        let prepared = cached().get().cloned();
        let answers: Option<Vec<_>> = if let Some(statement) = &prepared {
            let (firsts, seconds);
            let parameters: &[&(dyn ToSql + Sync)] = match (keys, draws) {
                ([PostgresKey::Big(key)], None) => &[key],
                ([PostgresKey::Pair(first, second)], None) => &[first, second],
                _ => {
                    (firsts, seconds) = columns(keys);
                    match draws {
                        Some(draws) => &[&firsts, &seconds, &draws.is_wanted],
                        None => &[&firsts, &seconds],
                    }
                }
            };
            client.query(statement, parameters).await?.iter().map(Answer::from_row).collect()
        } else {
            let messages = client.simple_query(&statements::on_primary(&self.sql(keys, draws))).await?;
            statements::rows(&messages).map(Answer::from_text_row).collect()
        };
        Ok(answers.filter(|answers| answers.len() == keys.len()))
    }
}

impl Answer {
    fn from_row(row: &Row) -> Option<Self> {
        let drawn = if row.len() > 1 { row.try_get(1).ok()? } else { None };
        Some(Self { is_true: row.try_get(0).ok()?, drawn })
    }

    fn from_text_row(row: &SimpleQueryRow) -> Option<Self> {
        let is_true = match row.try_get(0).ok()?? {
            "t" => true,
            "f" => false,
            _ => return None,
        };
        let drawn = if row.len() > 1 { row.try_get(1).ok()? } else { None };
        Some(Self { is_true, drawn: drawn.map(str::to_owned) })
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

/// Returns the literal of an array, whose values must need no escaping.
fn array(values: impl IntoIterator<Item: ToString>) -> String {
    let values: Vec<_> = values.into_iter().map(|value| value.to_string()).collect();
    format!("'{{{}}}'", values.join(","))
}

/// Returns the statement for a batch, given the arrays of [`columns`] and [`Draws::is_wanted`] as literals or
/// parameters. With arrays, batches of all sizes share one plan, and one entry in `pg_stat_statements`.
fn batch_sql(function: &str, draws: Option<&Draws>, [firsts, seconds, is_wanted]: [&str; 3]) -> String {
    let call = format!("case when b is null then {function}(a) else {function}(a::int4,b) end");
    let keys = format!("pg_catalog.unnest({firsts}::int8[]) a,pg_catalog.unnest({seconds}::int4[]) b");
    let Some(Draws { sql: draw, .. }) = draws else { return format!("select {call} from (select {keys}) k") };
    // `offset 0` keeps the planner from copying the call into both columns, which would take the lock twice.
    format!(
        "select ok,case when ok and wanted then {draw} end from (select {call} ok,wanted from \
         (select {keys},pg_catalog.unnest({is_wanted}::bool[]) wanted) k offset 0) c"
    )
}
