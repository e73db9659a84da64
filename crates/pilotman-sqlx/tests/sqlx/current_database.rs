//! Tests the lock table on a MySQL pool whose connections change their database.

use pilotman::{ErrorKind, Locks, Primitive};
use pilotman_sqlx::mysql::{table_backend, table_backend_named};
use pilotman_testkit::servers::mysql::{ADMIN, ADMIN_PASSWORD, DATABASE};
use pilotman_testkit::servers::shared;
use sqlx::mysql::MySqlPoolOptions;
use sqlx::{AssertSqlSafe, Executor, MySqlPool};

use crate::table::{take, with_backend};
use crate::{assert_error, unique};

/// Returns a pool of one connection. `database` may be empty.
fn pool(database: &str) -> MySqlPool {
    let port = shared("mariadb").unwrap().ports()[0];
    let url = format!("mysql://{ADMIN}:{ADMIN_PASSWORD}@127.0.0.1:{port}/{database}");
    MySqlPoolOptions::new().max_connections(1).connect_lazy(&url).unwrap()
}

async fn use_new_database(pool: &MySqlPool) -> String {
    let name = unique("tenant");
    pool.execute(AssertSqlSafe(format!("CREATE DATABASE {name}; USE {name}"))).await.unwrap();
    name
}

async fn assert_granted(locks: &Locks) {
    take(locks, &unique("tenant")).await.finish().await.unwrap();
}

/// Checks that requests fail, name the `expected` database, and leave the pool's connection as it was.
async fn assert_refused(locks: &Locks, pool: &MySqlPool, expected: &str, tenant: &str) {
    for error in [
        locks.mutex("m").try_acquire().await.unwrap_err(),
        locks.inspect("m", Primitive::Mutex).await.unwrap_err(),
        locks.diagnose().await.unwrap_err(),
    ] {
        assert_error(&error, ErrorKind::Misconfigured, &format!("has left the database {expected}"));
        assert_error(&error, ErrorKind::Misconfigured, "table_backend_named");
    }
    let current: String = sqlx::query_scalar("SELECT DATABASE()").fetch_one(pool).await.unwrap();
    assert_eq!(current, tenant);
    assert!(pool.fetch_all("SHOW TABLES").await.unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_outside_the_pools_database_fails_the_request() {
    let pool = pool(DATABASE);
    let tenant = use_new_database(&pool).await;
    let locks = with_backend(table_backend(pool.clone()));
    assert_refused(&locks, &pool, DATABASE, &tenant).await;

    pool.execute(AssertSqlSafe(format!("USE {DATABASE}"))).await.unwrap();
    assert_granted(&locks).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn write_leaves_another_databases_table_alone() {
    let pool = pool(DATABASE);
    let locks = with_backend(table_backend(pool.clone()));
    let guard = take(&locks, &unique("tenant")).await;
    // A release writes without a read, whose reply would show the database. The copy has a row for it to change.
    use_new_database(&pool).await;
    // At this level, the copy locks no row of the other tests.
    pool.execute("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED").await.unwrap();
    let copy = format!("CREATE TABLE pilotman_lock (PRIMARY KEY (id)) SELECT * FROM {DATABASE}.pilotman_lock");
    pool.execute(AssertSqlSafe(copy)).await.unwrap();
    let versions =
        || sqlx::query_scalar::<_, Vec<u8>>("SELECT version FROM pilotman_lock ORDER BY id").fetch_all(&pool);
    let before = versions().await.unwrap();

    assert_error(&guard.release().await.unwrap_err(), ErrorKind::Misconfigured, "has left the database");
    assert_eq!(versions().await.unwrap(), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn pool_without_a_database_must_stay_in_its_first_one() {
    let pool = pool("");
    let (first, locks) = (use_new_database(&pool).await, with_backend(table_backend(pool.clone())));
    assert_granted(&locks).await;
    let second = use_new_database(&pool).await;
    assert_refused(&locks, &pool, &first, &second).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn table_with_its_database_in_the_name_works_after_any_change() {
    let pool = pool(DATABASE);
    let locks = with_backend(table_backend_named(pool.clone(), &format!("{DATABASE}.pilotman_lock")).unwrap());
    for _ in 0..2 {
        use_new_database(&pool).await;
        assert_granted(&locks).await;
    }
}
