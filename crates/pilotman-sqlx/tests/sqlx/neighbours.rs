//! Tests that heavy traffic on PostgreSQL's lock table harms nobody else: not the holders, not the other replicas, and
//! not the server's operator.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pilotman::postgres::tokio_postgres::{self, NoTls, SimpleQueryMessage};
use pilotman::{Error, Guard, Locks};
use pilotman_session::sql::{Client, Connection, Database, Failure, Pool, Rows, table_backend};
use pilotman_sqlx::postgres;
use pilotman_testkit::servers::postgres::Postgres;
use pilotman_testkit::wait;
use sqlx::postgres::PgPoolOptions;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::unique;

pub(crate) const SECOND: Duration = Duration::from_secs(1);

/// Starts a server with the lock table, on which each commit takes `millis`.
pub(crate) fn server_with_commits_of(millis: u32) -> Postgres {
    let delay = format!("commit_delay={}", millis * 1000);
    let server = Postgres::start(&["fsync=on", "commit_siblings=0", &delay]).unwrap();
    server.sql(postgres::CREATE_LOCK_TABLE).unwrap();
    server
}

/// Returns the locks of a new process, with default settings. They use half of the pool.
pub(crate) async fn replica(server: &Postgres, pool_size: u32) -> Locks {
    let options = PgPoolOptions::new().min_connections(pool_size).max_connections(pool_size);
    let pool = options.connect(&server.url()).await.unwrap();
    Locks::builder().use_backend(postgres::table_backend(pool)).build().unwrap()
}

pub(crate) async fn connect(server: &Postgres) -> tokio_postgres::Client {
    let (client, connection) = tokio_postgres::connect(&server.url(), NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

/// Takes the mutexes `PREFIX:0`, `PREFIX:1` and so on at once, and returns them in that order.
pub(crate) async fn take_many(locks: &Locks, prefix: &str, count: usize, lease: Duration) -> Vec<Guard> {
    let acquire = |number| {
        let mutex = locks.mutex(format!("{prefix}:{number}")).lease(lease);
        tokio::spawn(async move { mutex.acquire().await })
    };
    let mut guards = Vec::new();
    for task in Vec::from_iter((0..count).map(acquire)) {
        guards.push(task.await.unwrap().unwrap());
    }
    guards
}

pub(crate) async fn finish_all(guards: Vec<Guard>) {
    let tasks: JoinSet<_> = guards.into_iter().map(Guard::finish).collect();
    tasks.join_all().await.into_iter().for_each(Result::unwrap);
}

/// Starts tasks that take and release new names, until the returned set is dropped.
pub(crate) fn take_new_names(locks: &Locks, tasks: usize) -> JoinSet<()> {
    let work = |locks: Locks| async move {
        loop {
            // This load is more than some of the servers can take, so a call may run out of time.
            if let Ok(guard) = locks.mutex(unique("new")).acquire().await {
                drop(guard.finish().await);
            }
        }
    };
    (0..tasks).map(|_| work(locks.clone())).collect()
}

pub(crate) fn assert_all_held(guards: &[Guard]) {
    let lost: Vec<_> = guards.iter().filter_map(|guard| guard.ensure_held().err()).collect();
    assert!(lost.is_empty(), "{} of {} holds are lost, the first with: {}", lost.len(), guards.len(), lost[0]);
}

fn number(server: &Postgres, query: &str) -> usize {
    server.sql(query).unwrap().trim().parse().unwrap()
}

/// A renewal that waited in line between its read and its write would lose every race for the row.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: holds permits for five leases"]
async fn replicas_keep_their_permits_while_they_take_new_names_under_load_in_real_time() {
    let server = server_with_commits_of(100);
    let (mut permits, mut load) = (Vec::new(), Vec::new());
    for _ in 0..6 {
        let locks = replica(&server, 2).await;
        permits.push(locks.semaphore("shared", 6).lease(SECOND * 6).acquire().await.unwrap());
        load.push(take_new_names(&locks, 16));
    }
    sleep(SECOND * 30).await;
    assert_all_held(&permits);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: holds a lock for fifteen leases"]
async fn short_lease_survives_a_crowd_on_one_connection_under_load_in_real_time() {
    let server = server_with_commits_of(100);
    let locks = replica(&server, 2).await;
    let guard = locks.mutex("short").lease(SECOND).acquire().await.unwrap();
    let _load = take_new_names(&locks, 3000);
    sleep(SECOND * 15).await;
    guard.ensure_held().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: kills connections for ten seconds"]
async fn guards_arrive_with_most_of_their_lease_while_writers_are_killed_under_load_in_real_time() {
    const LEASE: Duration = Duration::from_secs(6);
    let server = server_with_commits_of(100);
    let (locks, admin) = (replica(&server, 8).await, connect(&server).await);
    let acquire = |locks: Locks| async move {
        let guard = locks.mutex(unique("new")).lease(LEASE).acquire().await.ok()?;
        Some(guard.remaining().unwrap())
    };
    let mut remaining = Vec::new();
    let mut killed = 0;
    for _ in 0..3 {
        let tasks: JoinSet<_> = (0..300).map(|_| acquire(locks.clone())).collect();
        let kill = async {
            for pause in [150, 700, 700, 700] {
                sleep(Duration::from_millis(pause)).await;
                let kill = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE backend_xid IS NOT NULL";
                killed += admin.execute(kill, &[]).await.unwrap();
            }
        };
        remaining.extend(tokio::join!(tasks.join_all(), kill).0.into_iter().flatten());
    }
    assert!(killed > 0 && remaining.len() > 850, "{killed} writers were killed, and {} served", remaining.len());
    let least = remaining.into_iter().min().unwrap();
    assert!(least > LEASE * 2 / 3, "a guard arrived with {least:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: three replicas race with slow commits"]
async fn races_and_blocked_writes_leave_no_errors_in_the_servers_log_under_load_in_real_time() {
    let server = server_with_commits_of(100);
    let replicas = [replica(&server, 8).await, replica(&server, 8).await, replica(&server, 8).await];
    let admin = connect(&server).await;
    for round in 0..4 {
        let mut attempts = JoinSet::new();
        for number in 0..20 {
            for locks in &replicas {
                let mutex = locks.mutex(format!("race:{round}:{number}"));
                attempts.spawn(async move { mutex.try_acquire().await.unwrap() });
            }
        }
        if round % 2 == 1 {
            admin.batch_execute("LOCK TABLE pilotman_lock IN SHARE MODE;SELECT pg_sleep(0.3)").await.unwrap();
        }
        let guards: Vec<_> = attempts.join_all().await.into_iter().flatten().collect();
        assert_eq!(guards.len(), 20);
        finish_all(guards).await;
    }
    let log = std::fs::read_to_string(server.log()).unwrap();
    assert!(!log.contains("ERROR:"), "{log}");
}

/// The statistics then describe an almost empty table, so the planner may choose to scan it for each lock.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: fills the table twice"]
async fn pruned_table_is_not_scanned_while_it_fills_again_under_load() {
    const LOCKS: usize = 2000;
    let server = Postgres::start(&["autovacuum=off"]).unwrap();
    for keeps_its_pages in [true, false] {
        let locks = replica(&server, 8).await;
        finish_all(take_many(&locks, "old", LOCKS, SECOND * 600).await).await;
        server.sql("DELETE FROM pilotman_lock WHERE id<>'mutex:old:0'").unwrap();
        server.sql(&format!("VACUUM (ANALYZE,FULL {}) pilotman_lock", !keeps_its_pages)).unwrap();
        let before = rows_read(&server).await;

        let locks = replica(&server, 8).await;
        finish_all(take_many(&locks, "new", LOCKS, SECOND * 600).await).await;
        let rows_per_lock = (rows_read(&server).await - before) / LOCKS;
        assert!(rows_per_lock < 20, "each lock has read {rows_per_lock} rows");
    }
}

/// Ends all other sessions, because a session reports its counts when it ends.
async fn rows_read(server: &Postgres) -> usize {
    let others = "FROM pg_stat_activity WHERE backend_type='client backend' AND pid<>pg_backend_pid()";
    server.sql(&format!("SELECT pg_terminate_backend(pid) {others}")).unwrap();
    sleep(SECOND).await;
    number(server, "SELECT seq_tup_read+idx_tup_fetch FROM pg_stat_user_tables WHERE relname='pilotman_lock'")
}

#[tokio::test(flavor = "multi_thread")]
async fn traffic_leaves_few_entries_in_pg_stat_statements_under_load() {
    let server = Postgres::start(&["shared_preload_libraries=pg_stat_statements"]).unwrap();
    server.sql(&format!("CREATE EXTENSION pg_stat_statements;{}", postgres::CREATE_LOCK_TABLE)).unwrap();
    let locks = replica(&server, 2).await;
    for count in 1..=16 {
        finish_all(take_many(&locks, &unique("new"), count, SECOND * 600).await).await;
    }
    let entries = number(&server, "SELECT count(*) FROM pg_stat_statements WHERE query LIKE '%pilotman_lock%'");
    assert!(entries <= 8, "{entries} entries");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: runs 180 jobs with slow commits"]
async fn replicas_share_the_jobs_that_are_due_at_once_under_load_in_real_time() {
    let server = server_with_commits_of(20);
    let replicas = [replica(&server, 8).await, replica(&server, 8).await, replica(&server, 8).await];
    for tick in ["first", "second", "third"] {
        let runs: Arc<[AtomicUsize; 3]> = Arc::default();
        let mut jobs = JoinSet::new();
        for (index, locks) in replicas.iter().enumerate() {
            for number in 0..60 {
                let (job, runs) = (locks.mutex(format!("job:{number}")).job().tick(tick).skip_if_held(), runs.clone());
                jobs.spawn(async move { job.run(async |_| _ = runs[index].fetch_add(1, SeqCst)).await.unwrap() });
            }
        }
        jobs.join_all().await;
        let runs = runs.each_ref().map(|runs| runs.load(SeqCst));
        assert!(runs.iter().sum::<usize>() == 60 && runs.iter().all(|runs| *runs <= 45), "{tick}: {runs:?}");
    }
}

/// The rows of a paused client stay locked until the server ends its transaction, after 5 s.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: waits for the server to end two transactions"]
async fn client_that_pauses_before_its_commit_costs_another_replica_no_lock_under_load_in_real_time() {
    let server = server_with_commits_of(5);
    for is_new in [true, false] {
        let prefix = unique("invoice");
        let is_paused = Arc::new(AtomicBool::new(false));
        let pool = PausingPool { url: server.url(), is_paused: is_paused.clone(), writes: Arc::default() };
        let paused = Locks::builder().use_backend(table_backend(pool)).build().unwrap();
        if !is_new {
            finish_all(take_many(&paused, &prefix, 100, SECOND * 30).await).await;
        }
        let other = replica(&server, 8).await;
        let unrelated = take_many(&other, &unique("unrelated"), 20, SECOND * 3).await;

        is_paused.store(true, SeqCst);
        let _paused_attempts = try_many(&paused, &prefix);
        let in_transaction = "SELECT count(*) FROM pg_stat_activity \
                              WHERE state='idle in transaction' AND backend_xid IS NOT NULL";
        wait::until("the client has paused", || number(&server, in_transaction) > 0).await;
        let _attempts = try_many(&other, &prefix);
        sleep(SECOND * 6).await;
        assert_all_held(&unrelated);
        is_paused.store(false, SeqCst);
        wait::until("the transactions have ended", || number(&server, in_transaction) == 0).await;
    }
}

/// The server sends a longer reply before it commits. If the client's machine is cut off by then, the server blocks, and
/// keeps all rows of the batch locked.
#[tokio::test(flavor = "multi_thread")]
async fn replies_to_writes_fit_the_servers_buffer_whatever_the_names() {
    const BUFFER: usize = 8192;
    let server = server_with_commits_of(0);
    let writes = Arc::<Mutex<Vec<Exchange>>>::default();
    let pool = PausingPool { url: server.url(), is_paused: Arc::default(), writes: writes.clone() };
    let locks = Locks::builder().use_backend(table_backend(pool)).build().unwrap();
    let name = "x".repeat(240);
    finish_all(take_many(&locks, &name, 250, SECOND * 600).await).await;

    let writes = writes.lock().unwrap();
    for statement in ["INSERT", "UPDATE"] {
        let is_large = |write: &Exchange| write.sql.contains(statement) && write.sql.matches(&name).count() > 34;
        assert!(writes.iter().any(is_large), "no {statement} has more ids than fit into the buffer");
    }
    let longest = writes.iter().map(|write| write.reply_bytes).max().unwrap();
    assert!(longest < BUFFER / 2, "a reply has {longest} bytes");
}

/// Tries to take a hundred locks again and again, until the returned set is dropped.
fn try_many(locks: &Locks, prefix: &str) -> JoinSet<()> {
    let attempts = |number| {
        let lock = locks.mutex(format!("{prefix}:{number}"));
        async move {
            while lock.try_acquire().await.is_err() {
                sleep(SECOND / 10).await;
            }
        }
    };
    (0..100).map(attempts).collect()
}

/// A pool of two, whose connections send each statement of a transaction by itself, as diesel's do.
struct PausingPool {
    url: String,
    /// Makes each connection that has written wait before its `COMMIT`.
    is_paused: Arc<AtomicBool>,
    writes: Arc<Mutex<Vec<Exchange>>>,
}

struct Exchange {
    sql: String,
    reply_bytes: usize,
}

struct PausingConnection {
    client: tokio_postgres::Client,
    writes: Arc<Mutex<Vec<Exchange>>>,
    is_paused: Arc<AtomicBool>,
    has_written: bool,
}

impl Pool for PausingPool {
    type Connection = PausingConnection;

    fn max_size(&self) -> usize {
        2
    }

    async fn get(&self, _: Duration) -> pilotman::Result<PausingConnection> {
        let (client, connection) = tokio_postgres::connect(&self.url, NoTls).await.unwrap();
        tokio::spawn(connection);
        Ok(PausingConnection {
            client,
            writes: self.writes.clone(),
            is_paused: self.is_paused.clone(),
            has_written: false,
        })
    }
}

impl Client for PausingConnection {
    const DATABASE: Database = Database::Postgres;
    const MULTI_STATEMENT: bool = false;

    async fn query(&mut self, sql: &str) -> Result<Rows, Failure> {
        if sql == "COMMIT" && self.has_written {
            wait::until("the pause ends", || !self.is_paused.load(SeqCst)).await;
        }
        self.has_written = sql.contains("RETURNING");
        let messages = self.client.simple_query(sql).await;
        let messages = messages.map_err(|error| Failure::Broken(Error::unavailable(error.to_string())))?;
        let row = |message| match message {
            SimpleQueryMessage::Row(row) => {
                Some((0..row.len()).map(|column| row.get(column).unwrap_or_default().to_owned()).collect())
            }
            _ => None,
        };
        let rows: Rows = messages.into_iter().filter_map(row).collect();
        if self.has_written {
            // Each value follows its length, which takes four bytes.
            let reply_bytes = rows.iter().flatten().map(|value| 4 + value.len()).sum();
            self.writes.lock().unwrap().push(Exchange { sql: sql.to_owned(), reply_bytes });
        }
        Ok(rows)
    }
}

impl Connection for PausingConnection {
    /// A paused process closes nothing, so the session stays.
    fn discard(self) {
        tokio::spawn(async move {
            wait::until("the pause ends", || !self.is_paused.load(SeqCst)).await;
            drop(self.client);
        });
    }
}
