//! Tests the lock table on a MySQL pool whose connections change their database.

use pilotman::Locks;
use pilotman_sqlx::mysql::{table_backend, table_backend_named};
use pilotman_testkit::servers::mysql::{ADMIN, ADMIN_PASSWORD, DATABASE};
use pilotman_testkit::servers::shared;
use sqlx::mysql::MySqlPoolOptions;
use sqlx::{AssertSqlSafe, Executor, MySqlPool};

use crate::table::{take, with_backend};
use crate::unique;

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

async fn warnings_after_a_hold(locks: &Locks) -> Vec<String> {
    take(locks, &unique("tenant")).await.finish().await.unwrap();
    locks.warnings().into_iter().map(|warning| warning.what).collect()
}

#[track_caller]
fn assert_names_both(warnings: &[String], databases: [&str; 2]) {
    assert!(warnings.len() == 1 && databases.iter().all(|name| warnings[0].contains(name)), "{warnings:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn database_that_is_not_the_pools_is_reported() {
    let pool = pool(DATABASE);
    let tenant = use_new_database(&pool).await;
    let locks = with_backend(table_backend(pool.clone()));
    assert_names_both(&warnings_after_a_hold(&locks).await, [&format!("{DATABASE}.pilotman_lock"), &tenant]);
    // The locks stay where earlier releases keep them.
    pool.execute(AssertSqlSafe(format!("SELECT id FROM {tenant}.pilotman_lock"))).await.unwrap();

    let named = with_backend(table_backend_named(pool, &format!("{DATABASE}.pilotman_lock")).unwrap());
    assert_eq!(warnings_after_a_hold(&named).await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn change_of_the_database_is_reported() {
    let pool = pool("");
    let (first, locks) = (use_new_database(&pool).await, with_backend(table_backend(pool.clone())));
    assert_eq!(warnings_after_a_hold(&locks).await, [""; 0]);
    let second = use_new_database(&pool).await;
    assert_names_both(&warnings_after_a_hold(&locks).await, [&first, &second]);
}
