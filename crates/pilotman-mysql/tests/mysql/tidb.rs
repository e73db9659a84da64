//! Tests the holds on TiDB, which frees a lock after its `max-txn-ttl`. A proxy makes MariaDB show that setting.

use std::time::{Duration, Instant};

use pilotman_core::ErrorKind;

use crate::common::{SqlSession, assert_error, locks, locks_with, mariadb, unique, until, with_timeout};
use crate::doctor::finding;
use crate::proxy::with_server_variables;

const TWO_SECONDS: &str = r#"SELECT 'tidb_config','{"performance": {"max-txn-ttl": 2000, "x": 1}}'"#;
const TTL: Duration = Duration::from_secs(2);
const A_MONTH: &str = r#"SELECT 'tidb_config','{"performance": {"max-txn-ttl": 2592000000}}'"#;

#[tokio::test]
async fn each_hold_is_reported_as_lost_at_its_own_limit() {
    for trusts_proxy in [false, true] {
        let locks = locks_with(with_server_variables(mariadb(), TWO_SECONDS).await.trust_proxy(trusts_proxy));
        let started = Instant::now();
        let unwatched = locks.mutex(unique("tidb")).acquire().await.unwrap();
        let mutex = locks.mutex(unique("tidb"));
        let older = mutex.acquire().await.unwrap();
        tokio::time::sleep(TTL / 2).await;
        let younger = locks.mutex(unique("tidb")).acquire().await.unwrap();

        let reason = with_timeout("the loss is reported", older.lost()).await;
        assert!(reason.to_string().contains("max-txn-ttl"), "{reason}");
        assert!(started.elapsed() >= TTL / 12 * 11);
        with_timeout("the second loss is reported", younger.lost()).await;
        assert!(started.elapsed() >= TTL / 2 + TTL / 12 * 11);
        assert_error(&unwatched.finish().await.unwrap_err(), ErrorKind::Lost, "max-txn-ttl");

        // The session has gone on, and must not keep the lock.
        drop(older);
        with_timeout("the lock is free", mutex.acquire()).await.unwrap().release().await.unwrap();
    }
}

#[tokio::test]
async fn raised_setting_gives_a_longer_limit() {
    let found = finding(&locks_with(with_server_variables(mariadb(), A_MONTH).await), "version").await;
    assert!(found.what.contains("39600 minutes"), "{found}");
}

/// TiDB counts a hold's time from the start of the statement that waited for it.
#[tokio::test]
async fn wait_starts_a_new_statement_long_before_the_limit() {
    let (name, mut admin) = (unique("tidb"), SqlSession::admin(mariadb()).await);
    let holder = locks(mariadb());
    let guard = holder.mutex(&name).acquire().await.unwrap();
    let waiter = locks_with(with_server_variables(mariadb(), TWO_SECONDS).await);
    let mutex = waiter.mutex(&name);
    let wait = tokio::spawn(async move { mutex.acquire().await });

    let statement = format!(
        "SELECT QUERY_ID FROM information_schema.PROCESSLIST WHERE STATE='User lock' AND INFO LIKE '%{}%'",
        hex::encode(name.as_bytes())
    );
    let mut statements = std::collections::BTreeSet::new();
    until("the wait has had three statements", async || {
        statements.extend(admin.value(&statement).await);
        statements.len() == 3
    })
    .await;
    guard.finish().await.unwrap();
    with_timeout("the waiter gets the lock", wait).await.unwrap().unwrap().release().await.unwrap();
}
