//! Many scheduled jobs are due in the same second, on three replicas. Each must run once, without an error.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use pilotman::{Job, JobOutcome, JobState, Locks, Schedule};
use pilotman_sqlx::postgres::table_backend;
use pilotman_testkit::servers::postgres::Postgres;
use pilotman_testkit::servers::redis::Node;
use pilotman_testkit::unique;
use sqlx::postgres::PgPoolOptions;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;

use crate::backends::postgres;
use crate::comparison::Length;
use crate::figure::{Figure, quantile};
use crate::{Options, Result};

const REPLICAS: usize = 3;
const FEW_JOBS: usize = 200;
const MANY_JOBS: usize = 2000;
/// Each round waits for two due times, so these rows don't go on until their figures have settled.
const ROUNDS: usize = 3;
const WORK_TIME: Duration = Duration::from_millis(100);
/// The loops get a second for this many jobs, to send their first requests before the due time.
const STARTS_PER_SECOND: usize = 400;
const TIMEOUT: Duration = Duration::from_secs(180);

type Report = pilotman::Result<JobOutcome<()>>;

pub(crate) async fn on_redis(options: Options) -> Result<Vec<Figure>> {
    let server = Node::start(&[])?;
    measure(options, async || Ok(Locks::connect(&server.url()).await?)).await
}

pub(crate) async fn on_sessions(options: Options) -> Result<Vec<Figure>> {
    let server = Postgres::start(&postgres::DEFAULTS)?;
    measure(options, async || Ok(Locks::connect(&server.url()).await?)).await
}

pub(crate) async fn on_sqlx(options: Options) -> Result<Vec<Figure>> {
    let server = Postgres::start(&postgres::DEFAULTS)?;
    let connect = async || {
        let pool = PgPoolOptions::new().max_connections(postgres::LOCK_POOL_SIZE).connect(&server.url()).await?;
        Ok(Locks::builder().use_backend(table_backend(pool)).build()?)
    };
    measure(options, connect).await
}

async fn measure(options: Options, connect: impl AsyncFn() -> Result<Locks>) -> Result<Vec<Figure>> {
    let mut replicas = Vec::new();
    for _ in 0..REPLICAS {
        replicas.push(connect().await?);
    }
    // The warm-up creates the tables, and loads the scripts.
    run_together(&replicas, 1).await?;

    let rounds = if matches!(options.length, Length::Short) { 1 } else { ROUNDS };
    let mut few_times = Vec::new();
    let mut many_times = Vec::new();
    for _ in 0..rounds {
        few_times.push(run_together(&replicas, FEW_JOBS).await?.as_secs_f64());
        many_times.push(run_together(&replicas, MANY_JOBS).await?.as_secs_f64());
    }
    for locks in replicas {
        locks.close().await;
    }
    let few = quantile(&few_times, 0.5);
    let many = quantile(&many_times, 0.5);
    Ok(vec![
        Figure::single(("few", "s"), few),
        Figure::single(("many", "s"), many),
        Figure::single(("growth", "×"), many / few),
    ])
}

/// Schedules `count` new jobs. Returns the time from their due time until each replica knows that all have succeeded.
async fn run_together(replicas: &[Locks], count: usize) -> Result<Duration> {
    let due = SystemTime::UNIX_EPOCH.elapsed()?.as_secs() + 2 + (count / STARTS_PER_SECOND) as u64;
    let schedule: Schedule = format!("{} {} {} * * *", due % 60, due / 60 % 60, due / 3600 % 24).parse()?;
    let run_counts: Vec<Arc<AtomicUsize>> = (0..count).map(|_| Arc::default()).collect();
    let (sender, mut reports) = unbounded_channel();
    let mut loops = JoinSet::new();
    for runs in &run_counts {
        let name = format!("report:{}", unique());
        for locks in replicas {
            let job = locks.mutex(&name).job().schedule(schedule.clone()).retry_failed();
            loops.spawn(follow(job, runs.clone(), sender.clone()));
        }
    }
    let result = tokio::time::timeout(TIMEOUT, expect_successes(&mut reports, loops.len())).await;
    let end = SystemTime::now();
    loops.shutdown().await;

    result
        .map_err(|_| format!("{count} jobs took more than {TIMEOUT:?}"))?
        .map_err(|error| format!("with {count} jobs, a replica reported: {error}"))?;
    let wrong = run_counts.iter().filter(|runs| runs.load(Ordering::SeqCst) != 1).count();
    if wrong > 0 {
        return Err(format!("{wrong} of {count} jobs did not run exactly once").into());
    }
    Ok(end.duration_since(SystemTime::UNIX_EPOCH + Duration::from_secs(due))?)
}

/// Runs the loop of one job on one replica.
async fn follow(job: Job, runs: Arc<AtomicUsize>, reports: UnboundedSender<Report>) {
    let send = |report| reports.send(report).expect("the receiver outlives the loops");
    let work = |_| {
        runs.fetch_add(1, Ordering::SeqCst);
        tokio::time::sleep(WORK_TIME)
    };
    if let Err(error) = job.run_on_schedule(pending(), work, |_, report| send(report)).await {
        send(Err(error));
    }
}

async fn expect_successes(reports: &mut UnboundedReceiver<Report>, count: usize) -> Result<()> {
    for _ in 0..count {
        match reports.recv().await.ok_or("the loops have ended")?? {
            JobOutcome::Ran(()) => {}
            JobOutcome::SkippedRecent(run) if run.state == JobState::Succeeded => {}
            outcome => return Err(outcome.to_string().into()),
        }
    }
    Ok(())
}
