//! Pays invoice 42 once, however many copies of this program run.

use anyhow::Result;
use diesel_async::pooled_connection::{AsyncDieselConnectionManager as Manager, bb8::Pool};
use diesel_async::{AsyncConnection, AsyncPgConnection, RunQueryDsl};
use pilotman::Locks;
use pilotman_diesel::{admit, table_backend};

#[tokio::main]
async fn main() -> Result<()> {
    let url = std::env::var("DATABASE_URL")?;
    let pool = Pool::builder().build(Manager::new(&url)).await?;
    let lock_pool = Pool::builder().max_size(8).build(Manager::<AsyncPgConnection>::new(&url)).await?;
    let locks = Locks::builder().use_backend(table_backend(lock_pool)).build()?;

    let paid = pay(&pool, &locks).await;
    locks.close().await; // also after an error
    paid
}

async fn pay(pool: &Pool<AsyncPgConnection>, locks: &Locks) -> Result<()> {
    let guard = locks.mutex("invoice:42").fenced()?.acquire().await?; // before the connection
    let mut connection = pool.get().await?;
    connection
        .transaction(async |transaction| {
            admit(transaction, &guard.fence()).await?; // before any read
            let pay = "INSERT INTO payments SELECT 42 WHERE NOT EXISTS (SELECT FROM payments WHERE invoice = 42)";
            diesel::sql_query(pay).execute(transaction).await?;
            Ok(())
        })
        .await // dropping the guard releases the lock
}
