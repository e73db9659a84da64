//! Runs sqlx migrations at startup, while other instances of the service are starting too.
//!
//! Run `cargo example migration`. One of three instances applies the migrations. The others wait, find nothing left to
//! do, and start.

use std::path::Path;

use pilotman::Locks;
use sqlx::PgPool;
use sqlx::migrate::Migrator;
use tokio::task::JoinSet;

#[tokio::main]
async fn main() -> Result<(), examples::Error> {
    let url = examples::backend("postgres")?;
    let mut instances = JoinSet::new();
    for instance in 1..=3 {
        instances.spawn(start(instance, url.clone()));
    }
    while let Some(instance) = instances.join_next().await {
        instance??;
    }
    Ok(())
}

async fn start(instance: u32, url: String) -> Result<(), examples::Error> {
    let pool = PgPool::connect(&url).await?;
    let mut migrator = Migrator::new(Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/migrations"))).await?;
    // sqlx's own lock makes the other instances wait inside a query. That deadlocks with `CREATE INDEX CONCURRENTLY`,
    // which waits for all running queries.
    migrator.set_locking(false);

    let locks = Locks::connect(&url).await?;
    let guard = locks.mutex("migrations").acquire().await?;
    let before = applied_count(&pool).await;
    migrator.run(&pool).await?;
    println!("instance {instance}: {} migrations applied", applied_count(&pool).await - before);
    guard.finish().await?;

    println!("instance {instance}: started");
    Ok(())
}

/// Returns the number of applied migrations. The table doesn't exist until the first one runs.
async fn applied_count(pool: &PgPool) -> i64 {
    sqlx::query_scalar("SELECT count(*) FROM _sqlx_migrations").fetch_one(pool).await.unwrap_or(0)
}
