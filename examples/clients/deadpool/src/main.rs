//! Locks and a fenced write on deadpool-postgres.
//!
//! Set `DATABASE_URL` to a `postgres://` URL, and use `cargo run`.
//! The program pauses under each lock, so that you can try `pilotman run --no-wait invoice:42 -- true` on that database.

mod adapter;

use adapter::Adapter;
use anyhow::{Context, Result};
use deadpool_postgres::tokio_postgres::NoTls;
use deadpool_postgres::{Manager, Pool};
use pilotman::{Locks, NameRule};
use pilotman_session::sql::{AdvisoryLock, Wait, admit, advisory_lock_in, create_table, table_backend};

const SCHEMA: &str = "CREATE TABLE IF NOT EXISTS example_payments (invoice INT)";
/// A caller may repeat a payment whose commit it never saw, so the statement checks first.
const PAY: &str = "INSERT INTO example_payments SELECT invoice FROM (SELECT 42 AS invoice) AS due \
                   WHERE invoice NOT IN (SELECT invoice FROM example_payments)";
/// Another lock than the table's mutex of this name. A real program uses only one of the two.
const INVOICE: AdvisoryLock<'_> = AdvisoryLock::mutex("invoice:42", NameRule::DotNet);

#[tokio::main]
async fn main() -> Result<()> {
    let url = std::env::var("DATABASE_URL").context("set DATABASE_URL")?;
    let pool = Pool::builder(Manager::new(url.parse()?, NoTls)).build()?;
    pool.get().await?.execute(SCHEMA, &[]).await?;
    create_table(&mut Adapter(pool.get().await?)).await?;

    // With a pool of their own, the locks never wait behind the program's queries.
    let lock_pool = Pool::builder(Manager::new(url.parse()?, NoTls)).max_size(8).build()?;
    let locks = Locks::builder().use_backend(table_backend(Adapter(lock_pool))).build()?;
    let paid = pay(&pool, &locks).await;
    locks.close().await; // also after an error, while the runtime still runs
    paid?;

    // This lock ends with the transaction, so the write needs no fence.
    let mut client = pool.get().await?;
    let transaction = client.transaction().await?;
    if advisory_lock_in(&mut Adapter(&transaction), INVOICE, Wait::No).await? {
        transaction.execute(PAY, &[]).await?;
        pause("advisory")?;
    }
    Ok(transaction.commit().await?)
}

async fn pay(pool: &Pool, locks: &Locks) -> Result<()> {
    // The lock comes first, so that a task occupies no connection while it waits.
    let guard = locks.mutex("invoice:42").fenced()?.acquire().await?;
    let mut client = pool.get().await?;
    let transaction = client.transaction().await?;
    admit(&mut Adapter(&transaction), &guard.fence()).await?;
    transaction.execute(PAY, &[]).await?;
    transaction.commit().await?;
    pause("table")?;
    Ok(guard.finish().await?)
}

fn pause(lock: &str) -> std::io::Result<()> {
    println!("holding the {lock} lock; press Enter");
    std::io::stdin().read_line(&mut String::new()).map(drop)
}
