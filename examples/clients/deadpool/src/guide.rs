//! Pays invoice 42 once, however many copies of this program run.

mod adapter;

use adapter::Adapter;
use anyhow::Result;
use deadpool_postgres::{Manager, Pool, tokio_postgres::NoTls};
use pilotman::Locks;
use pilotman_session::sql::{admit, table_backend};

#[tokio::main]
async fn main() -> Result<()> {
    let url = std::env::var("DATABASE_URL")?;
    let pool = Pool::builder(Manager::new(url.parse()?, NoTls)).build()?;
    let lock_pool = Pool::builder(Manager::new(url.parse()?, NoTls)).max_size(8).build()?;
    let locks = Locks::builder().use_backend(table_backend(Adapter(lock_pool))).build()?;

    let paid = pay(&pool, &locks).await;
    locks.close().await; // also after an error
    paid
}

async fn pay(pool: &Pool, locks: &Locks) -> Result<()> {
    let guard = locks.mutex("invoice:42").fenced()?.acquire().await?; // before the connection
    let mut client = pool.get().await?;
    let transaction = client.transaction().await?;
    admit(&mut Adapter(&transaction), &guard.fence()).await?; // before any read
    let pay = "INSERT INTO payments SELECT 42 WHERE NOT EXISTS (SELECT FROM payments WHERE invoice = 42)";
    transaction.execute(pay, &[]).await?;
    Ok(transaction.commit().await?) // dropping the guard releases the lock
}
