//! Locks and a fenced write on diesel-async. Either pool works with either database.
//!
//! Set `DATABASE_URL` to a `postgres://` or `mysql://` URL, and use `cargo run`.
//! The program pauses under each lock, so that you can try `pilotman run --no-wait invoice:42 -- true` on that database.

use anyhow::{Context, Result};
use diesel::sql_query;
use diesel_async::pooled_connection::{AsyncDieselConnectionManager as Manager, bb8, deadpool};
use diesel_async::{AsyncConnection, AsyncMysqlConnection, AsyncPgConnection, RunQueryDsl};
use pilotman::{Locks, NameRule};
use pilotman_diesel::{AdvisoryLock, Wait, admit, advisory_lock_in, advisory_lock_on, create_table, table_backend};

const SCHEMA: &str = "CREATE TABLE IF NOT EXISTS example_payments (invoice INT)";
const PAY: &str = "INSERT INTO example_payments VALUES (42)";
/// Another lock than the table's mutex of this name. A real program uses only one of the two.
const INVOICE: AdvisoryLock<'_> = AdvisoryLock::mutex("invoice:42", NameRule::DotNet);

#[tokio::main]
async fn main() -> Result<()> {
    let url = std::env::var("DATABASE_URL").context("set DATABASE_URL")?;
    if url.starts_with("mysql") { on_mysql(&url).await } else { on_postgres(&url).await }
}

async fn on_postgres(url: &str) -> Result<()> {
    let pool = bb8::Pool::builder().build(Manager::<AsyncPgConnection>::new(url)).await?;
    let mut connection = pool.get().await?;
    sql_query(SCHEMA).execute(&mut connection).await?;
    create_table(&mut connection).await?;

    let locks = Locks::builder().use_backend(table_backend(pool.clone())).build()?;
    let guard = locks.mutex("invoice:42").fenced()?.acquire().await?;
    connection
        .transaction(async |transaction| {
            admit(transaction, &guard.fence()).await?;
            anyhow::Ok(sql_query(PAY).execute(transaction).await?)
        })
        .await?;
    pause("table")?;
    guard.finish().await?;
    locks.close().await;

    connection
        .transaction(async |transaction| {
            if advisory_lock_in(transaction, INVOICE, Wait::No).await? {
                sql_query(PAY).execute(transaction).await?;
                pause("advisory")?;
            }
            Ok(())
        })
        .await
}

async fn on_mysql(url: &str) -> Result<()> {
    let pool = deadpool::Pool::builder(Manager::<AsyncMysqlConnection>::new(url)).build()?;
    let mut connection = pool.get().await?;
    sql_query(SCHEMA).execute(&mut connection).await?;
    create_table(&mut connection).await?;

    let locks = Locks::builder().use_backend(table_backend(pool.clone())).build()?;
    let guard = locks.mutex("invoice:42").fenced()?.acquire().await?;
    connection
        .transaction(async |transaction| {
            admit(transaction, &guard.fence()).await?;
            anyhow::Ok(sql_query(PAY).execute(transaction).await?)
        })
        .await?;
    pause("table")?;
    guard.finish().await?;
    locks.close().await;

    if let Some(mut guard) = advisory_lock_on(connection, INVOICE, Wait::No).await? {
        sql_query(PAY).execute(&mut *guard).await?;
        pause("advisory")?;
        guard.finish().await?;
    }
    Ok(())
}

fn pause(lock: &str) -> std::io::Result<()> {
    println!("holding the {lock} lock; press Enter");
    std::io::stdin().read_line(&mut String::new()).map(drop)
}
