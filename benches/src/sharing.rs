//! Many tasks of one process take the same read lock from a distant server, before and after another client writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use pilotman::{Lock, Locks};
use pilotman_testkit::servers::postgres::Postgres;
use sqlx::postgres::{PgPool, PgPoolOptions};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::backends::postgres::{self, DEFAULTS};
use crate::backends::redis;
use crate::comparison::Comparison;
use crate::figure::{Figure, Metric, PILOTMAN};
use crate::network::{self, Network};
use crate::workload::Client;
use crate::{Options, Result};

/// So long that the requests decide the rate, and not the processors.
const ROUND_TRIP: Duration = Duration::from_millis(20);
const TASKS: usize = 64;
const HOLD_TIME: Duration = Duration::from_millis(5);
const WRITE_TIME: Duration = Duration::from_millis(100);
const POOL_SIZE: u32 = 16;
/// Lets the tasks fall out of the step in which they have started.
const SETTLING_TIME: Duration = Duration::from_millis(300);
const COUNTING_TIME: Duration = Duration::from_secs(1);
const ROUNDS: usize = 5;

const UNDISTURBED: Metric = ("undisturbed", "");
const AFTER_WRITE: Metric = ("after-write", "");

impl Client for Lock {
    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        let guard = self.acquire().await?;
        work.await;
        Ok(guard.finish().await?)
    }
}

/// An advisory lock, which keeps a connection of the pool while it is held.
#[derive(Clone)]
struct Advisory {
    pool: PgPool,
    lock: &'static str,
    unlock: &'static str,
}

impl Advisory {
    fn shared(pool: PgPool) -> Self {
        Self { pool, lock: "select pg_advisory_lock_shared(1)", unlock: "select pg_advisory_unlock_shared(1)" }
    }

    fn exclusive(pool: PgPool) -> Self {
        Self { pool, lock: "select pg_advisory_lock(1)", unlock: "select pg_advisory_unlock(1)" }
    }
}

impl Client for Advisory {
    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        let mut connection = self.pool.acquire().await?;
        sqlx::query(self.lock).execute(&mut *connection).await?;
        work.await;
        sqlx::query(self.unlock).execute(&mut *connection).await?;
        Ok(())
    }
}

/// Tasks that take their lock again and again.
struct Crowd {
    tasks: JoinSet<Result<()>>,
    holds: Arc<AtomicU32>,
    is_stopped: Arc<AtomicBool>,
}

impl Crowd {
    fn start(client: &(impl Client + Clone)) -> Self {
        let mut crowd = Self { tasks: JoinSet::new(), holds: Arc::default(), is_stopped: Arc::default() };
        for _ in 0..TASKS {
            let (mut client, holds, is_stopped) = (client.clone(), crowd.holds.clone(), crowd.is_stopped.clone());
            crowd.tasks.spawn(async move {
                while !is_stopped.load(Ordering::Relaxed) {
                    client.run(async { sleep(HOLD_TIME).await }).await?;
                    holds.fetch_add(1, Ordering::Relaxed);
                }
                Ok(())
            });
        }
        crowd
    }

    async fn holds_per_round_trip(&self, time: Duration) -> f64 {
        sleep(SETTLING_TIME).await;
        let start = Instant::now();
        self.holds.store(0, Ordering::Relaxed);
        sleep(time).await;
        f64::from(self.holds.load(Ordering::Relaxed)) / start.elapsed().div_duration_f64(ROUND_TRIP)
    }

    async fn stop(self) -> Result<()> {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.tasks.join_all().await.into_iter().collect()
    }
}

fn add_readers<C: Client + Clone>(comparison: &mut Comparison, side: &'static str, reader: C, mut writer: C) {
    comparison.add(side, async move |time| {
        let crowd = Crowd::start(&reader);
        let undisturbed = crowd.holds_per_round_trip(time).await;
        writer.run(async { sleep(WRITE_TIME).await }).await?;
        let after_write = crowd.holds_per_round_trip(time).await;
        crowd.stop().await?;
        Ok(vec![undisturbed, after_write])
    });
}

/// Starts a comparison with pilotman as its first side. The writer is another client.
async fn compare_readers(url: &str) -> Result<Comparison> {
    let reader = Locks::connect(url).await?.rw_lock("catalogue").reader().clone();
    let writer = Locks::connect(url).await?.rw_lock("catalogue").writer().clone();
    let mut comparison = Comparison::new(&[UNDISTURBED, AFTER_WRITE], ROUNDS, COUNTING_TIME);
    add_readers(&mut comparison, PILOTMAN, reader, writer);
    Ok(comparison)
}

async fn route(port: u16) -> Result<u16> {
    Network::new(&network::start_thread()?, Some(ROUND_TRIP)).await?.route(port)
}

pub(crate) async fn readers_on_redis(options: Options) -> Result<Vec<Figure>> {
    let nodes = redis::start(1)?;
    let url = redis::url_at(&[route(nodes[0].port()).await?]);
    compare_readers(&url).await?.run(options).await
}

pub(crate) async fn readers_on_postgres(options: Options) -> Result<Vec<Figure>> {
    let server = Postgres::start(&DEFAULTS)?;
    let url = postgres::url_at(&server, route(server.port()).await?);
    let mut comparison = compare_readers(&url).await?;
    let reader = Advisory::shared(PgPoolOptions::new().max_connections(POOL_SIZE).connect(&url).await?);
    let writer = Advisory::exclusive(PgPool::connect(&url).await?);
    add_readers(&mut comparison, "sqlx", reader, writer);
    comparison.run(options).await
}

pub(crate) async fn readers_on_table(options: Options) -> Result<Vec<Figure>> {
    let server = Postgres::start(&DEFAULTS)?;
    let url = postgres::url_at(&server, route(server.port()).await?);
    compare_readers(&format!("{url}?scope=lease")).await?.run(options).await
}
