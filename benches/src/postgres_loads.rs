//! What the manual recommends on PostgreSQL, under load: fenced locks, and the lock table. The server commits to disk.

use std::time::{Duration, Instant};

use pilotman::Locks;
use pilotman_sqlx::postgres::table_backend;
use pilotman_testkit::servers::postgres::Postgres;
use sqlx::postgres::{PgPool, PgPoolOptions};
use tokio::task::JoinSet;

use crate::backends::postgres::{self, DEFAULTS, LOCK_POOL_SIZE};
use crate::comparison::Comparison;
use crate::figure::{BARE, Figure, PILOTMAN, micros};
use crate::workload::{Client, Workload};
use crate::{Options, Result};

const FENCED_TASKS: Workload = Workload::Tasks(16);
const TABLE_TASKS: Workload = Workload::Tasks(32);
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

/// A task that never locks the same name twice.
struct NewNames<L> {
    locks: L,
    task: usize,
    turn: u64,
}

impl<L: Clone> NewNames<L> {
    fn tasks(locks: &L) -> Vec<Self> {
        TABLE_TASKS.keys().into_iter().map(|task| Self { locks: locks.clone(), task, turn: 0 }).collect()
    }

    fn next_name(&mut self) -> String {
        self.turn += 1;
        format!("invoice:{}:{}", self.task, self.turn)
    }
}

impl Client for NewNames<Locks> {
    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        let name = self.next_name();
        let guard = self.locks.mutex(name).acquire().await?;
        work.await;
        Ok(guard.finish().await?)
    }
}

const CREATE_BARE_TABLE: &str = "create table bare (name text primary key, owner int8, expires timestamptz)";
const UPSERT: &str = "insert into bare values ($1,$2,now()+'30 s') on conflict (name) \
                      do update set owner=excluded.owner,expires=excluded.expires where bare.expires<now()";
const DELETE: &str = "delete from bare where name=$1 and owner=$2";

/// The lease that programs write for themselves. sqlx prepares both statements.
impl Client for NewNames<PgPool> {
    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        let name = self.next_name();
        let owner = i64::try_from(self.task)?;
        let taken = sqlx::query(UPSERT).bind(&name).bind(owner).execute(&self.locks).await?;
        if taken.rows_affected() != 1 {
            return Err(format!("{name} was refused").into());
        }
        work.await;
        sqlx::query(DELETE).bind(&name).bind(owner).execute(&self.locks).await?;
        Ok(())
    }
}

pub(crate) async fn table_tasks(options: Options) -> Result<Vec<Figure>> {
    let server = Postgres::start(&DEFAULTS)?;
    let lock_pool = PgPoolOptions::new().max_connections(LOCK_POOL_SIZE).connect(&server.url()).await?;
    let locks = Locks::builder().use_backend(table_backend(lock_pool)).build()?;
    // The locks use half of their pool.
    let bare_pool = PgPoolOptions::new().max_connections(LOCK_POOL_SIZE / 2).connect(&server.url()).await?;
    sqlx::query(CREATE_BARE_TABLE).execute(&bare_pool).await?;

    // A pair takes several commits here, so the usual rounds would be too short.
    let mut comparison = Comparison::new(&[("rate", "/s")], 15, Duration::from_millis(300));
    TABLE_TASKS.add(&mut comparison, PILOTMAN, NewNames::tasks(&locks));
    TABLE_TASKS.add(&mut comparison, BARE, NewNames::tasks(&bare_pool));
    comparison.run(options).await
}
