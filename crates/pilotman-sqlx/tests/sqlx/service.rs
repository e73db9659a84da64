//! A service shares its pool with the locks. `examples/clients` runs these scenarios on diesel's pools.
//!
//! The server is healthy throughout, and the locks have the default settings unless a scenario shortens a lease.

use std::fmt::Debug;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::{Duration, Instant};

use pilotman::backend::Backend;
use pilotman::{ErrorKind, Guard, JobOutcome, Leadership, Locks, Primitive, Result};
use pilotman_testkit::proxy::{Flow, Proxy};
use pilotman_testkit::servers::{Shared, shared_or_skip};
use pilotman_testkit::wait;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::sleep;

use crate::{assert_error, unique};

const SECOND: Duration = Duration::from_secs(1);
const POOL_SIZE: usize = 10;
/// How long a query of the service keeps its connection.
const QUERY_TIME: Duration = Duration::from_millis(250);
/// Ten workers have a connection and about a hundred queue, so each waits for ten query times: 2.5 s.
const WORKERS: usize = 112;
const WAIT_LIMIT: Duration = Duration::from_secs(10);

/// A client's pool. Its functions panic if they fail.
pub(crate) trait Pool: Clone + Send + Sync + 'static {
    type Connection: Send + 'static;

    fn open(url: &str, size: usize) -> Self;
    fn backend(&self, table: &str) -> impl Backend;
    /// Waits for a connection, and runs a statement on it.
    fn query(&self) -> impl Future<Output = Self::Connection> + Send;
    fn connections_in_use(&self) -> usize;
}

/// The scenarios mostly wait, so they run side by side. All run to their end, even if one fails.
pub(crate) async fn assert_locks_share_the_pool<P: Pool>(server: &str) {
    let Some(server) = shared_or_skip(server) else { return };
    let url = server.url();
    let quiet = Replica::<P>::start(url, &unique("service")).await;
    let mut scenarios = Scenarios::default();
    scenarios.start("long requests", long_requests_succeed(quiet.another(url).await));
    scenarios.start("exhausted", calls_keep_their_limits(quiet.another(url).await));
    scenarios.start("stalled", stalled_pool_is_no_contention(quiet.clone(), quiet.another(url).await));
    scenarios.start("half", locks_leave_half_of_the_pool(quiet.clone(), server.clone()));

    let replicas = [quiet.another(url).await, quiet.another(url).await, quiet.another(url).await];
    let locks = &replicas[0].locks;
    let guard = locks.mutex("finish").acquire().await.unwrap();
    let leadership = locks.election("leader").lease(SECOND * 15).campaign("leader").await.unwrap();
    let (has_started, started) = oneshot::channel();
    let (end_job, may_end) = oneshot::channel();
    let mut busy = Scenarios::default();
    busy.start("retry_failed", successful_job_runs_once(locks.clone(), quiet.locks.clone(), has_started, may_end));
    started.await.unwrap();

    let load = Load::start(&replicas).await;
    end_job.send(()).unwrap();
    busy.start("finish", async { guard.finish().await.unwrap() });
    busy.start("leader", leader_keeps_its_term(leadership));
    busy.start("candidate", candidate_is_elected(locks.clone()));
    busy.start("free lock", free_locks_are_granted(locks.clone(), 1));
    busy.start("first use", free_locks_are_granted(replicas[1].new_locks(), 1));
    busy.start("100 free locks", free_locks_are_granted(replicas[2].locks.clone(), 100));
    busy.start("20 readers", readers_share_one_wait(locks.clone()));
    busy.start("tick", one_replica_runs_the_tick(replicas.each_ref().map(|replica| replica.locks.clone())));
    let mut failed = busy.failures().await;
    scenarios.start("queries", load.stop());
    scenarios.start("idle", idle_hold_occupies_no_connection(replicas[0].clone()));
    failed.extend(scenarios.failures().await);
    assert!(failed.is_empty(), "these scenarios failed: {failed:#?}");
}

#[derive(Default)]
struct Scenarios(Vec<(&'static str, JoinHandle<()>)>);

impl Scenarios {
    fn start(&mut self, name: &'static str, scenario: impl Future<Output = ()> + Send + 'static) {
        let scenario = async move {
            let start = Instant::now();
            wait::with_timeout(name, scenario).await;
            println!("{name}: passed in {:?}", start.elapsed());
        };
        self.0.push((name, tokio::spawn(scenario)));
    }

    async fn failures(self) -> Vec<String> {
        let mut failures = Vec::new();
        for (name, task) in self.0 {
            failures.extend(task.await.err().map(|error| format!("{name}: {error}")));
        }
        failures
    }
}

/// One process of the service. Its connections are open, and its locks have been used.
#[derive(Clone)]
struct Replica<P> {
    pool: P,
    table: String,
    locks: Locks,
}

impl<P: Pool> Replica<P> {
    async fn start(url: &str, table: &str) -> Self {
        let pool = P::open(url, POOL_SIZE);
        let locks = Locks::builder().use_backend(pool.backend(table)).build().unwrap();
        let replica = Self { pool, table: table.to_owned(), locks };
        drop(replica.take_all_connections().await);
        replica.take(&unique("warm")).await.finish().await.unwrap();
        replica
    }

    async fn another(&self, url: &str) -> Self {
        Self::start(url, &self.table).await
    }

    fn new_locks(&self) -> Locks {
        Locks::builder().use_backend(self.pool.backend(&self.table)).build().unwrap()
    }

    async fn take(&self, name: &str) -> Guard {
        self.locks.mutex(name).acquire_timeout(WAIT_LIMIT).await.unwrap()
    }

    async fn take_all_connections(&self) -> Vec<P::Connection> {
        let mut connections = Vec::new();
        for _ in 0..POOL_SIZE {
            connections.push(self.pool.query().await);
        }
        connections
    }

    async fn wait_until_idle(&self) {
        // Shorter than a lease, so a connection that stays with a hold doesn't come back in time.
        wait::until_within("no connection is in use", SECOND * 15, || self.pool.connections_in_use() == 0).await;
    }
}

/// The service's own queries.
struct Load {
    /// Each returns how long its queries queued.
    workers: JoinSet<Vec<Duration>>,
    should_stop: Arc<AtomicBool>,
}

impl Load {
    async fn start<P: Pool>(replicas: &[Replica<P>]) -> Self {
        let mut load = Self { workers: JoinSet::new(), should_stop: Arc::default() };
        for replica in replicas.iter().flat_map(|replica| [replica; WORKERS]) {
            let (pool, should_stop) = (replica.pool.clone(), load.should_stop.clone());
            load.workers.spawn(async move {
                let mut waits = Vec::new();
                while !should_stop.load(SeqCst) {
                    let start = Instant::now();
                    let connection = pool.query().await;
                    waits.push(start.elapsed());
                    if !should_stop.load(SeqCst) {
                        sleep(QUERY_TIME).await;
                    }
                    drop(connection);
                    // r2d2 and bb8 would hand the connection back to this worker, ahead of their queue.
                    sleep(QUERY_TIME / 5).await;
                }
                waits
            });
        }
        sleep(QUERY_TIME * 2).await;
        load
    }

    /// Checks that all queries succeeded, and that they really had to queue.
    async fn stop(self) {
        self.should_stop.store(true, SeqCst);
        let mut waits = self.workers.join_all().await.concat();
        waits.sort();
        let median = waits[waits.len() / 2];
        println!("the service's queries queued for {median:?}, at most {:?}", waits[waits.len() - 1]);
        assert!(median > SECOND * 2, "the pool wasn't busy enough for this test");
    }
}

async fn free_locks_are_granted(locks: Locks, count: usize) {
    let mut tasks = JoinSet::new();
    for _ in 0..count {
        let mutex = locks.mutex(unique("free"));
        tasks.spawn(async move { mutex.acquire_timeout(WAIT_LIMIT).await?.finish().await });
    }
    assert_all_succeed(tasks).await;
}

async fn readers_share_one_wait(locks: Locks) {
    let mut tasks = JoinSet::new();
    for _ in 0..20 {
        let lock = locks.lock("readers", Primitive::Read);
        tasks.spawn(async move { lock.acquire_timeout(WAIT_LIMIT).await?.finish().await });
    }
    assert_all_succeed(tasks).await;
}

async fn assert_all_succeed(tasks: JoinSet<Result<()>>) {
    let count = tasks.len();
    let errors: Vec<_> = tasks.join_all().await.into_iter().filter_map(Result::err).collect();
    assert!(errors.is_empty(), "{} of {count} failed, the first with: {}", errors.len(), errors[0]);
}

async fn leader_keeps_its_term(leadership: Leadership) {
    let renewed = leadership.run(async |term| wait::until("two renewals", || term.renewals() >= 2).await);
    renewed.await.expect("the leader lost its term");
}

async fn candidate_is_elected(locks: Locks) {
    let mut candidate = locks.election("candidate").candidate("candidate", pending());
    let leadership = candidate.next_term().await.unwrap().expect("nothing stops the candidate");
    leadership.ensure_held().unwrap();
}

async fn one_replica_runs_the_tick(replicas: [Locks; 3]) {
    let (runs, mut jobs) = (Arc::new(AtomicUsize::new(0)), JoinSet::new());
    for locks in replicas {
        let (job, runs) = (locks.mutex("nightly").job().tick("today").skip_if_held(), runs.clone());
        jobs.spawn(async move { job.run(async |_| _ = runs.fetch_add(1, SeqCst)).await });
    }
    let outcomes = jobs.join_all().await;
    let skipped = outcomes.iter().filter(|outcome| outcome.as_ref().is_ok_and(JobOutcome::is_skipped)).count();
    assert!(runs.load(SeqCst) == 1 && skipped == 2 && outcomes.iter().all(Result::is_ok), "{outcomes:?}");
}

/// The job starts on a quiet pool, and ends on a busy one.
async fn successful_job_runs_once(
    busy: Locks,
    quiet: Locks,
    has_started: oneshot::Sender<()>,
    may_end: oneshot::Receiver<()>,
) {
    let [first, second] = [busy, quiet].map(|locks| locks.mutex("invoices").job().tick("today").retry_failed());
    let work = async move {
        has_started.send(()).unwrap();
        may_end.await
    };
    let first = first.run(|_| work).await;
    let second = second.run(async |_| ()).await;
    assert!(matches!(second, Ok(JobOutcome::SkippedRecent(_))), "after {first:?}, the next run gave {second:?}");
    assert!(matches!(first, Ok(JobOutcome::Ran(()))), "{first:?}");
}

async fn idle_hold_occupies_no_connection<P: Pool>(replica: Replica<P>) {
    replica.wait_until_idle().await;
    let guard = replica.take("idle").await;
    replica.wait_until_idle().await;
    guard.finish().await.unwrap();
}

/// Twenty requests of 3 s arrive at once. Each takes its own lock, and then a connection.
async fn long_requests_succeed<P: Pool>(replica: Replica<P>) {
    let mut requests = JoinSet::new();
    for number in 0..20 {
        let (mutex, pool) = (replica.locks.mutex(format!("request-{number}")), replica.pool.clone());
        requests.spawn(async move {
            let guard = mutex.acquire().await?;
            let connection = pool.query().await;
            sleep(SECOND * 3).await;
            drop(connection);
            guard.finish().await
        });
    }
    assert_all_succeed(requests).await;
}

/// While the replies are held back, no connection returns, so the pool shows all that the locks take.
async fn locks_leave_half_of_the_pool<P: Pool>(other: Replica<P>, server: Shared) {
    let proxy = Proxy::in_front_of(server.ports()[0]).unwrap();
    let url = server.url().replace(&format!(":{}/", server.ports()[0]), &format!(":{}/", proxy.port()));
    let replica = other.another(&url).await;
    replica.wait_until_idle().await;
    proxy.replies(Flow::Hold);
    tokio::join!(free_locks_are_granted(replica.locks.clone(), 100), async {
        wait::until("the locks take a connection", || replica.pool.connections_in_use() > 0).await;
        sleep(SECOND / 2).await;
        let in_use = replica.pool.connections_in_use();
        proxy.replies(Flow::Pass);
        assert!(in_use <= POOL_SIZE / 2, "the locks use {in_use} connections");
    });
}

/// The service keeps all connections. Each call ends at its own limit, and its error names the pool.
async fn calls_keep_their_limits<P: Pool>(replica: Replica<P>) {
    let short_lease = Locks::builder().use_backend(replica.pool.backend(&replica.table)).lease(SECOND * 6);
    let short_lease = short_lease.build().unwrap();
    short_lease.check().await.unwrap();
    let guard = replica.take("unreleased").await;
    let _connections = replica.take_all_connections().await;

    let mut calls = Scenarios::default();
    let [single, timed] = ["single", "timed"].map(|name| replica.locks.mutex(name));
    calls.start("try_acquire", async move {
        for _ in 0..3 {
            assert_fails_between(Duration::ZERO, SECOND * 3, single.try_acquire()).await;
        }
    });
    calls.start("acquire_timeout", async move {
        for _ in 0..2 {
            assert_fails_between(SECOND * 3, SECOND * 7 / 2, timed.acquire_timeout(SECOND * 3)).await;
        }
    });
    calls.start("acquire", async move {
        assert_fails_between(SECOND * 5, SECOND * 8, short_lease.mutex("unlimited").acquire()).await;
    });
    let failed = calls.failures().await;

    drop(guard);
    // Two operation timeouts, and a second for a busy machine.
    wait::within("close", SECOND * 5, replica.locks.close()).await;
    assert!(failed.is_empty(), "{}", failed.join("; "));
}

/// The holder may have left long ago, and a pool looks the same when its server is down.
async fn stalled_pool_is_no_contention<P: Pool>(holder: Replica<P>, replica: Replica<P>) {
    let (guard, mutex) = (holder.take("stalled").await, replica.locks.mutex("stalled"));
    let stall = async {
        sleep(SECOND).await;
        replica.take_all_connections().await
    };
    let _connections =
        tokio::join!(assert_fails_between(SECOND * 8, SECOND * 9, mutex.try_acquire_for(SECOND * 8)), stall);
    guard.finish().await.unwrap();
}

async fn assert_fails_between<T: Debug>(earliest: Duration, latest: Duration, call: impl Future<Output = Result<T>>) {
    let start = Instant::now();
    let error = wait::within("the call fails", latest, call).await.unwrap_err();
    // Timeouts have millisecond precision.
    assert!(start.elapsed() + SECOND / 100 >= earliest, "gave up after {:?}: {error}", start.elapsed());
    assert_error(&error, ErrorKind::Unavailable, "pool");
}
