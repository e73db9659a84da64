//! An HTTP service that writes one invoice at a time for each customer, even if several instances are running.
//!
//! Run `cargo example service`, and `cargo example service 3001` in a second terminal. Then send requests to both:
//!
//! ```sh
//! curl -X POST localhost:3000/customers/ada/invoices & curl -X POST localhost:3001/customers/ada/invoices
//! ```
//!
//! The responses are `invoice 1 for ada`, and a second later `invoice 2 for ada`. Without the lock, both would be
//! number 1.

use std::env;
use std::path::PathBuf;
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::post;
use pilotman::Locks;
use tokio::net::TcpListener;
use tokio::{fs, signal, time};

#[derive(Clone)]
struct Service {
    locks: Locks,
    /// A directory with one file per customer. The file contains the customer's last invoice number.
    ledger: PathBuf,
}

#[tokio::main]
async fn main() -> Result<(), examples::Error> {
    let directory = env::temp_dir().join("pilotman-service");
    let url = env::var("PILOTMAN_BACKEND").unwrap_or_else(|_| format!("file://{}/locks", directory.display()));
    let service = Service { locks: Locks::connect(&url).await?, ledger: directory.join("ledger") };
    fs::create_dir_all(&service.ledger).await?;

    let port = env::args().nth(1).map_or(Ok(3000), |port| port.parse())?;
    let listener = TcpListener::bind(("127.0.0.1", port)).await?;
    println!("listening on http://{}", listener.local_addr()?);
    let router = Router::new().route("/customers/{customer}/invoices", post(write_invoice));
    axum::serve(listener, router.with_state(service.clone()))
        .with_graceful_shutdown(async { signal::ctrl_c().await.unwrap_or_default() })
        .await?;
    service.locks.close().await;
    Ok(())
}

/// If the client disconnects, the request's future is dropped, which cancels the wait or releases the lock.
async fn write_invoice(
    State(service): State<Service>,
    Path(customer): Path<String>,
) -> Result<String, (StatusCode, String)> {
    // The name becomes part of a path, so it must not contain `/` or `..`.
    if !customer.chars().all(char::is_alphanumeric) {
        return Err((StatusCode::BAD_REQUEST, "a customer name must be alphanumeric\n".to_owned()));
    }
    let unavailable = |message: String| (StatusCode::SERVICE_UNAVAILABLE, message);
    let mutex = service.locks.mutex(format!("customer:{customer}"));
    let guard = mutex.try_acquire_for(Duration::from_secs(10)).await.map_err(|error| unavailable(error.to_string()))?;
    let Some(_guard) = guard else { return Err(unavailable(format!("{customer} is being billed, try again later\n"))) };

    let file = service.ledger.join(&customer);
    let last: u32 = fs::read_to_string(&file).await.ok().and_then(|text| text.parse().ok()).unwrap_or(0);
    time::sleep(Duration::from_secs(1)).await; // simulate work
    // Write synchronously. If the request were dropped, an asynchronous write would continue without the lock.
    std::fs::write(&file, (last + 1).to_string()).map_err(|error| unavailable(error.to_string()))?;
    Ok(format!("invoice {} for {customer}\n", last + 1))
}
