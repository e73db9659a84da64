//! Runs the conformance suite on the lock table, through the backends' own connections and through sqlx pools.

use std::any::Any;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, LazyLock};

use pilotman::backend::Backend;
use pilotman::postgres::tokio_postgres;
use pilotman_conformance::UnderTest;
use pilotman_testkit::servers::{is_skipped, shared};
use sqlx::pool::PoolOptions;
use sqlx::{AssertSqlSafe, Connection, Executor, MySqlConnection};
use tokio::runtime::{Builder, Runtime};

/// The runtime of the pools.
static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap());

fn main() -> std::process::ExitCode {
    let full_tier = [
        fixture("mariadb-table", "mariadb", mysql),
        fixture("pgbouncer-table", "pgbouncer", postgres),
        fixture("postgres-pool", "postgres", postgres_pool),
        fixture("mariadb-pool", "mariadb", mysql_pool).map(UnderTest::async_only),
        fixture("postgres-oldest-table", "postgres-oldest", postgres).map(UnderTest::async_only),
        fixture("mysql-table", "mysql", mysql).map(UnderTest::async_only),
    ];
    let full_tier = full_tier.into_iter().flatten().map(UnderTest::full_tier_only);
    pilotman_conformance::main_all(fixture("postgres-table", "postgres", postgres).into_iter().chain(full_tier))
}

/// Gives each case a table of its own. The namespace is `URL#TABLE`.
fn fixture(name: &str, server: &'static str, connect: fn(&str, &str) -> Arc<dyn Backend>) -> Option<UnderTest> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    // To list the cases, the suite creates a backend that never connects.
    let scheme = if server.starts_with('m') { "mysql" } else { "postgres" };
    let fixture = UnderTest::new_shared(name, move |namespace| match namespace.split_once('#') {
        Some((url, table)) => connect(url, table),
        None => connect(&format!("{scheme}://127.0.0.1:1/none"), "none"),
    });
    let fixture = fixture.names(1000).clean_up(drop_table).each_case(move || {
        let table = format!("locks_{}_{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        (format!("{}#{table}", shared(server).expect(server).url()), Box::new(()) as Box<dyn Any>)
    });
    (!is_skipped(server)).then_some(fixture)
}

fn drop_table(namespace: &str) {
    let (url, table) = namespace.split_once('#').unwrap();
    let sql = format!("DROP TABLE IF EXISTS {table}");
    RUNTIME.block_on(async {
        if url.starts_with("mysql") {
            MySqlConnection::connect(url).await.unwrap().execute(AssertSqlSafe(sql)).await.unwrap();
        } else {
            // sqlx sets a time zone, and the oldest test server comes without any.
            let (client, connection) = tokio_postgres::connect(url, tokio_postgres::NoTls).await.unwrap();
            tokio::spawn(connection);
            client.batch_execute(&sql).await.unwrap();
        }
    });
}

fn postgres(url: &str, table: &str) -> Arc<dyn Backend> {
    pilotman::postgres::URL_FORMAT.open(&format!("{url}?scope=lease&lock-table={table}")).unwrap().0
}

fn mysql(url: &str, table: &str) -> Arc<dyn Backend> {
    pilotman::mysql::URL_FORMAT.open(&format!("{url}?scope=lease&lock-table={table}")).unwrap().0
}

fn postgres_pool(url: &str, table: &str) -> Arc<dyn Backend> {
    let _runtime = RUNTIME.enter();
    let pool = PoolOptions::new().max_connections(4).connect_lazy(url).unwrap();
    Arc::new(pilotman_sqlx::postgres::table_backend_named(pool, table).unwrap())
}

fn mysql_pool(url: &str, table: &str) -> Arc<dyn Backend> {
    let _runtime = RUNTIME.enter();
    let pool = PoolOptions::new().max_connections(4).connect_lazy(url).unwrap();
    Arc::new(pilotman_sqlx::mysql::table_backend_named(pool, table).unwrap())
}
