//! Pays each invoice once, however many requests and replicas ask for it.

use std::{env, time::Duration};

use axum::extract::{Path, State};
use axum::{Router, http::StatusCode, routing::post};
use pilotman::Locks;
use pilotman_sqlx::postgres::{admit, table_backend};
use sqlx::{PgPool, postgres::PgPoolOptions};

type Error = Box<dyn std::error::Error + Send + Sync>;

#[tokio::main]
async fn main() -> Result<(), Error> {
    let url = env::var("DATABASE_URL")?;
    let pool = PgPool::connect(&url).await?;
    let lock_pool = PgPoolOptions::new().max_connections(8).connect(&url).await?;
    let locks = Locks::builder().use_backend(table_backend(lock_pool)).build()?;

    let app = Router::new().route("/invoices/{id}/pay", post(handler)).with_state((pool, locks.clone()));
    let listener = tokio::net::TcpListener::bind(env::var("LISTEN").unwrap_or("127.0.0.1:3000".into())).await?;
    println!("listening on http://{}", listener.local_addr()?);
    let served = axum::serve(listener, app).with_graceful_shutdown(async { _ = tokio::signal::ctrl_c().await }).await;
    locks.close().await; // also after an error
    Ok(served?)
}

async fn handler(State((pool, locks)): State<(PgPool, Locks)>, Path(id): Path<i64>) -> (StatusCode, String) {
    match pay(&pool, &locks, id).await {
        Ok(true) => (StatusCode::CREATED, "paid\n".into()),
        Ok(false) => (StatusCode::OK, "already paid\n".into()),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")),
    }
}

async fn pay(pool: &PgPool, locks: &Locks, id: i64) -> Result<bool, Error> {
    let guard = locks.mutex(format!("invoice:{id}")).fenced()?.acquire_timeout(Duration::from_secs(10)).await?;
    let paying = guard.run(async |held| {
        let mut transaction = pool.begin().await?;
        admit(&mut transaction, &held.fence()).await?; // before any read
        let payment = sqlx::query("SELECT 1 FROM payments WHERE invoice = $1").bind(id);
        let is_due = payment.fetch_optional(&mut *transaction).await?.is_none();
        if is_due {
            sqlx::query("INSERT INTO payments VALUES ($1)").bind(id).execute(&mut *transaction).await?;
        }
        transaction.commit().await?;
        Ok(is_due)
    });
    paying.await?
}
