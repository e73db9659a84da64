//! Tests the lock table on diesel, which blocks, and which needs several calls for a request.

use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use clients_tests::r2d2;
use diesel::connection::InstrumentationEvent;
use diesel::r2d2::{ConnectionManager, Pool};
use diesel::{Connection, MysqlConnection, PgConnection};
use pilotman::blocking::Locks;
use pilotman::{ErrorKind, HoldState};
use pilotman_diesel::blocking::{Poolable, table_backend_named};
use pilotman_session::sql::{self, Client, Database, Failure, Rows};
use pilotman_testkit::servers::postgres::{PgBouncer, Pooling, Postgres};
use pilotman_testkit::wait::{LIMIT, eventually};

use crate::{assert_error, unique, url_of};

fn locks<C: Poolable>(pool: &Pool<ConnectionManager<C>>, table: &str) -> Locks {
    let builder = Locks::builder().use_backend(table_backend_named(pool.clone(), table).unwrap());
    builder.operation_timeout(LIMIT).build().unwrap().into()
}

fn on_postgres(url: &str, table: &str) -> Locks {
    locks(&r2d2::<PgConnection>(url, 4), table)
}

#[test]
fn hold_survives_a_crash_without_synchronous_commit() {
    let mut server = Postgres::start(&["synchronous_commit=off", "wal_writer_delay=10s"]).unwrap();
    let guard = on_postgres(&server.url(), "locks").mutex("x").lease(LIMIT * 5).acquire().unwrap();
    server.restart().unwrap();
    assert!(on_postgres(&server.url(), "locks").mutex("x").try_acquire().unwrap().is_none());
    guard.finish().unwrap();
}

#[test]
fn races_are_no_errors_when_serializable_and_behind_a_pooler() {
    let server = Postgres::start(&["default_transaction_isolation=serializable", "synchronous_commit=off"]).unwrap();
    let pooler = PgBouncer::start(Pooling::Transaction, &server).unwrap();
    on_postgres(&server.url(), "locks").mutex("x").acquire().unwrap().finish().unwrap();
    // Each write must have these settings, whether or not it meets another.
    let settings =
        "current_setting('transaction_isolation')='read committed' AND current_setting('synchronous_commit')='on'";
    server.sql(&format!("ALTER TABLE locks ADD CHECK ({settings}) NOT VALID")).unwrap();
    let last_token = &Mutex::new(0);
    std::thread::scope(|scope| {
        for url in [server.url(), pooler.url(), pooler.url(), pooler.url()] {
            scope.spawn(move || {
                let mutex = on_postgres(&url, "locks").mutex("x").fenced().unwrap();
                for _ in 0..10 {
                    let guard = mutex.acquire().unwrap();
                    let mut last = last_token.try_lock().expect("two holders");
                    assert!(guard.token() > std::mem::replace(&mut *last, guard.token()));
                    std::thread::sleep(Duration::from_millis(2));
                    drop(last);
                    guard.finish().unwrap();
                }
            });
        }
    });
}

fn assert_stray_transaction_is_rolled_back<C: Poolable>(server: &str) {
    let (pool, table) = (r2d2::<C>(&url_of(server), 1), unique("stray"));
    let run = |sql: String| pool.get().unwrap().batch_execute(&sql).unwrap();
    run(format!("CREATE TABLE {table}_work (a INT PRIMARY KEY)"));
    run(format!("BEGIN; INSERT INTO {table}_work VALUES (1)"));
    let guard = locks(&pool, &table).mutex("x").acquire().unwrap();
    assert!(locks(&r2d2::<C>(&url_of(server), 1), &table).mutex("x").try_acquire().unwrap().is_none());
    // This fails if the first row was committed.
    run(format!("INSERT INTO {table}_work VALUES (1)"));
    guard.finish().unwrap();
}

#[test]
fn stray_transaction_is_neither_used_nor_committed() {
    assert_stray_transaction_is_rolled_back::<PgConnection>("postgres");
    assert_stray_transaction_is_rolled_back::<MysqlConnection>("mariadb");
}

#[test]
fn client_that_hangs_before_its_commit_blocks_neither_renewals_nor_the_row() {
    let (url, table) = (url_of("postgres"), unique("hung"));
    let pool = r2d2::<PgConnection>(&url, 4);
    let (resume, resumed) = mpsc::channel::<()>();
    let resumed = Arc::new(Mutex::new(Some(resumed)));
    for mut connection in [(); 4].map(|()| pool.get().unwrap()) {
        let (resumed, mut is_renewal) = (resumed.clone(), false);
        connection.set_instrumentation(move |event: InstrumentationEvent<'_>| {
            let InstrumentationEvent::StartQuery { query, .. } = event else { return };
            let sql = query.to_string();
            if std::mem::replace(&mut is_renewal, sql.contains("UPDATE") && sql.contains("mutex:hung")) {
                let first = resumed.lock().unwrap().take();
                first.map(|resumed| resumed.recv_timeout(LIMIT * 2));
            }
        });
    }
    let locks = Locks::builder().use_backend(table_backend_named(pool, &table).unwrap()).lease(Duration::from_secs(9));
    let locks = Locks::from(locks.build().unwrap());
    let [hung, other] = ["hung", "other"].map(|name| locks.mutex(name).acquire().unwrap());
    eventually("a renewal hangs", || resumed.lock().unwrap().is_none());
    eventually("the other hold outlasts its first lease", || {
        assert_eq!(other.state(), HoldState::Held);
        other.renewals() > 3
    });
    drop(hung);
    on_postgres(&url, &table).mutex("hung").acquire_timeout(LIMIT).unwrap().finish().unwrap();
    other.finish().unwrap();
    drop(resume);
}

#[test]
fn exhausted_pool_is_an_outage() {
    let pool = r2d2::<PgConnection>(&url_of("postgres"), 1);
    let _only = pool.get().unwrap();
    let locks = Locks::from(Locks::builder().use_backend(table_backend_named(pool, "none").unwrap()).build().unwrap());
    assert_error(&locks.mutex("x").try_acquire().unwrap_err(), ErrorKind::Unavailable, "the pool has no connection");
}

#[test]
fn doctor_reads_its_replies_in_binary_form() {
    let table = unique("doctor");
    for locks in
        [on_postgres(&url_of("postgres"), &table), locks(&r2d2::<MysqlConnection>(&url_of("mariadb"), 4), &table)]
    {
        locks.mutex("x").acquire().unwrap().finish().unwrap();
        let findings = locks.diagnose().unwrap();
        assert!(findings.iter().any(|finding| finding.about == "durability"), "{findings:?}");
    }
}

/// Like a proxy that sends writes and reads to different sessions.
#[derive(Clone)]
struct TwoSessions([sqlx::MySqlPool; 2]);

impl Client for TwoSessions {
    const DATABASE: Database = Database::MySql;
    const MULTI_STATEMENT: bool = false;

    async fn query(&mut self, sql: &str) -> Result<Rows, Failure> {
        use sqlx::{Executor, Row};
        let rows = self.0[usize::from(sql.starts_with("SELECT"))].fetch_all(sql).await.map_err(Failure::broken)?;
        let text = |row: &sqlx::mysql::MySqlRow, at| row.get_unchecked::<Option<String>, usize>(at).unwrap_or_default();
        Ok(rows.iter().map(|row| (0..row.len()).map(|at| text(row, at)).collect()).collect())
    }
}

impl sql::Connection for TwoSessions {
    fn discard(self) {}
}

impl sql::Pool for TwoSessions {
    type Connection = Self;

    fn max_size(&self) -> usize {
        1
    }

    async fn get(&self, _: Duration) -> pilotman::Result<Self> {
        Ok(self.clone())
    }
}

#[test]
fn row_count_of_another_session_grants_no_lock() {
    let (url, table, runtime) = (url_of("mariadb"), unique("split"), tokio::runtime::Runtime::new().unwrap());
    let backend = runtime.block_on(async {
        let mut sessions = TwoSessions([(); 2].map(|()| clients_tests::sqlx08(&url, 1)));
        sessions.query("SELECT @pilotman_rows:=1").await.unwrap();
        sql::table_backend_named(sessions, &table).unwrap()
    });
    let split = Locks::from(Locks::builder().use_backend(backend).operation_timeout(LIMIT).build().unwrap());
    let rival = locks(&r2d2::<MysqlConnection>(&url, 2), &table);
    // The next acquire of `split` then starts with its write.
    for locks in [&rival, &split] {
        locks.mutex("x").acquire().unwrap().finish().unwrap();
    }
    let _guard = rival.mutex("x").acquire().unwrap();
    assert!(!matches!(split.mutex("x").try_acquire(), Ok(Some(_))), "two holders");
}
