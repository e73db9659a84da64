//! Locks and a fenced write on sea-orm 2.
//!
//! Set `DATABASE_URL` to a `postgres://` URL, and use `cargo run`.
//! The program pauses under each lock, so that you can try `pilotman run --no-wait invoice:42 -- true` on that database.

mod adapter;

use adapter::Adapter;
use anyhow::{Context, Result};
use pilotman::{Locks, NameRule};
use pilotman_session::sql::{AdvisoryLock, Wait, admit, advisory_lock_in};
use pilotman_sqlx::postgres::{create_table, table_backend};
use sea_orm::sqlx::postgres::PgPoolOptions;
use sea_orm::{ConnectionTrait, Database, DatabaseConnection, TransactionTrait};

const SCHEMA: &str = "CREATE TABLE IF NOT EXISTS example_payments (invoice INT)";
/// A caller may repeat a payment whose commit it never saw, so the statement checks first.
const PAY: &str = "INSERT INTO example_payments SELECT invoice FROM (SELECT 42 AS invoice) AS due \
                   WHERE invoice NOT IN (SELECT invoice FROM example_payments)";
/// Another lock than the table's mutex of this name. A real program uses only one of the two.
const INVOICE: AdvisoryLock<'_> = AdvisoryLock::mutex("invoice:42", NameRule::DotNet);

#[tokio::main]
async fn main() -> Result<()> {
    let url = std::env::var("DATABASE_URL").context("set DATABASE_URL")?;
    let database = Database::connect(&url).await?;
    database.execute_unprepared(SCHEMA).await?;
    create_table(database.get_postgres_connection_pool()).await?;

    // With a pool of their own, the locks never wait behind the program's queries.
    let lock_pool = PgPoolOptions::new().max_connections(8).connect(&url).await?;
    let locks = Locks::builder().use_backend(table_backend(lock_pool)).build()?;
    let paid = pay(&database, &locks).await;
    locks.close().await; // also after an error, while the runtime still runs
    paid?;

    // This lock ends with the transaction, so the write needs no fence.
    let transaction = database.begin().await?;
    if advisory_lock_in(&mut Adapter(&transaction), INVOICE, Wait::No).await? {
        transaction.execute_unprepared(PAY).await?;
        pause("advisory")?;
    }
    Ok(transaction.commit().await?)
}

async fn pay(database: &DatabaseConnection, locks: &Locks) -> Result<()> {
    // The lock comes first, so that a task occupies no connection while it waits.
    let guard = locks.mutex("invoice:42").fenced()?.acquire().await?;
    let transaction = database.begin().await?;
    admit(&mut Adapter(&transaction), &guard.fence()).await?;
    transaction.execute_unprepared(PAY).await?;
    transaction.commit().await?;
    pause("table")?;
    Ok(guard.finish().await?)
}

fn pause(lock: &str) -> std::io::Result<()> {
    println!("holding the {lock} lock; press Enter");
    std::io::stdin().read_line(&mut String::new()).map(drop)
}
