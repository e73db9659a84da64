//! A billing service that runs as several copies: a lock for each request, one leader, and a nightly job.
//!
//! Run `cargo example service`, or `cargo example service redis` to keep the locks on Redis. It starts temporary
//! servers, and prints the command for a second copy. To use your own, set `DATABASE_URL` and `PILOTMAN_BACKEND`.
//! To watch the job, set `REPORT_SCHEDULE='*/10 * * * * *'`.
//!
//! ```sh
//! curl -X POST localhost:3000/customers/ada/invoices   # invoice 1 for ada
//! curl localhost:3000/ready                            # 200 from the leader, 503 from the others
//! curl localhost:3000/metrics
//! ```

use std::env;
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{get, post};
use examples::Error;
use metrics_exporter_prometheus::PrometheusBuilder;
use pilotman::{Candidate, Fence, LeaderStatus, Locks, Schedule, ScheduledRun};
use pilotman_sqlx::postgres::{admit, create_table};
use sqlx::PgPool;
use sqlx::postgres::PgConnectOptions;
use tokio::net::TcpListener;
#[cfg(unix)]
use tokio::signal::unix::{SignalKind, signal};
use tokio::time;
use tokio_util::sync::CancellationToken;

const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS invoices (customer text, number int, sent_in_term int8, PRIMARY KEY (customer, number));
    CREATE TABLE IF NOT EXISTS reports (due text PRIMARY KEY, invoices int8)";

const HOUR: Duration = Duration::from_secs(60 * 60);

#[derive(Clone)]
struct Service {
    locks: Locks,
    pool: PgPool,
    status: LeaderStatus,
    shutdown: CancellationToken,
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    // The log shows lost locks and failed campaigns.
    tracing_subscriber::fmt().with_env_filter("warn").init();

    let (database_url, locks_url) = examples::service_urls()?;
    // Otherwise the open transaction of a copy that has frozen or vanished would block its successor.
    let options = database_url.parse::<PgConnectOptions>()?.options([("idle_in_transaction_session_timeout", "10s")]);
    let pool = PgPool::connect_with(options).await?;
    // The locks open connections of their own, so they never wait behind the service's queries.
    let locks = Locks::connect(&locks_url).await?;
    let result = run(pool, locks.clone()).await;
    locks.close().await; // also after an error
    result
}

async fn run(pool: PgPool, locks: Locks) -> Result<(), Error> {
    let metrics = PrometheusBuilder::new().install_recorder()?;
    let port: u16 = env::var("PORT").map_or(Ok(3000), |port| port.parse())?;
    let schedule = env::var("REPORT_SCHEDULE").as_deref().unwrap_or("0 3 * * * Europe/Berlin").parse()?;

    let create_schema = async |_| {
        sqlx::raw_sql(SCHEMA).execute(&pool).await?;
        create_table(&pool).await?;
        Ok::<_, Error>(())
    };
    locks.mutex("schema").run(create_schema).await??;

    let shutdown = cancel_on_signal()?;
    let listener = TcpListener::bind(("127.0.0.1", port)).await?;
    let address = listener.local_addr()?;
    println!("listening on http://{address}");
    let candidate = locks.election("sender").candidate(address.to_string(), shutdown.clone().cancelled_owned());
    let service = Service { locks, pool, status: candidate.status(), shutdown: shutdown.clone() };
    let router = Router::new()
        .route("/customers/{customer}/invoices", post(post_invoice))
        .route("/ready", get(ready))
        .route("/metrics", get(async move || metrics.render()))
        .with_state(service.clone());
    let serve = async { Ok(axum::serve(listener, router).with_graceful_shutdown(shutdown.cancelled_owned()).await?) };

    // After a signal, each part finishes what it has begun.
    tokio::try_join!(serve, service.lead(candidate), service.report(schedule))?;
    Ok(())
}

async fn ready(State(service): State<Service>) -> StatusCode {
    if service.status.is_leader() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }
}

/// If the client disconnects, the request's future is dropped, which cancels the wait or releases the lock.
async fn post_invoice(State(service): State<Service>, Path(customer): Path<String>) -> (StatusCode, String) {
    match service.write_invoice(&customer).await {
        Ok(number) => (StatusCode::CREATED, format!("invoice {number} for {customer}\n")),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")),
    }
}

impl Service {
    /// Writes the customer's next invoice. The lock lets one request at a time do so, across all copies.
    async fn write_invoice(&self, customer: &str) -> Result<i32, Error> {
        let mutex = self.locks.mutex(format!("customer:{customer}")).fenced()?;
        let guard = mutex.acquire_timeout(Duration::from_secs(10)).await?;
        let writing = guard.run(async |held| {
            let mut transaction = self.pool.begin().await?;
            // A dropped request frees its lock while the database goes on with its statement, so this waits for the
            // previous holder's transaction. It fails if this process has lost the lock, and a later holder has written.
            admit(&mut transaction, &held.fence()).await?;
            let next = "INSERT INTO invoices SELECT $1, coalesce(max(number), 0) + 1 FROM invoices WHERE customer = $1
                        RETURNING number";
            let number = sqlx::query_scalar(next).bind(customer).fetch_one(&mut *transaction).await?;
            transaction.commit().await?;
            Ok(number)
        });
        writing.await?
    }

    /// Sends the new invoices once a second while this copy leads.
    async fn lead(&self, mut candidate: Candidate) -> Result<(), Error> {
        while let Some(leadership) = candidate.next_term().await? {
            println!("leading with token {}", leadership.token());
            leadership
                .run(async |term| {
                    while time::timeout(Duration::from_secs(1), term.stopping()).await.is_err() {
                        if let Err(error) = self.send_invoices(&term.fence()).await {
                            eprintln!("can't send the invoices: {error}");
                        }
                    }
                })
                .await;
            println!("no longer leading");
        }
        Ok(())
    }

    async fn send_invoices(&self, fence: &Fence) -> Result<(), Error> {
        let mut transaction = self.pool.begin().await?;
        admit(&mut transaction, fence).await?;
        let send = sqlx::query("UPDATE invoices SET sent_in_term = $1 WHERE sent_in_term IS NULL");
        send.bind(i64::try_from(fence.token())?).execute(&mut *transaction).await?;
        Ok(transaction.commit().await?)
    }

    /// Writes one report for each due time, in one of the copies. A deployment or an outage only delays the report.
    async fn report(&self, schedule: Schedule) -> Result<(), Error> {
        let job = self.locks.mutex("report").job().schedule(schedule).retry_failed().at_most(HOUR);
        let log = |_due, outcome| match outcome {
            Ok(outcome) => println!("report: {outcome}"),
            Err(error) => eprintln!("report: {error}"),
        };
        Ok(job.run_on_schedule(self.shutdown.clone().cancelled_owned(), |run| self.write_report(run), log).await?)
    }

    /// A run that reaches its time limit is dropped, but its commit may be on its way. So a repeat must change nothing.
    async fn write_report(&self, run: ScheduledRun) -> Result<(), Error> {
        let mut transaction = self.pool.begin().await?;
        admit(&mut transaction, &run.fence()).await?;
        let report = sqlx::query("INSERT INTO reports SELECT $1, count(*) FROM invoices ON CONFLICT DO NOTHING");
        report.bind(run.tick()).execute(&mut *transaction).await?;
        Ok(transaction.commit().await?)
    }
}

/// Returns a token that Ctrl-C or `SIGTERM` cancels.
fn cancel_on_signal() -> Result<CancellationToken, Error> {
    #[cfg(unix)]
    let signals = [SignalKind::interrupt(), SignalKind::terminate()].map(signal);
    #[cfg(windows)]
    let signals = [tokio::signal::windows::ctrl_c()];
    let shutdown = CancellationToken::new();
    for signal in signals {
        let (mut signal, shutdown) = (signal?, shutdown.clone());
        tokio::spawn(async move {
            signal.recv().await;
            shutdown.cancel();
        });
    }
    Ok(shutdown)
}
