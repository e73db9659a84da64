//! Makes one payment for each idempotency key, however often and wherever a client repeats its request.

use std::{env, time::Duration};

use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use axum::{Router, http::StatusCode, routing::put};
use pilotman::{ErrorKind, Locks};
use pilotman_sqlx::postgres::{admit, create_table};
use sqlx::PgPool;

const SCHEMA: &str =
    "CREATE TABLE IF NOT EXISTS keyed_payments (id bigserial, key text NOT NULL, request text NOT NULL)";

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let pool = PgPool::connect(&env::var("DATABASE_URL")?).await?;
    let locks = Locks::from_env()?;
    locks.mutex("schema").run(|_| sqlx::raw_sql(SCHEMA).execute(&pool)).await??;
    create_table(&pool).await?; // for the fences

    let app = Router::new().route("/payments/{key}", put(pay)).with_state((pool, locks));
    let listener = tokio::net::TcpListener::bind(env::var("LISTEN").unwrap_or("127.0.0.1:3000".into())).await?;
    println!("listening on http://{}", listener.local_addr()?);
    Ok(axum::serve(listener, app).await?)
}

async fn pay(
    State((pool, locks)): State<(PgPool, Locks)>,
    Path(key): Path<String>,
    request: String,
) -> Result<(StatusCode, String), Failure> {
    let guard = locks.mutex(format!("payment:{key}")).fenced()?.acquire_timeout(Duration::from_secs(10)).await?;
    let paying = guard.run(async |held| {
        let mut transaction = pool.begin().await?;
        admit(&mut transaction, &held.fence()).await?; // before any read

        let earlier = sqlx::query_as("SELECT id, request FROM keyed_payments WHERE key = $1").bind(&key);
        let earlier: Option<(i64, String)> = earlier.fetch_optional(&mut *transaction).await?;
        match earlier {
            Some((id, first)) if first == request => return Ok((StatusCode::OK, format!("payment {id}\n"))),
            Some(_) => return Ok((StatusCode::UNPROCESSABLE_ENTITY, "the key belongs to another request\n".into())),
            None => {}
        }

        let insert = sqlx::query_scalar("INSERT INTO keyed_payments (key, request) VALUES ($1, $2) RETURNING id");
        let id: i64 = insert.bind(&key).bind(&request).fetch_one(&mut *transaction).await?;
        transaction.commit().await?;
        Ok((StatusCode::CREATED, format!("payment {id}\n")))
    });
    paying.await?
}

/// Lets a handler use `?`.
struct Failure(StatusCode, String);

impl From<pilotman::Error> for Failure {
    fn from(error: pilotman::Error) -> Self {
        let status = match error.kind() {
            ErrorKind::TimedOut => StatusCode::CONFLICT,
            ErrorKind::InvalidName => StatusCode::BAD_REQUEST,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self(status, error.to_string())
    }
}

impl From<sqlx::Error> for Failure {
    fn from(error: sqlx::Error) -> Self {
        Self(StatusCode::SERVICE_UNAVAILABLE, error.to_string())
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let Self(status, cause) = self;
        eprintln!("{status}: {cause}");
        status.into_response()
    }
}
