//! Tests the lock table on a pool that returns connections inside a transaction.

use pilotman::{ErrorKind, Locks};
use pilotman_testkit::proxy::{Cut, Flow, Proxy};
use pilotman_testkit::servers::shared_or_skip;
use pilotman_testkit::wait::until;
use sqlx::pool::PoolOptions;
use sqlx::{AssertSqlSafe, Database, Executor, MySql, Pool, Postgres};

use crate::table::{is_contended, take, with_backend};
use crate::{assert_error, open, unique};

trait Driver: Database {
    /// Statements that leave a connection in each kind of transaction. `{table}` is the lock table.
    const TRANSACTIONS: [&str; 4];

    fn locks(pool: Pool<Self>, table: &str) -> Locks;

    /// Begins a transaction in a way that sqlx doesn't undo if it is cancelled.
    async fn begin(pool: &Pool<Self>);

    /// Returns the number of rows.
    fn run(connection: &mut Self::Connection, sql: String) -> impl Future<Output = sqlx::Result<usize>> + Send;
}

impl Driver for Postgres {
    const TRANSACTIONS: [&str; 4] = [
        "BEGIN",
        "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT id FROM {table}",
        "BEGIN READ ONLY",
        "BEGIN; SELECT missing",
    ];

    fn locks(pool: Pool<Self>, table: &str) -> Locks {
        with_backend(pilotman_sqlx::postgres::table_backend_named(pool, table).unwrap())
    }

    async fn begin(pool: &Pool<Self>) {
        // This is what remains of a cancelled `begin` in sqlx 0.9.0. Later versions roll that one back.
        pool.execute("BEGIN").await.unwrap();
    }

    async fn run(connection: &mut Self::Connection, sql: String) -> sqlx::Result<usize> {
        Ok(connection.fetch_all(AssertSqlSafe(sql)).await?.len())
    }
}

impl Driver for MySql {
    const TRANSACTIONS: [&str; 4] = [
        "BEGIN; SELECT id FROM {table}",
        "SET autocommit=0; SELECT id FROM {table}",
        "START TRANSACTION READ ONLY",
        "BEGIN; SELECT missing",
    ];

    fn locks(pool: Pool<Self>, table: &str) -> Locks {
        with_backend(pilotman_sqlx::mysql::table_backend_named(pool, table).unwrap())
    }

    async fn begin(pool: &Pool<Self>) {
        pool.begin().await.unwrap();
    }

    async fn run(connection: &mut Self::Connection, sql: String) -> sqlx::Result<usize> {
        Ok(connection.fetch_all(AssertSqlSafe(sql)).await?.len())
    }
}

/// Two clients of a lock table that doesn't exist yet.
struct Fixture<D: Driver> {
    table: String,
    proxy: Proxy,
    /// Connects through the proxy.
    pool: Pool<D>,
    /// Uses the pool.
    locks: Locks,
    /// Uses connections of its own.
    rival: Locks,
}

impl<D: Driver> Fixture<D> {
    fn new(server: &str, options: PoolOptions<D>) -> Option<Self> {
        let (server, table) = (shared_or_skip(server)?, unique("locks"));
        let proxy = Proxy::in_front_of(server.ports()[0]).unwrap();
        let rival = open(&format!("{}?scope=lease&lock-table={table}", server.url()));
        let url = server.url().replace(&format!(":{}/", server.ports()[0]), &format!(":{}/", proxy.port()));
        // Without the ping, the first bytes of a call are its statement.
        let pool = options.test_before_acquire(false).connect_lazy(&url).unwrap();
        Some(Self { locks: D::locks(pool.clone(), &table), table, proxy, pool, rival })
    }

    async fn run(&self, sql: &str) -> sqlx::Result<usize> {
        D::run(&mut *self.pool.acquire().await?, sql.replace("{table}", &self.table)).await
    }

    /// Cancels a `begin` while its reply is under way, as a client that hangs up does.
    async fn cancel_begin(&self) {
        until("the connection is idle", || self.pool.num_idle() == 1).await;
        self.proxy.replies(Flow::Hold);
        let sent = self.proxy.request_bytes();
        tokio::select! {
            biased;
            () = D::begin(&self.pool) => panic!("the reply wasn't held back"),
            () = until("the request is sent", || self.proxy.request_bytes() > sent) => {}
        }
        self.proxy.replies(Flow::Pass);
    }

    async fn begin_on_all_connections(&self) {
        let mut connections = Vec::new();
        for sql in D::TRANSACTIONS {
            let mut connection = self.pool.acquire().await.unwrap();
            let result = D::run(&mut *connection, sql.replace("{table}", &self.table)).await;
            assert_eq!(result.is_err(), sql.contains("missing"), "{sql}: {result:?}");
            connections.push(connection);
        }
        drop(connections);
        until("all connections are idle", || self.pool.num_idle() == D::TRANSACTIONS.len()).await;
    }
}

async fn acquire_after_cancelled_begin<D: Driver>(server: &str, has_table: bool) {
    let Some(fixture) = Fixture::<D>::new(server, PoolOptions::new().max_connections(1)) else { return };
    // Without TLS or RSA, sqlx can log in to MySQL only after another client has.
    fixture.rival.check().await.unwrap();
    if has_table {
        // The next acquire of this name starts with its write.
        take(&fixture.locks, "x").await.finish().await.unwrap();
    }
    fixture.run("CREATE TABLE {table}_work (a INT)").await.unwrap();
    assert_eq!(fixture.run("SELECT id FROM {table}").await.is_ok(), has_table);
    fixture.cancel_begin().await;
    fixture.run("INSERT INTO {table}_work VALUES (1)").await.unwrap();

    let guard = take(&fixture.locks, "x").await;
    drop(fixture.pool.acquire().await.unwrap().detach());
    assert!(is_contended(&fixture.rival, "x").await, "the lock has two holders");
    assert_eq!(fixture.run("SELECT a FROM {table}_work").await.unwrap(), 0, "the program's work was committed");
    guard.finish().await.unwrap();
}

async fn read_and_release_on_a_pool_full_of_transactions<D: Driver>(server: &str) {
    let Some(fixture) = Fixture::<D>::new(server, PoolOptions::new().max_connections(4)) else { return };
    let guard = take(&fixture.rival, "x").await;
    fixture.begin_on_all_connections().await;
    // The transactions' snapshots still show this hold.
    guard.finish().await.unwrap();
    let guard = take(&fixture.locks, "x").await;

    fixture.begin_on_all_connections().await;
    guard.finish().await.unwrap();
    fixture.proxy.cut(Cut::Close);
    take(&fixture.rival, "x").await.finish().await.unwrap();
}

/// Checks the error of an acquire on a pool whose connections all start with `sql`.
async fn assert_refused<D: Driver>(server: &str, sql: &'static str, words: &str) {
    let options = PoolOptions::<D>::new()
        .max_connections(2)
        .after_connect(move |connection, _| Box::pin(async move { D::run(connection, sql.into()).await.map(drop) }));
    let Some(fixture) = Fixture::new(server, options) else { return };
    take(&fixture.rival, "x").await.finish().await.unwrap();
    assert_error(&fixture.locks.mutex("x").try_acquire().await.unwrap_err(), ErrorKind::Unavailable, words);
}

macro_rules! tests_on {
    ($module:ident, $driver:ty, $server:literal, $read_only:literal) => {
        mod $module {
            use super::*;

            #[tokio::test(flavor = "multi_thread")]
            async fn grant_after_a_cancelled_begin_excludes_others() {
                acquire_after_cancelled_begin::<$driver>($server, true).await;
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn missing_table_is_created_outside_the_transaction() {
                acquire_after_cancelled_begin::<$driver>($server, false).await;
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn every_connection_in_a_transaction_is_replaced() {
                read_and_release_on_a_pool_full_of_transactions::<$driver>($server).await;
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn pool_that_always_begins_is_refused() {
                assert_refused::<$driver>($server, "BEGIN", "inside a transaction").await;
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn check_leaves_a_session_read_only() {
                assert_refused::<$driver>($server, $read_only, "read-only").await;
            }
        }
    };
}

tests_on!(postgres, Postgres, "postgres", "SET default_transaction_read_only=on");
tests_on!(mariadb, MySql, "mariadb", "SET SESSION TRANSACTION READ ONLY");
tests_on!(mysql, MySql, "mysql", "SET SESSION TRANSACTION READ ONLY");
tests_on!(mysql_oldest, MySql, "mysql-oldest", "SET SESSION TRANSACTION READ ONLY");
