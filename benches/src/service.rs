//! The service workload: two replicas of an HTTP server, which take a lock for each request.
//!
//! The load and the network run on a thread of their own, whose processor time doesn't count as the client's.

mod load;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::extract::Path;
use axum::http::StatusCode;
use axum::routing::get;
use pilotman::Locks;
use rslock::LockManager;
use sqlx::postgres::{PgAdvisoryLock, PgPool, PgPoolOptions};
use tokio::net::TcpListener;
use tokio::runtime::Handle;

use self::load::{CONNECTIONS, Load, NAMES};
use crate::backends::{postgres, redis};
use crate::comparison::Comparison;
use crate::figure::{Figure, Metric, PILOTMAN, micros, quantile};
use crate::network::{self, Delay, Network};
use crate::{Options, Result, usage};

const REPLICAS: usize = 2;
/// How long a request holds its lock, as if it waited for a database.
const WORK_TIME: Duration = Duration::from_millis(2);
/// With its default of 200 ms, rslock would mostly sleep.
const RSLOCK_RETRY_DELAY: Duration = Duration::from_millis(5);
/// `client` and `server` are processor times per request.
const METRICS: &[Metric] = &[("rate", "/s"), ("p99", "µs"), ("client", "µs"), ("server", "µs")];

/// A lock library, used as its documentation shows.
trait Library: Clone + Send + Sync + 'static {
    fn with_lock(&self, name: &str, work: impl Future<Output = ()> + Send) -> impl Future<Output = Result<()>> + Send;
}

impl Library for Locks {
    async fn with_lock(&self, name: &str, work: impl Future<Output = ()> + Send) -> Result<()> {
        let _guard = self.mutex(name).acquire().await?;
        work.await;
        Ok(())
    }
}

impl Library for LockManager {
    async fn with_lock(&self, name: &str, work: impl Future<Output = ()> + Send) -> Result<()> {
        let guard = self.acquire(name.as_bytes(), redis::LEASE).await?;
        work.await;
        // Dropping this guard would leave the lock held until its lease ends.
        guard.release().await;
        Ok(())
    }
}

impl Library for PgPool {
    async fn with_lock(&self, name: &str, work: impl Future<Output = ()> + Send) -> Result<()> {
        let lock = PgAdvisoryLock::new(name);
        let _guard = lock.acquire(self.acquire().await?).await?;
        work.await;
        Ok(())
    }
}

pub(crate) async fn on_redis(options: Options, round_trip: Option<Duration>) -> Result<Vec<Figure>> {
    let nodes = redis::start(1)?;
    let mut setup = Setup::new(nodes[0].info("process_id")?.parse()?, round_trip).await?;
    let url = format!("redis://127.0.0.1:{}", setup.network.route(nodes[0].port())?);
    setup.add(PILOTMAN, async || Ok(Locks::connect(&url).await?)).await?;
    let rslock = async || {
        let mut manager = LockManager::new(vec![url.as_str()]);
        manager.set_retry(u32::MAX, RSLOCK_RETRY_DELAY);
        Ok(manager)
    };
    setup.add("rslock", rslock).await?;
    setup.run(options).await
}

pub(crate) async fn on_postgres(options: Options, round_trip: Option<Duration>) -> Result<Vec<Figure>> {
    let mut server = postgres::start()?;
    let mut setup = Setup::new(server.process().id(), round_trip).await?;
    let url = postgres::url_at(&server, setup.network.route(server.port())?);
    setup.add(PILOTMAN, async || Ok(Locks::connect(&url).await?)).await?;
    // Twice a replica's requests, so that none waits for a connection that is still releasing its lock.
    let pool = PgPoolOptions::new().max_connections((2 * CONNECTIONS / REPLICAS) as u32);
    setup.add("sqlx", async || Ok(pool.clone().connect(&url).await?)).await?;
    setup.run(options).await
}

struct Setup {
    /// The runtime of the thread for the load and the network.
    outside: Handle,
    network: Network,
    /// The process id of the lock server.
    server: u32,
    comparison: Comparison,
}

impl Setup {
    async fn new(server: u32, round_trip: Option<Duration>) -> Result<Self> {
        let outside = network::start_thread()?;
        let network = Network::new(&outside, round_trip).await?;
        Ok(Self { outside, network, server, comparison: Comparison::new(METRICS, 9, Duration::from_millis(500)) })
    }

    /// Starts the replicas of one side. Each has its own result of `connect`.
    async fn add<L: Library>(&mut self, side: &'static str, connect: impl AsyncFn() -> Result<L>) -> Result<()> {
        let is_held = (0..NAMES).map(|_| AtomicBool::new(false)).collect();
        let resource = Arc::new(Resource { is_held, delay: Delay::start(&self.outside, WORK_TIME)? });
        let mut ports = Vec::new();
        for _ in 0..REPLICAS {
            ports.push(serve(connect().await?, resource.clone()).await?);
        }
        let (outside, server) = (self.outside.clone(), self.server);
        let mut load = Load::connect(&outside, ports).await?;
        self.comparison.add(side, async move |time: Duration| {
            let (server_before, client_before) = (usage::server_time(server)?, client_time(&outside).await?);
            let (rate, latencies) = load.run(&outside, time).await?;
            let client = client_time(&outside).await?.saturating_sub(client_before);
            let server = usage::server_time(server)?.saturating_sub(server_before);
            let requests = latencies.len() as f64;
            Ok(vec![rate, quantile(&latencies, 0.99), micros(client) / requests, micros(server) / requests])
        });
        Ok(())
    }

    async fn run(self, options: Options) -> Result<Vec<Figure>> {
        let round_trip = Figure::single(("round-trip", "µs"), micros(self.network.round_trip().await?));
        let mut figures = self.comparison.run(options).await?;
        figures.push(round_trip);
        Ok(figures)
    }
}

/// Returns the processor time of the HTTP servers and the lock library.
async fn client_time(outside: &Handle) -> Result<Duration> {
    let excluded = outside.spawn(async { usage::thread_time() }).await?;
    Ok(usage::process_time().saturating_sub(excluded))
}

/// What the locks protect. It notices two holders.
struct Resource {
    is_held: Vec<AtomicBool>,
    delay: Delay,
}

async fn handle(library: impl Library, resource: Arc<Resource>, number: usize) -> Result<()> {
    let (is_held, mut was_held) = (resource.is_held.get(number).ok_or("unknown name")?, false);
    let work = async {
        was_held = is_held.swap(true, Ordering::SeqCst);
        resource.delay.pass().await;
        is_held.store(false, Ordering::SeqCst);
    };
    library.with_lock(&format!("invoice:{number}"), work).await?;
    if was_held { Err("two requests held the lock at once".into()) } else { Ok(()) }
}

/// Starts one replica, and returns its port.
async fn serve(library: impl Library, resource: Arc<Resource>) -> Result<u16> {
    let handler = move |Path(number): Path<usize>| async move {
        match handle(library, resource, number).await {
            Ok(()) => Ok(StatusCode::NO_CONTENT),
            Err(error) => Err((StatusCode::INTERNAL_SERVER_ERROR, error.to_string())),
        }
    };
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let port = listener.local_addr()?.port();
    tokio::spawn(axum::serve(listener, Router::new().route("/{number}", get(handler))).into_future());
    Ok(port)
}
