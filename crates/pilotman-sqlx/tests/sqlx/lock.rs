//! Tests `lock_in`.

use std::time::{Duration, Instant};

use pilotman::{ErrorKind, Locks, NameRule};
use pilotman_sqlx::postgres::{AdvisoryLock, Wait, advisory_lock_in, advisory_lock_on, lock_in};
use pilotman_testkit::servers::postgres::{PgBouncer, Pooling, Postgres as Cluster};
use sqlx::postgres::PgPoolOptions;
use sqlx::{Executor, PgConnection, PgPool};

use crate::{assert_error, open, unique, url_of};

const TIMEOUT: Duration = Duration::from_secs(30);
const BRIEFLY: Wait = Wait::For(Duration::from_millis(50));

async fn connect() -> (PgPool, Locks) {
    let url = url_of("postgres");
    (PgPool::connect(&url).await.unwrap(), open(&url))
}

async fn process_of(connection: &mut PgConnection) -> i32 {
    sqlx::query_scalar("select pg_backend_pid()").fetch_one(connection).await.unwrap()
}

async fn timeouts(connection: &mut PgConnection) -> (String, String) {
    let sql = "select current_setting('lock_timeout'), current_setting('statement_timeout')";
    sqlx::query_as(sql).fetch_one(connection).await.unwrap()
}

/// Waits until the process waits for a lock in a request that began after `after`, and returns that request's start.
async fn next_wait(pool: &PgPool, process: i32, after: f64) -> f64 {
    let sql = "select extract(epoch from query_start)::float8 from pg_stat_activity \
               where pid=$1 and wait_event='advisory'";
    let start = Instant::now();
    loop {
        match sqlx::query_scalar::<_, f64>(sql).bind(process).fetch_optional(pool).await.unwrap() {
            Some(began) if began > after => return began,
            _ => assert!(start.elapsed() < TIMEOUT, "the process doesn't wait"),
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_is_that_of_the_mutex_under_every_name_rule() {
    let (pool, plain) = connect().await;
    let with = |options: &str| open(&format!("{}?{options}", url_of("postgres")));
    let physical = Locks::from(plain.with_physical_names());
    for (locks, name) in [
        (plain.clone(), unique("longer than nine")),
        (plain.clone(), "sqlx:1".to_owned()),
        (with("names=strict"), "sqlx:1".to_owned()),
        (with("names=exact"), "8000000000000000".to_owned()),
        (with("names=exact"), "80000000,fffffffe".to_owned()),
        (physical, "4711".to_owned()),
    ] {
        let mutex = locks.mutex(&name);
        let guard = mutex.acquire().await.unwrap();
        let mut transaction = pool.begin().await.unwrap();
        assert!(!lock_in(&mut transaction, &locks, &name, Wait::No).await.unwrap(), "{name}");
        let process = process_of(&mut transaction).await;
        let release = async {
            next_wait(&pool, process, 0.0).await;
            guard.release().await.unwrap();
        };
        let (locked, ()) = tokio::join!(lock_in(&mut transaction, &locks, &name, Wait::For(TIMEOUT)), release);
        assert!(locked.unwrap(), "{name}");
        assert!(mutex.try_acquire().await.unwrap().is_none(), "{name}");

        assert!(!lock_in(&mut transaction, &locks, &name, Wait::No).await.unwrap(), "{name} is re-entrant");
        let error = lock_in(&mut transaction, &locks, &name, Wait::Forever).await.unwrap_err();
        assert_error(&error, ErrorKind::Deadlock, "wait for itself");
        transaction.commit().await.unwrap();
        mutex.try_acquire().await.unwrap().expect("the commit frees it").release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_outlasts_the_timeouts_of_the_transaction_and_restores_them() {
    let ((pool, locks), name) = (connect().await, unique("timeouts"));
    let guard = locks.mutex(&name).acquire().await.unwrap();
    let mut transaction = pool.begin().await.unwrap();
    transaction.execute("set local lock_timeout=10;set local statement_timeout=1500").await.unwrap();
    let (before, process) = (timeouts(&mut transaction).await, process_of(&mut transaction).await);

    let (start, limit) = (Instant::now(), Duration::from_millis(200));
    assert!(!lock_in(&mut transaction, &locks, &name, Wait::For(limit)).await.unwrap());
    assert!(start.elapsed() >= limit - Duration::from_millis(1));
    assert_eq!(timeouts(&mut transaction).await, before);

    // The spawn also shows that the future is `Send`.
    let wait = tokio::spawn(async move {
        assert!(lock_in(&mut transaction, &locks, &name, Wait::Forever).await.unwrap());
        timeouts(&mut transaction).await
    });
    let first = next_wait(&pool, process, 0.0).await;
    next_wait(&pool, process, first).await;
    guard.release().await.unwrap();
    assert_eq!(wait.await.unwrap(), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn dropped_wait_returns_a_clean_connection_to_the_pool() {
    let ((admin, locks), name) = (connect().await, unique("dropped"));
    let pool = PgPoolOptions::new().max_connections(1).connect(&url_of("postgres")).await.unwrap();
    let _guard = locks.mutex(&name).acquire().await.unwrap();
    let mut transaction = pool.begin().await.unwrap();
    let (before, process) = (timeouts(&mut transaction).await, process_of(&mut transaction).await);
    tokio::select! {
        locked = lock_in(&mut transaction, &locks, &name, Wait::Forever) => panic!("{locked:?}"),
        _ = next_wait(&admin, process, 0.0) => {}
    }
    drop(transaction);
    let mut connection = pool.acquire().await.expect("the wait still occupies the connection");
    assert_eq!((timeouts(&mut connection).await, process_of(&mut connection).await), (before, process));
}

#[tokio::test(flavor = "multi_thread")]
async fn transaction_survives_a_deadlock() {
    let ((pool, locks), names) = (connect().await, [unique("first"), unique("second")]);
    let barrier = tokio::sync::Barrier::new(2);
    let cross = async |own: &str, other: &str| {
        let mut transaction = pool.begin().await.unwrap();
        let before = timeouts(&mut transaction).await;
        assert!(lock_in(&mut transaction, &locks, own, Wait::No).await.unwrap());
        barrier.wait().await;
        let locked = lock_in(&mut transaction, &locks, other, Wait::For(TIMEOUT)).await;
        assert_eq!(timeouts(&mut transaction).await, before);
        transaction.commit().await.unwrap();
        locked.map_err(|error| error.kind())
    };
    let results = <[_; 2]>::from(tokio::join!(cross(&names[0], &names[1]), cross(&names[1], &names[0])));
    assert!(results.contains(&Ok(true)) && results.contains(&Err(ErrorKind::Deadlock)), "{results:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_is_refused() {
    let (pool, locks) = connect().await;
    let mut transaction = pool.begin().await.unwrap();
    let error = lock_in(&mut transaction, &Locks::memory(), "42", Wait::No).await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, "admit its fence");
    assert_error(&lock_in(&mut transaction, &locks, "", Wait::No).await.unwrap_err(), ErrorKind::InvalidName, "empty");
    transaction.execute("select 1/0").await.unwrap_err();
    let error = lock_in(&mut transaction, &locks, "aborted", BRIEFLY).await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, "roll it back");
}

#[tokio::test(flavor = "multi_thread")]
async fn pooler_is_supported_and_standby_is_refused() {
    let server = Cluster::start(&[]).unwrap();
    let (pooler, standby) = (PgBouncer::start(Pooling::Transaction, &server).unwrap(), server.standby(&[]).unwrap());
    let url = format!("{}?statement-cache-capacity=0", pooler.url());
    let (pool, locks) = (PgPool::connect(&url).await.unwrap(), open(&format!("{url}&scope=transaction")));
    let (mut first, mut second) = (pool.begin().await.unwrap(), pool.begin().await.unwrap());
    assert!(lock_in(&mut first, &locks, "m", Wait::No).await.unwrap());
    assert!(!lock_in(&mut second, &locks, "m", BRIEFLY).await.unwrap());
    assert!(locks.mutex("m").try_acquire().await.unwrap().is_none());

    let mut transaction = PgPool::connect(&standby.url()).await.unwrap().begin().await.unwrap();
    assert_error(
        &lock_in(&mut transaction, &locks, "m", Wait::No).await.unwrap_err(),
        ErrorKind::Unavailable,
        "standby",
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn one_url_configures_sqlx_and_the_locks_alike() {
    let schema = unique("app");
    let options = format!("ssl-mode=disable&statement-cache-capacity=10&options[search_path]={schema},%20public");
    let url = format!("{}?{options}", url_of("postgres"));
    let pool = PgPool::connect(&url).await.unwrap();
    pool.execute(sqlx::AssertSqlSafe(format!("create schema {schema}"))).await.unwrap();
    let locks = open(&format!("{url}&token-sequence=own_tokens"));
    let guard = locks.mutex(&schema).fenced().unwrap().acquire().await.unwrap();
    let sql = sqlx::AssertSqlSafe(format!("select last_value from {schema}.own_tokens"));
    assert_eq!(sqlx::query_scalar::<_, i64>(sql).fetch_one(&pool).await.unwrap().unsigned_abs(), guard.token());
}

#[tokio::test(flavor = "multi_thread")]
async fn server_that_calls_itself_cockroachdb_is_refused() {
    let server = Cluster::start(&[]).unwrap();
    let version = "alter function pg_catalog.version() rename to real_version;
                   create function pg_catalog.version() returns text language sql as $$select 'CockroachDB CCL v25'$$";
    server.sql(version).unwrap();
    let (pool, lock) = (PgPool::connect(&server.url()).await.unwrap(), AdvisoryLock::mutex("m", NameRule::DotNet));
    let refused = advisory_lock_on(pool.acquire().await.unwrap(), lock, Wait::No).await.unwrap_err();
    assert_error(&refused, ErrorKind::Misconfigured, "CockroachDB");
    let refused = advisory_lock_in(&mut pool.begin().await.unwrap(), lock, Wait::No).await.unwrap_err();
    assert_error(&refused, ErrorKind::Misconfigured, "CockroachDB");
}
