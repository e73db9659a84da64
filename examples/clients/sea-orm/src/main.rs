//! Locks and a fenced write on sea-orm 1.
//!
//! Set `DATABASE_URL` to a `postgres://` URL, and use `cargo run`.
//! The program pauses under each lock, so that you can try `pilotman run --no-wait invoice:42 -- true` on that database.

mod adapter;

use adapter::Adapter;
use anyhow::{Context, Result};
use pilotman::{Locks, NameRule};
use pilotman_session::sql::{AdvisoryLock, Wait, admit, advisory_lock_in};
use pilotman_sqlx08::postgres::{create_table, table_backend};
use sea_orm::{ConnectionTrait, Database, TransactionTrait};

const SCHEMA: &str = "CREATE TABLE IF NOT EXISTS example_payments (invoice INT)";
const PAY: &str = "INSERT INTO example_payments VALUES (42)";
/// Another lock than the table's mutex of this name. A real program uses only one of the two.
const INVOICE: AdvisoryLock<'_> = AdvisoryLock::mutex("invoice:42", NameRule::DotNet);

#[tokio::main]
async fn main() -> Result<()> {
    let url = std::env::var("DATABASE_URL").context("set DATABASE_URL")?;
    let database = Database::connect(url).await?;
    let pool = database.get_postgres_connection_pool();
    database.execute_unprepared(SCHEMA).await?;
    create_table(pool).await?;

    let locks = Locks::builder().use_backend(table_backend(pool.clone())).build()?;
    let guard = locks.mutex("invoice:42").fenced()?.acquire().await?;
    let transaction = database.begin().await?;
    admit(&mut Adapter(&transaction), &guard.fence()).await?;
    transaction.execute_unprepared(PAY).await?;
    transaction.commit().await?;
    pause("table")?;
    guard.finish().await?;
    locks.close().await;

    let transaction = database.begin().await?;
    if advisory_lock_in(&mut Adapter(&transaction), INVOICE, Wait::No).await? {
        transaction.execute_unprepared(PAY).await?;
        pause("advisory")?;
    }
    Ok(transaction.commit().await?)
}

fn pause(lock: &str) -> std::io::Result<()> {
    println!("holding the {lock} lock; press Enter");
    std::io::stdin().read_line(&mut String::new()).map(drop)
}
