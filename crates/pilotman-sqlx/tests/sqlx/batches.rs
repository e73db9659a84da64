//! Tests the statements that many locks share on PostgreSQL's lock table.

use std::time::Duration;

use pilotman::{ErrorKind, Guard, HoldState, Locks, Primitive, Release, Result};
use pilotman_sqlx::postgres;
use pilotman_testkit::servers::postgres::Postgres;
use pilotman_testkit::wait;
use sqlx::postgres::{PgPool, PgPoolOptions};
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, sleep};

use crate::neighbours::{SECOND, assert_all_held, connect, finish_all, replica, server_with_commits_of, take_many};
use crate::table::{is_contended, take, with_backend};
use crate::{assert_error, unique};

const LONG_LEASE: Duration = Duration::from_secs(600);

/// A process whose locks have one connection.
struct Process {
    pool: PgPool,
    locks: Locks,
}

impl Process {
    fn start(server: &Postgres) -> Self {
        let pool = PgPoolOptions::new().max_connections(1).connect_lazy(&server.url()).unwrap();
        Self { locks: with_backend(postgres::table_backend(pool.clone())), pool }
    }

    /// Keeps the connection while the calls begin, so that they share their statements. Returns their results in order.
    async fn together<F>(&self, calls: impl IntoIterator<Item = F>) -> Vec<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let connection = self.pool.acquire().await.unwrap();
        let tasks: Vec<_> = calls.into_iter().map(tokio::spawn).collect();
        sleep(SECOND / 4).await;
        drop(connection);
        let mut results = Vec::new();
        for task in tasks {
            results.push(task.await.unwrap());
        }
        results
    }

    async fn try_together(&self, names: &[&str]) -> Vec<Result<Option<Guard>>> {
        let mutexes = names.iter().map(|name| self.locks.mutex(*name).lease(LONG_LEASE));
        self.together(mutexes.map(|mutex| async move { mutex.try_acquire().await })).await
    }
}

fn granted(attempts: &[Result<Option<Guard>>]) -> Vec<bool> {
    attempts.iter().map(|attempt| attempt.as_ref().unwrap().is_some()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_share_their_statements_and_each_gets_its_own_answer() {
    let server = Postgres::start(&["log_statement=all"]).unwrap();
    let (process, rival) = (Process::start(&server), Process::start(&server));
    // The first batch also has to create the table.
    let names = ["a\"b", "{c,d}", "NULL", "Tür '\\"];
    let guards = process.try_together(&names).await;
    assert_eq!(granted(&guards), [true; 4]);
    assert_eq!(
        granted(&rival.try_together(&[names[0], "free", names[2], names[3]]).await),
        [false, true, false, false]
    );

    let statements = || std::fs::read_to_string(server.log()).unwrap().matches("LOG:  statement: ").count();
    let before = statements();
    finish_all(take_many(&process.locks, "many", 200, LONG_LEASE).await).await;
    assert!(statements() - before < 300, "{} statements for 600 requests", statements() - before);
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_update_leaves_out_the_row_that_a_rival_has_changed() {
    let server = Postgres::start(&[]).unwrap();
    let (process, rival) = (Process::start(&server), Process::start(&server));
    finish_all(take_many(&process.locks, "used", 3, LONG_LEASE).await).await;
    let taken = take(&rival.locks, "used:1").await;
    let attempts = process.try_together(&["used:0", "used:1", "used:2"]).await;
    assert_eq!(granted(&attempts), [true, false, true]);
    taken.finish().await.unwrap();

    rival.locks.force_release("used:2", Primitive::Mutex).await.unwrap();
    let guards = attempts.into_iter().filter_map(Result::unwrap);
    let releases = process.together(guards.map(Guard::release)).await;
    assert!(matches!(releases[..], [Ok(Release::Released), Ok(Release::AlreadyLost(_))]), "{releases:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_insert_leaves_out_the_row_that_a_rival_inserts_meanwhile() {
    let server = Postgres::start(&[]).unwrap();
    let (process, rival) = (Process::start(&server), connect(&server).await);
    let _model = take(&process.locks, "model").await;
    let copy = "INSERT INTO pilotman_lock SELECT 'mutex:taken',version,written,body FROM pilotman_lock";
    rival.batch_execute(&format!("BEGIN;{copy}")).await.unwrap();
    let commit = async {
        let is_waiting = || server.sql("SELECT count(*) FROM pg_locks WHERE NOT granted").unwrap().trim() == "1";
        wait::until("the insert waits for the rival", is_waiting).await;
        rival.batch_execute("COMMIT").await.unwrap();
    };
    let (attempts, ()) = tokio::join!(process.try_together(&["free", "taken", "unused"]), commit);
    assert_eq!(granted(&attempts), [true, false, true]);
}

#[tokio::test(flavor = "multi_thread")]
async fn row_that_the_server_refuses_fails_only_its_own_call() {
    let server = Postgres::start(&[]).unwrap();
    let rule = "ALTER TABLE pilotman_lock ADD CHECK (id<>'mutex:refused')";
    let foreign = "INSERT INTO pilotman_lock VALUES ('mutex:foreign','1',0,'mine')";
    server.sql(&format!("{};{rule};{foreign}", postgres::CREATE_LOCK_TABLE)).unwrap();
    let mut attempts = Process::start(&server).try_together(&["first", "second", "refused", "foreign"]).await;
    assert_error(&attempts.pop().unwrap().unwrap_err(), ErrorKind::Misconfigured, "mutex:foreign");
    assert_error(&attempts.pop().unwrap().unwrap_err(), ErrorKind::Misconfigured, "23514");
    assert_eq!(granted(&attempts), [true, true]);
}

#[tokio::test(flavor = "multi_thread")]
async fn locked_row_fails_only_its_own_release_and_is_no_loss() {
    let server = Postgres::start(&[]).unwrap();
    let (process, admin) = (Process::start(&server), connect(&server).await);
    let guards = take_many(&process.locks, "held", 3, SECOND * 12).await;
    admin.batch_execute("BEGIN;SELECT FROM pilotman_lock WHERE id='mutex:held:2' FOR UPDATE").await.unwrap();
    let mut releases = process.together(guards.into_iter().map(Guard::release)).await;
    assert_error(&releases.pop().unwrap().unwrap_err(), ErrorKind::Unavailable, "another session");
    assert!(releases.iter().all(|release| matches!(release, Ok(Release::Released))), "{releases:?}");

    admin.batch_execute("COMMIT").await.unwrap();
    wait::until_async("the release is repeated", async || !is_contended(&process.locks, "held:2").await).await;
}

/// Of two connections, only one may wait for a row. The updates on the other one use a statement that can't.
#[tokio::test(flavor = "multi_thread")]
async fn update_that_must_not_wait_for_its_row_keeps_its_condition() {
    let server = Postgres::start(&[]).unwrap();
    let pool = PgPoolOptions::new().max_connections(4).connect_lazy(&server.url()).unwrap();
    let (locks, rival) = (with_backend(postgres::table_backend(pool)), Process::start(&server));
    finish_all(take_many(&locks, "used", 2, LONG_LEASE).await).await;
    let blocked = take_many(&locks, "blocked", 1, LONG_LEASE).await.remove(0);
    let _taken = take(&rival.locks, "used:0").await;

    let admin = connect(&server).await;
    admin.batch_execute("BEGIN;SELECT FROM pilotman_lock WHERE id='mutex:blocked:0' FOR UPDATE").await.unwrap();
    drop(blocked);
    let is_waiting = || server.sql("SELECT count(*) FROM pg_locks WHERE NOT granted").unwrap().trim() == "1";
    wait::until("the release waits for its row", is_waiting).await;
    assert!(is_contended(&locks, "used:0").await, "two holders");
    let _granted = take(&locks, "used:1").await;
    assert!(is_contended(&rival.locks, "used:1").await, "two holders");
}

#[tokio::test(flavor = "multi_thread")]
async fn releases_in_a_dropped_table_are_losses() {
    let server = Postgres::start(&[]).unwrap();
    let process = Process::start(&server);
    let guards = take_many(&process.locks, "held", 3, LONG_LEASE).await;
    server.sql("DROP TABLE pilotman_lock").unwrap();
    let releases = process.together(guards.into_iter().map(Guard::release)).await;
    assert!(releases.iter().all(|release| matches!(release, Ok(Release::AlreadyLost(_)))), "{releases:?}");
}

/// The engine admits only some of these callers at once, and each batch ends all of those together.
#[tokio::test(flavor = "multi_thread")]
async fn one_turn_in_a_busy_pool_serves_a_whole_crowd_under_load_in_real_time() {
    let server = Postgres::start(&[]).unwrap();
    let process = Process::start(&server);
    take(&process.locks, "warm").await.finish().await.unwrap();

    let connection = process.pool.acquire().await.unwrap();
    let (busy_thread, mut crowd) = (LocalSet::new(), JoinSet::new());
    for number in 0..800 {
        let mutex = process.locks.mutex(format!("crowd:{number}")).lease(SECOND * 12);
        crowd.spawn_local_on(then_busy(async move { mutex.acquire().await }), &busy_thread);
    }
    busy_thread.run_until(sleep(SECOND * 4)).await;

    // The program's query is next after the locks, and keeps the only connection.
    let query = async { tokio::join!(biased; process.pool.acquire(), async { drop(connection) }) };
    let (_connection, attempts) = tokio::join!(query, busy_thread.run_until(crowd.join_all()));
    assert_all_held(&Vec::from_iter(attempts.into_iter().map(Result::unwrap)));
}

/// Keeps its thread busy after `work`, so that the task which that has woken doesn't run at once.
async fn then_busy<F: Future>(work: F) -> F::Output {
    let output = work.await;
    std::thread::sleep(Duration::from_micros(150));
    output
}

/// Locks the rows of eight holds among 500, and those of `leaders` among eight, for two leases.
async fn assert_only_locked_rows_are_lost(pool_size: u32, leaders: usize) {
    const LEASE: Duration = Duration::from_secs(9);
    let server = server_with_commits_of(1);
    let (locks, admin) = (replica(&server, pool_size).await, connect(&server).await);
    let mut guards = take_many(&locks, "held", 500, LEASE).await;
    let mut terms = Vec::new();
    for number in 0..8 {
        terms.push(locks.election(format!("election:{number}")).lease(LEASE).campaign("leader").await.unwrap());
    }

    let locked: Vec<_> = (0..8).map(|number| guards.remove(number * 60)).collect();
    let elections = (0..leaders).map(|number| format!("election:{number}"));
    let names = locked.iter().map(|guard| guard.name().to_owned()).chain(elections);
    let ids = Vec::from_iter(names.map(|name| format!("'mutex:{name}'"))).join(",");
    admin.batch_execute(&format!("BEGIN;SELECT FROM pilotman_lock WHERE id IN ({ids}) FOR UPDATE")).await.unwrap();
    sleep(LEASE * 2).await;

    assert_all_held(&guards);
    assert!(locked.iter().all(|guard| guard.state() == HoldState::Lost));
    let are_leaders: Vec<_> = terms.iter().map(|term| term.ensure_held().is_ok()).collect();
    assert_eq!(are_leaders, Vec::from_iter((0..8).map(|number| number >= leaders)));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: waits for two leases"]
async fn locked_rows_cost_no_other_hold_under_load_in_real_time() {
    tokio::join!(
        assert_only_locked_rows_are_lost(8, 0),
        assert_only_locked_rows_are_lost(8, 6),
        assert_only_locked_rows_are_lost(2, 0)
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: holds 10 000 locks for a minute"]
async fn ten_thousand_holds_leave_room_for_new_locks_under_load_in_real_time() {
    const LEASE: Duration = Duration::from_secs(30);
    let server = server_with_commits_of(5);
    let locks = replica(&server, 8).await;
    let guards = take_many(&locks, "held", 10_000, LEASE).await;
    let end = Instant::now() + LEASE * 2;
    let take_new_names = |locks: Locks| async move {
        while Instant::now() < end {
            take(&locks, &unique("new")).await.finish().await.unwrap();
        }
    };
    JoinSet::from_iter((0..8).map(|_| take_new_names(locks.clone()))).join_all().await;
    assert_all_held(&guards);
    finish_all(guards).await;
}

/// Batches put the tasks in step, so they would all miss their connections, and queue for the pool in every turn.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: keeps a pool busy for ten seconds"]
async fn few_tasks_on_a_busy_pool_do_not_queue_for_each_lock_under_load_in_real_time() {
    // Ten queries of 50 ms run, and thirty wait.
    const POOL_WAIT: Duration = Duration::from_millis(150);
    const TIME: Duration = Duration::from_secs(10);
    let server = server_with_commits_of(0);
    let pool = PgPoolOptions::new().max_connections(10).connect(&server.url()).await.unwrap();
    let locks = Locks::builder().use_backend(postgres::table_backend(pool.clone())).build().unwrap();
    let query = |(number, pool): (u32, PgPool)| async move {
        sleep(POOL_WAIT * number / 30).await;
        while let Ok(_connection) = pool.acquire().await {
            sleep(POOL_WAIT / 3).await;
        }
    };
    let _queries: JoinSet<_> = (0..40).map(|number| query((number, pool.clone()))).collect();

    let end = Instant::now() + TIME;
    let take_turns = |locks: Locks| async move {
        let mut turns = 0;
        while Instant::now() < end {
            let guard = locks.mutex(unique("new")).acquire().await.unwrap();
            sleep(Duration::from_millis(5)).await;
            guard.finish().await.unwrap();
            turns += 1;
        }
        TIME / turns
    };
    let times = JoinSet::from_iter((0..4).map(|_| take_turns(locks.clone()))).join_all().await;
    assert!(times.iter().all(|time| *time < POOL_WAIT), "{times:?}");
}
