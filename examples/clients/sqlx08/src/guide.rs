//! Pays invoice 42 once, however many copies of this program run.

use anyhow::Result;
use pilotman::Locks;
use pilotman_sqlx08::postgres::{admit, table_backend};
use sqlx::{PgPool, postgres::PgPoolOptions};

#[tokio::main]
async fn main() -> Result<()> {
    let url = std::env::var("DATABASE_URL")?;
    let pool = PgPool::connect(&url).await?;
    let lock_pool = PgPoolOptions::new().max_connections(8).connect(&url).await?;
    let locks = Locks::builder().use_backend(table_backend(lock_pool)).build()?;

    let paid = pay(&pool, &locks).await;
    locks.close().await; // also after an error
    paid
}

async fn pay(pool: &PgPool, locks: &Locks) -> Result<()> {
    let guard = locks.mutex("invoice:42").fenced()?.acquire().await?; // before the connection
    let mut transaction = pool.begin().await?;
    admit(&mut transaction, &guard.fence()).await?; // before any read
    let pay = "INSERT INTO payments SELECT 42 WHERE NOT EXISTS (SELECT FROM payments WHERE invoice = 42)";
    sqlx::query(pay).execute(&mut *transaction).await?;
    Ok(transaction.commit().await?) // dropping the guard releases the lock
}
