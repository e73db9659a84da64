//! Tests that jobs and waiters leave the server's connections to others, and get by on a server that is full.
//!
//! The tests in real time use the default timeouts, or count sessions: one that is slow for half a second is replaced.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use pilotman_core::{ErrorKind, Guard, JobOutcome, Locks, Primitive, Release, Result};
use pilotman_postgres::tokio_postgres::Client;
use pilotman_postgres::{Postgres, PostgresBackend};
use pilotman_testkit::servers::postgres::Postgres as Cluster;
use pilotman_testkit::wait::with_timeout;
use tokio::task::JoinHandle;

use crate::common::{assert_error, client, count_sessions, eventually, locks, ms, options_for_port, value, within};

/// A server with PostgreSQL's default connection limit, and a role without a superuser's reserve.
struct Database {
    server: Cluster,
    admin: Client,
}

impl Database {
    async fn start() -> Self {
        let server = Cluster::start(&["max_connections=100", "log_connections=on"]).unwrap();
        server.sql("create role service login password 'x';grant all on schema public to service").unwrap();
        let admin = client(server.port()).await;
        Self { server, admin }
    }

    fn options(&self, replica: usize) -> Postgres {
        options_for_port(self.server.port()).user("service").password("x").application_name(format!("r{replica}"))
    }

    /// Returns clients with default settings.
    fn replicas(&self, count: usize) -> Vec<Locks> {
        (0..count).map(|nth| Locks::new(PostgresBackend::new(self.options(nth)).unwrap())).collect()
    }

    /// Holds the first `count` names as another role.
    async fn hold(&self, count: usize) -> Vec<Guard> {
        let holder = locks(options_for_port(self.server.port()));
        join_all((0..count).map(async |nth| holder.mutex(name(nth)).acquire().await.unwrap())).await
    }

    async fn limit_connections(&self, limit: usize) {
        value(&self.admin, &format!("alter role service connection limit {limit}")).await;
    }

    async fn waiting_sessions(&self) -> usize {
        let sql = "select count(*) from pg_stat_activity where wait_event='advisory'";
        value(&self.admin, sql).await.unwrap().parse().unwrap()
    }

    fn count_in_log(&self, text: &str) -> usize {
        std::fs::read_to_string(self.server.log()).unwrap().matches(text).count()
    }

    fn refused_logins(&self) -> usize {
        self.count_in_log("too many") + self.count_in_log("connection slots are reserved")
    }

    /// Counts logins, which bound the open connections without missing a peak.
    #[track_caller]
    fn assert_logins(&self, replicas: usize, limit: usize) {
        let logins: Vec<_> = (0..replicas).map(|nth| self.count_in_log(&format!("application_name=r{nth}"))).collect();
        assert!(logins.iter().all(|count| (1..=limit).contains(count)), "logins of each replica: {logins:?}");
        assert_eq!(self.refused_logins(), 0);
    }
}

fn name(nth: usize) -> String {
    format!("lock-number-{nth}")
}

fn spawn_acquire(locks: &Locks, nth: usize) -> JoinHandle<Result<Guard>> {
    let mutex = locks.mutex(name(nth));
    tokio::spawn(async move { mutex.acquire().await })
}

/// Starts the same tick of `count` jobs on all replicas, and checks that each runs once and without an error.
async fn run_jobs_together(replicas: &[Locks], count: usize) {
    let runs: Vec<_> = (0..count).map(|_| Arc::new(AtomicUsize::new(0))).collect();
    let mut calls = Vec::new();
    for (nth, runs) in runs.iter().enumerate() {
        for locks in replicas {
            let job = locks.mutex(format!("job-{nth}")).job().tick("tonight").retry_failed();
            let runs = runs.clone();
            let work = move |_| async move {
                runs.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(ms(500)).await;
            };
            calls.push(tokio::spawn(async move { job.run(work).await }));
        }
    }
    for outcome in within("the jobs end", Duration::from_secs(120), join_all(calls)).await {
        let outcome = outcome.unwrap().unwrap();
        assert!(matches!(outcome, JobOutcome::Ran(()) | JobOutcome::SkippedRecent(_)), "{outcome:?}");
    }
    let wrong = runs.iter().filter(|runs| runs.load(Ordering::Relaxed) != 1).count();
    assert_eq!(wrong, 0, "jobs that didn't run exactly once");
}

#[tokio::test(flavor = "multi_thread")]
async fn twenty_jobs_need_at_most_four_connections_for_each_replica_in_real_time() {
    let database = Database::start().await;
    run_jobs_together(&database.replicas(3), 20).await;
    database.assert_logins(3, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn two_hundred_jobs_run_once_and_no_login_is_refused_under_load_in_real_time() {
    let database = Database::start().await;
    run_jobs_together(&database.replicas(3), 200).await;
    database.assert_logins(3, 12);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: runs 2 000 jobs on three replicas"]
async fn two_thousand_jobs_run_once_and_no_login_is_refused_under_load_in_real_time() {
    let database = Database::start().await;
    run_jobs_together(&database.replicas(3), 2000).await;
    assert_eq!(database.refused_logins(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn six_replicas_that_wait_for_forty_names_leave_room_under_load_in_real_time() {
    let database = Database::start().await;
    let held = database.hold(40).await;
    let replicas = database.replicas(6);
    let mut waits: FuturesUnordered<_> =
        replicas.iter().flat_map(|locks| (0..40).map(|nth| spawn_acquire(locks, nth))).collect();
    eventually("the replicas wait", || async { database.waiting_sessions().await >= 24 }).await;
    // Long enough for further logins.
    tokio::time::sleep(ms(2000)).await;
    database.assert_logins(6, 50 / 6);
    drop(held);
    while let Some(granted) = with_timeout("a waiter gets its lock", waits.next()).await {
        granted.unwrap().unwrap().release().await.unwrap();
    }
    assert_eq!(database.refused_logins(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn granted_waits_do_not_keep_a_connection_each_in_real_time() {
    let database = Database::start().await;
    let replica = locks(database.options(0));
    let mut guards = Vec::new();
    for (nth, held) in database.hold(14).await.into_iter().enumerate() {
        let wait = spawn_acquire(&replica, nth);
        // Long enough to begin a wait on the server.
        tokio::time::sleep(ms(200)).await;
        held.release().await.unwrap();
        guards.push(with_timeout("the waiter gets its lock", wait).await.unwrap().unwrap());
    }
    database.assert_logins(1, 9);
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_get_by_with_the_sessions_that_a_full_server_has_given() {
    for limit in [1, 2] {
        let database = Database::start().await;
        database.limit_connections(limit).await;
        let began = std::time::Instant::now();
        run_jobs_together(&[locks(database.options(0))], 50).await;
        let refused = database.refused_logins() as u64;
        assert!((1..=began.elapsed().as_secs() + 1).contains(&refused), "{refused} refused logins");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn waiters_poll_on_a_full_server_and_idle_sessions_are_closed() {
    let database = Database::start().await;
    database.limit_connections(3).await;
    let held = database.hold(10).await;
    let replica = locks(database.options(0));
    let waits: Vec<_> = (0..10).map(|nth| spawn_acquire(&replica, nth)).collect();
    eventually("a login is refused", || async { database.refused_logins() > 0 }).await;
    replica.mutex("free").try_acquire().await.unwrap().unwrap().release().await.unwrap();
    replica.check().await.unwrap();
    for (held, wait) in held.into_iter().zip(waits).rev() {
        held.release().await.unwrap();
        with_timeout("the waiter gets its lock", wait).await.unwrap().unwrap().release().await.unwrap();
    }
    let closed = eventually("one session is left", || async { count_sessions(&database.admin, "r0").await == 1 });
    within("idle sessions are closed before their usual minute", Duration::from_secs(30), closed).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn first_login_fails_on_a_full_server_and_works_once_there_is_room() {
    let database = Database::start().await;
    database.limit_connections(0).await;
    let mutex = locks(database.options(0)).mutex("m");
    let error = with_timeout("an error", mutex.acquire()).await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &["has no connection left: too many", "(53300)"]);
    database.limit_connections(1).await;
    mutex.acquire().await.unwrap().release().await.unwrap();
}

/// Makes each read of the record table take this long. Unlike a table lock, that is not subject to `lock_timeout`.
async fn slow_down_records(database: &Database, seconds: f64) {
    let sql = format!(
        "create function slow() \
         returns table(id text,name text,token int8,revision int8,since timestamptz,value bytea) \
         language plpgsql as 'begin perform pg_sleep({seconds}); end';\
         create view pilotman_record as select * from slow();grant select on pilotman_record to service"
    );
    value(&database.admin, &sql).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn records_that_outlast_a_heartbeat_cost_no_lock_and_few_connections_in_real_time() {
    let case = async |limit| {
        let database = Database::start().await;
        database.limit_connections(limit).await;
        slow_down_records(&database, 60.0).await;
        let backend = Arc::new(PostgresBackend::new(database.options(0)).unwrap());
        let replica = Locks::builder_shared(backend.clone()).build();
        let guard = replica.mutex("held").acquire().await.unwrap();
        // The last round comes after the first sessions have missed their heartbeat.
        for _ in 0..4 {
            let reads = join_all((0..20).map(async |nth| replica.mutex(name(nth)).job().last_run().await)).await;
            assert!(reads.iter().all(Result::is_err), "{reads:?}");
            let sessions = backend.open_sessions();
            assert!(sessions <= 4, "{sessions} sessions");
        }
        assert_eq!(guard.release().await.unwrap(), Release::Released);
    };
    case(2).await;
    case(100).await;
}

/// The last read waits for more than twice the operation timeout.
#[tokio::test(flavor = "multi_thread")]
async fn waiting_behind_other_records_is_no_outage_in_real_time() {
    let database = Database::start().await;
    slow_down_records(&database, 0.1).await;
    let replica = database.replicas(1).remove(0);
    join_all((0..100).map(async |nth| replica.mutex(name(nth)).job().last_run().await.unwrap())).await;
    database.assert_logins(1, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_inspections_share_queries_and_get_their_own_answers() {
    let database = Database::start().await;
    let _held = database.hold(100).await;
    value(&database.admin, "alter role service set log_statement='all'").await;
    let replica = locks(database.options(0));
    let found = join_all((0..200).map(async |nth| replica.inspect(&name(nth), Primitive::Mutex).await.unwrap())).await;
    for (nth, inspection) in found.iter().enumerate() {
        assert_eq!(inspection.holders.len(), usize::from(nth < 100), "{nth}");
    }
    let scans = database.count_in_log("pg_catalog.pg_locks");
    assert!((1..100).contains(&scans), "{scans} scans of the lock table");
}
