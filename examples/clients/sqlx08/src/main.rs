//! Locks and a fenced write on sqlx 0.8.
//!
//! Set `DATABASE_URL` to a `postgres://` or `mysql://` URL, and use `cargo run`.
//! The program pauses under each lock, so that you can try `pilotman run --no-wait invoice:42 -- true` on that database.

use anyhow::{Context, Result};
use pilotman::{Locks, NameRule};
use pilotman_sqlx08::postgres::{AdvisoryLock, Wait};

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
    use pilotman_sqlx08::postgres::{admit, advisory_lock_in, create_table, table_backend};

    let pool = sqlx::PgPool::connect(url).await?;
    sqlx::query(SCHEMA).execute(&pool).await?;
    create_table(&pool).await?;

    let locks = Locks::builder().use_backend(table_backend(pool.clone())).build()?;
    let guard = locks.mutex("invoice:42").fenced()?.acquire().await?;
    let mut transaction = pool.begin().await?;
    admit(&mut transaction, &guard.fence()).await?;
    sqlx::query(PAY).execute(&mut *transaction).await?;
    transaction.commit().await?;
    pause("table")?;
    guard.finish().await?;
    locks.close().await;

    let mut transaction = pool.begin().await?;
    if advisory_lock_in(&mut transaction, INVOICE, Wait::No).await? {
        sqlx::query(PAY).execute(&mut *transaction).await?;
        pause("advisory")?;
    }
    Ok(transaction.commit().await?)
}

async fn on_mysql(url: &str) -> Result<()> {
    use pilotman_sqlx08::mysql::{admit, advisory_lock_on, create_table, table_backend};

    let pool = sqlx::MySqlPool::connect(url).await?;
    sqlx::query(SCHEMA).execute(&pool).await?;
    create_table(&pool).await?;

    let locks = Locks::builder().use_backend(table_backend(pool.clone())).build()?;
    let guard = locks.mutex("invoice:42").fenced()?.acquire().await?;
    let mut transaction = pool.begin().await?;
    admit(&mut transaction, &guard.fence()).await?;
    sqlx::query(PAY).execute(&mut *transaction).await?;
    transaction.commit().await?;
    pause("table")?;
    guard.finish().await?;
    locks.close().await;

    if let Some(mut guard) = advisory_lock_on(pool.acquire().await?, INVOICE, Wait::No).await? {
        sqlx::query(PAY).execute(&mut *guard).await?;
        pause("advisory")?;
        guard.finish().await?;
    }
    Ok(())
}

fn pause(lock: &str) -> std::io::Result<()> {
    println!("holding the {lock} lock; press Enter");
    std::io::stdin().read_line(&mut String::new()).map(drop)
}
