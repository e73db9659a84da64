//! Fenced writes through a [`Client`].

use std::str::FromStr;

use pilotman_core::{Error, Fence, Result};

use crate::client::failure::{no_transaction, unexpected_reply};
use crate::client::request::REQUIRE_TRANSACTION;
use crate::client::{Client, Database, Failure, Request};
use crate::fence::{missing_table, mysql, postgres};

/// Creates the table `pilotman_fence` for [`admit`], unless it exists: in the first schema of the `search_path`, or in
/// MySQL's current database. Several processes can call this at once. Call it outside a transaction.
///
/// # Errors
///
/// `Misconfigured` if the user may not create tables. `Unavailable` if the connection has failed.
pub async fn create_table<C: Client>(client: &mut C) -> Result<()> {
    let sql = match C::DATABASE {
        Database::Postgres => postgres::CREATE_TABLE,
        Database::MySql => mysql::CREATE_TABLE,
    };
    match client.execute(sql).await {
        // Another client has just created it.
        Err(failure) if matches!(failure.sqlstate(), Some("23505" | "42P07" | "42710")) => Ok(()),
        created => created.map_err(|failure| failure.into_error().with_backend(C::DATABASE.backend())),
    }
}

/// Lets this transaction write, unless a newer holder of the lock has written in this database. Call it first in the
/// transaction, before the reads that the write depends on. The fence can come from any backend.
///
/// The call waits for open transactions that are fenced by the same lock, up to your `lock_timeout` or
/// `innodb_lock_wait_timeout`. It needs `SELECT`, `INSERT` and `UPDATE` on the table `pilotman_fence`.
///
/// # Errors
///
/// Roll back after any error. [`Stale`](pilotman_core::ErrorKind::Stale) if a newer holder has written.
/// `Misconfigured` outside a transaction, or if the table is missing: see [`create_table`]. `Deadlock` or `Unavailable`
/// if the transaction must run again. `InvalidName` if the lock's name exceeds 2 KiB, or 512 bytes on MySQL.
///
/// # Cancel safety
///
/// Not cancel safe: the statement continues, and its result is unknown. Drop the transaction too.
///
/// # Cost
///
/// One call of the client, two on MySQL, and one more without [`Client::MULTI_STATEMENT`]. No durable write beyond
/// that of the commit.
pub async fn admit<C: Client>(transaction: &mut C, fence: &Fence) -> Result<()> {
    match C::DATABASE {
        Database::Postgres => admit_on_postgres(transaction, fence).await,
        Database::MySql => admit_on_mysql(transaction, fence).await,
    }
    .map_err(|error| error.with_lock(fence.lock()))
}

async fn admit_on_postgres(client: &mut impl Client, fence: &Fence) -> Result<()> {
    let (epoch, token) = postgres::parameters(fence)?;
    let text = |text: &str| format!(r"pg_catalog.convert_from(E'\\x{}','UTF8')", hex::encode(text.as_bytes()));
    let values = [text(fence.lock()), text(fence.source()), epoch.to_string(), token.to_string()];
    let bind =
        |sql: &str| (1..).zip(&values).fold(sql.to_owned(), |sql, (n, value)| sql.replace(&format!("${n}"), value));
    let admit = format!("{REQUIRE_TRANSACTION};{}", bind(postgres::ADMIT));
    postgres::ensure_current(fence, store(client, &admit, &bind(postgres::NEWEST)).await?)
}

async fn admit_on_mysql(client: &mut impl Client, fence: &Fence) -> Result<()> {
    mysql::check(fence)?;
    // A call of its own, because a missing permission has the same SQLSTATE.
    client.execute(REQUIRE_TRANSACTION).await.map_err(|failure| match failure.code().as_str() {
        "1305" | "42000" => no_transaction(),
        _ => failure.into_error(),
    })?;
    let text = |text: &str| format!("X'{}'", hex::encode(text.as_bytes()));
    let values = [text(fence.lock()), text(fence.source()), fence.epoch().to_string(), fence.token().to_string()];
    let bind = |sql: &str| values.iter().fold(sql.to_owned(), |sql, value| sql.replacen('?', value, 1));
    mysql::ensure_current(fence, store(client, &bind(mysql::ADMIT), &bind(mysql::NEWEST)).await?)
}

/// Runs `admit`, and returns the epoch and the token that `newest` then reads.
async fn store<C: Client, E: FromStr, T: FromStr>(client: &mut C, admit: &str, newest: &str) -> Result<Option<(E, T)>> {
    let columns = ["epoch", "token"].map(|column| C::DATABASE.dialect().text(column)).join(",");
    let request = Request::query(newest.replacen("epoch, token", &columns, 1)).after(admit);
    let rows = request.send(client).await.map_err(|failure| convert(C::DATABASE, failure))?;
    let parse = |row: &[String]| Some((row.first()?.parse().ok()?, row.get(1)?.parse().ok()?));
    rows.last().map(|row| parse(row).ok_or_else(unexpected_reply)).transpose()
}

fn convert(database: Database, failure: Failure) -> Error {
    let known = match (failure.sqlstate(), database) {
        (Some("42P01" | "42S02"), _) => Some(
            missing_table(database.backend())
                .with_advice("create it once, with the function create_table beside admit"),
        ),
        (sqlstate, Database::Postgres) => sqlstate.and_then(postgres::error_for),
        (_, Database::MySql) => failure.code().parse().ok().and_then(mysql::error_for),
    };
    known.unwrap_or_else(|| failure.into_error())
}
