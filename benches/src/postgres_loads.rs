//! Fenced locks on PostgreSQL, under load. The server commits to disk.

use std::time::{Duration, Instant};

use pilotman::Locks;
use pilotman_testkit::servers::postgres::Postgres;
use tokio::task::JoinSet;

use crate::backends::postgres::{self, DEFAULTS};
use crate::comparison::Comparison;
use crate::figure::{BARE, Figure, PILOTMAN, micros};
use crate::workload::{Client, Workload};
use crate::{Options, Result};

const FENCED_TASKS: Workload = Workload::Tasks(16);
const BURST_SIZE: usize = 64;
/// After this long without a token, the sequence lags behind the server's clock, and must be raised.
const QUIET_TIME: Duration = Duration::from_millis(1100);

struct Fenced(Locks, String);

impl Client for Fenced {
    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        let guard = self.0.mutex(&self.1).fenced()?.acquire().await?;
        work.await;
        Ok(guard.finish().await?)
    }
}

/// A connection, and the key that it locks.
struct BareFenced(tokio_postgres::Client, usize);

impl Client for BareFenced {
    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        self.0.simple_query(&format!("select pg_advisory_lock({}),nextval('bare')", self.1)).await?;
        work.await;
        self.0.simple_query(&format!("select pg_advisory_unlock({})", self.1)).await?;
        Ok(())
    }
}

pub(crate) async fn fenced_tasks(options: Options) -> Result<Vec<Figure>> {
    let server = Postgres::start(&DEFAULTS)?;
    let url = server.url();
    postgres::connect(&url).await?.batch_execute("create sequence bare").await?;
    let locks = Locks::connect(&url).await?;
    let (mut ours, mut bare) = (Vec::new(), Vec::new());
    for key in FENCED_TASKS.keys() {
        ours.push(Fenced(locks.clone(), format!("invoice:{key}")));
        bare.push(BareFenced(postgres::connect(&url).await?, key));
    }

    let mut comparison = FENCED_TASKS.comparison();
    FENCED_TASKS.add(&mut comparison, PILOTMAN, ours);
    FENCED_TASKS.add(&mut comparison, BARE, bare);
    comparison.run(options).await
}

pub(crate) async fn fenced_burst(options: Options) -> Result<Vec<Figure>> {
    let server = Postgres::start(&DEFAULTS)?;
    let admin = postgres::connect(&server.url()).await?;
    let locks = Locks::connect(&server.url()).await?;

    let mut comparison = Comparison::new(&[("time", "µs"), ("commits", "")], 15, QUIET_TIME);
    comparison.add(PILOTMAN, async move |quiet_time| {
        tokio::time::sleep(quiet_time).await;
        let commits_before = count_commits(&admin).await?;
        let time = burst(&locks).await?;
        let commits = count_commits(&admin).await? - commits_before;
        Ok(vec![micros(time), commits as f64])
    });
    comparison.run(options).await
}

/// Returns the time until all tasks hold their locks.
async fn burst(locks: &Locks) -> Result<Duration> {
    let start = Instant::now();
    let mut tasks = JoinSet::new();
    for key in 0..BURST_SIZE {
        let mutex = locks.mutex(format!("invoice:{key}")).fenced()?;
        tasks.spawn(async move { mutex.acquire().await });
    }
    let guards = tasks.join_all().await;
    let time = start.elapsed();

    for guard in guards {
        guard?.finish().await?;
    }
    Ok(time)
}

/// Returns a number that grows by one with each transaction that writes.
async fn count_commits(admin: &tokio_postgres::Client) -> Result<i64> {
    Ok(admin.query_one("select txid_snapshot_xmax(txid_current_snapshot())", &[]).await?.try_get(0)?)
}
