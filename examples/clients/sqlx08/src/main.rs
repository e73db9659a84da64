//! Locks and a fenced write on sqlx 0.8.
//!
//! Set `DATABASE_URL` to a `postgres://` or `mysql://` URL, and use `cargo run`.
//! The program pauses under each lock, so that you can try `pilotman run --no-wait invoice:42 -- true` on that database.

use anyhow::{Context, Result};
use pilotman::{Locks, NameRule};
use pilotman_sqlx08::postgres::{AdvisoryLock, Wait};
use pilotman_sqlx08::{mysql, postgres};
use sqlx::pool::PoolOptions;
use sqlx::{MySqlPool, PgPool};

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
    let pool = PgPool::connect(url).await?;
    sqlx::query(SCHEMA).execute(&pool).await?;
    postgres::create_table(&pool).await?;

    // With a pool of their own, the locks never wait behind the program's queries.
    let lock_pool = PoolOptions::new().max_connections(8).connect(url).await?;
    let locks = Locks::builder().use_backend(postgres::table_backend(lock_pool)).build()?;
    let paid = pay_on_postgres(&pool, &locks).await;
    locks.close().await; // also after an error, while the runtime still runs
    paid?;

    // This lock ends with the transaction, so the write needs no fence.
    let mut transaction = pool.begin().await?;
    if postgres::advisory_lock_in(&mut transaction, INVOICE, Wait::No).await? {
        sqlx::query(PAY).execute(&mut *transaction).await?;
        pause("advisory")?;
    }
    Ok(transaction.commit().await?)
}

async fn pay_on_postgres(pool: &PgPool, locks: &Locks) -> Result<()> {
    // The lock comes first, so that a task occupies no connection while it waits.
    let guard = locks.mutex("invoice:42").fenced()?.acquire().await?;
    let mut transaction = pool.begin().await?;
    postgres::admit(&mut transaction, &guard.fence()).await?;
    sqlx::query(PAY).execute(&mut *transaction).await?;
    transaction.commit().await?;
    pause("table")?;
    Ok(guard.finish().await?)
}

async fn on_mysql(url: &str) -> Result<()> {
    let pool = MySqlPool::connect(url).await?;
    sqlx::query(SCHEMA).execute(&pool).await?;
    mysql::create_table(&pool).await?;

    // With a pool of their own, the locks never wait behind the program's queries.
    let lock_pool = PoolOptions::new().max_connections(8).connect(url).await?;
    // Without its database in the name, the table would follow each connection's `USE`.
    let table = format!("{}.pilotman_lock", pool.connect_options().get_database().context("name a database")?);
    let locks = Locks::builder().use_backend(mysql::table_backend_named(lock_pool, &table)?).build()?;
    let paid = pay_on_mysql(&pool, &locks).await;
    locks.close().await; // also after an error, while the runtime still runs
    paid?;

    // This lock ends with its connection, so a write on that connection needs no fence.
    if let Some(mut guard) = mysql::advisory_lock_on(pool.acquire().await?, INVOICE, Wait::No).await? {
        sqlx::query(PAY).execute(&mut *guard).await?;
        pause("advisory")?;
        guard.finish().await?;
    }
    Ok(())
}

async fn pay_on_mysql(pool: &MySqlPool, locks: &Locks) -> Result<()> {
    // The lock comes first, so that a task occupies no connection while it waits.
    let guard = locks.mutex("invoice:42").fenced()?.acquire().await?;
    let mut transaction = pool.begin().await?;
    mysql::admit(&mut transaction, &guard.fence()).await?;
    sqlx::query(PAY).execute(&mut *transaction).await?;
    transaction.commit().await?;
    pause("table")?;
    Ok(guard.finish().await?)
}

fn pause(lock: &str) -> std::io::Result<()> {
    println!("holding the {lock} lock; press Enter");
    std::io::stdin().read_line(&mut String::new()).map(drop)
}
