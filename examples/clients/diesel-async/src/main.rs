//! Locks and a fenced write on diesel-async. Either pool works with either database.
//!
//! Set `DATABASE_URL` to a `postgres://` or `mysql://` URL, and use `cargo run`.
//! The program pauses under each lock, so that you can try `pilotman run --no-wait invoice:42 -- true` on that database.

use anyhow::{Context, Result};
use diesel::dsl::sql;
use diesel::sql_types::Text;
use diesel::{select, sql_query};
use diesel_async::pooled_connection::{AsyncDieselConnectionManager as Manager, bb8, deadpool};
use diesel_async::{AsyncConnection, AsyncMysqlConnection, AsyncPgConnection, RunQueryDsl};
use pilotman::{Locks, NameRule};
use pilotman_diesel::{AdvisoryLock, Wait, admit, advisory_lock_in, advisory_lock_on, create_table};
use pilotman_diesel::{table_backend, table_backend_named};

const SCHEMA: &str = "CREATE TABLE IF NOT EXISTS example_payments (invoice INT)";
/// A caller may repeat a payment whose commit it never saw, so the statement checks first.
const PAY: &str = "INSERT INTO example_payments SELECT invoice FROM (SELECT 42 AS invoice) AS due \
                   WHERE invoice NOT IN (SELECT invoice FROM example_payments)";
/// Another lock than the table's mutex of this name. A real program uses only one of the two.
const INVOICE: AdvisoryLock<'_> = AdvisoryLock::mutex("invoice:42", NameRule::DotNet);

#[tokio::main]
async fn main() -> Result<()> {
    let url = std::env::var("DATABASE_URL").context("set DATABASE_URL")?;
    if url.starts_with("mysql") { on_mysql(&url).await } else { on_postgres(&url).await }
}

async fn on_postgres(url: &str) -> Result<()> {
    let pool = bb8::Pool::builder().build(Manager::<AsyncPgConnection>::new(url)).await?;
    sql_query(SCHEMA).execute(&mut pool.get().await?).await?;
    create_table(&mut pool.get().await?).await?;

    // With a pool of their own, the locks never wait behind the program's queries.
    let lock_pool = bb8::Pool::builder().max_size(8).build(Manager::<AsyncPgConnection>::new(url)).await?;
    let locks = Locks::builder().use_backend(table_backend(lock_pool)).build()?;
    let paid = pay_on_postgres(&pool, &locks).await;
    locks.close().await; // also after an error, while the runtime still runs
    paid?;

    // This lock ends with the transaction, so the write needs no fence.
    let mut connection = pool.get().await?;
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

async fn pay_on_postgres(pool: &bb8::Pool<AsyncPgConnection>, locks: &Locks) -> Result<()> {
    // The lock comes first, so that a task occupies no connection while it waits.
    let guard = locks.mutex("invoice:42").fenced()?.acquire().await?;
    let mut connection = pool.get().await?;
    connection
        .transaction(async |transaction| {
            admit(transaction, &guard.fence()).await?;
            anyhow::Ok(sql_query(PAY).execute(transaction).await?)
        })
        .await?;
    pause("table")?;
    Ok(guard.finish().await?)
}

async fn on_mysql(url: &str) -> Result<()> {
    let pool = deadpool::Pool::builder(Manager::<AsyncMysqlConnection>::new(url)).build()?;
    sql_query(SCHEMA).execute(&mut pool.get().await?).await?;
    create_table(&mut pool.get().await?).await?;

    // With a pool of their own, the locks never wait behind the program's queries.
    let lock_pool = deadpool::Pool::builder(Manager::<AsyncMysqlConnection>::new(url)).max_size(8).build()?;
    // Without its database in the name, the table would follow each connection's `USE`.
    let database: String = select(sql::<Text>("DATABASE()")).get_result(&mut lock_pool.get().await?).await?;
    let backend = table_backend_named(lock_pool, &format!("{database}.pilotman_lock"))?;
    let locks = Locks::builder().use_backend(backend).build()?;
    let paid = pay_on_mysql(&pool, &locks).await;
    locks.close().await; // also after an error, while the runtime still runs
    paid?;

    // This lock ends with its connection, so a write on that connection needs no fence.
    if let Some(mut guard) = advisory_lock_on(pool.get().await?, INVOICE, Wait::No).await? {
        sql_query(PAY).execute(&mut *guard).await?;
        pause("advisory")?;
        guard.finish().await?;
    }
    Ok(())
}

async fn pay_on_mysql(pool: &deadpool::Pool<AsyncMysqlConnection>, locks: &Locks) -> Result<()> {
    // The lock comes first, so that a task occupies no connection while it waits.
    let guard = locks.mutex("invoice:42").fenced()?.acquire().await?;
    let mut connection = pool.get().await?;
    connection
        .transaction(async |transaction| {
            admit(transaction, &guard.fence()).await?;
            anyhow::Ok(sql_query(PAY).execute(transaction).await?)
        })
        .await?;
    pause("table")?;
    Ok(guard.finish().await?)
}

fn pause(lock: &str) -> std::io::Result<()> {
    println!("holding the {lock} lock; press Enter");
    std::io::stdin().read_line(&mut String::new()).map(drop)
}
