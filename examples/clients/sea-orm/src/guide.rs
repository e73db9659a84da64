//! Pays invoice 42 once, however many copies of this program run.

mod adapter;

use anyhow::Result;
use pilotman::Locks;
use pilotman_session::sql::admit;
use pilotman_sqlx::postgres::table_backend;
use sea_orm::sqlx::postgres::PgPoolOptions;
use sea_orm::{ConnectionTrait, Database, DatabaseConnection, TransactionTrait};

#[tokio::main]
async fn main() -> Result<()> {
    let url = std::env::var("DATABASE_URL")?;
    let database = Database::connect(&url).await?;
    let lock_pool = PgPoolOptions::new().max_connections(8).connect(&url).await?;
    let locks = Locks::builder().use_backend(table_backend(lock_pool)).build()?;

    let paid = pay(&database, &locks).await;
    locks.close().await; // also after an error
    paid
}

async fn pay(database: &DatabaseConnection, locks: &Locks) -> Result<()> {
    let guard = locks.mutex("invoice:42").fenced()?.acquire().await?; // before the connection
    let transaction = database.begin().await?;
    admit(&mut adapter::Adapter(&transaction), &guard.fence()).await?; // before any read
    let pay = "INSERT INTO payments SELECT 42 WHERE NOT EXISTS (SELECT FROM payments WHERE invoice = 42)";
    transaction.execute_unprepared(pay).await?;
    Ok(transaction.commit().await?) // dropping the guard releases the lock
}
