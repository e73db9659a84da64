//! Tests locking on caller-supplied connections and transactions. The cases come from the .NET library's tests and
//! known defects.

use std::time::{Duration, Instant};

use pilotman_core::ErrorKind;
use pilotman_postgres::tokio_postgres::{Client, IsolationLevel};
use pilotman_postgres::{PostgresKey, Wait, lock_in, lock_on, unlock_on};
use pilotman_testkit::servers::postgres::Postgres as Cluster;

use crate::common::{
    Server, TIMEOUT, assert_error, client, eventually, locks, ms, options_for_port, unique, value, within,
};
use crate::switchover::set_read_only;

async fn setting(client: &Client, name: &str) -> String {
    value(client, &format!("select current_setting('{name}')")).await.unwrap()
}

/// The settings must be restored regardless of the unit that the server reports, such as `ms`, `s` or `min`.
#[tokio::test(flavor = "multi_thread")]
async fn timeout_settings_are_restored() {
    let server = Server::get();
    let (mut connection, holder) = (client(server.port()).await, locks(server.options("restored")));
    for (lock_timeout, statement_timeout) in [("1010ms", "20510ms"), ("30s", "1min"), ("0", "0"), ("2h", "3s")] {
        let name = unique("restored");
        let key = PostgresKey::of_name(&name);
        let transaction = connection.transaction().await.unwrap();
        let set = format!("set local lock_timeout='{lock_timeout}';set local statement_timeout='{statement_timeout}'");
        transaction.batch_execute(&set).await.unwrap();
        assert!(lock_in(&transaction, key, Wait::For(ms(300))).await.unwrap());
        let timeouts = [
            setting(transaction.client(), "lock_timeout").await,
            setting(transaction.client(), "statement_timeout").await,
        ];
        assert_eq!(timeouts, [lock_timeout, statement_timeout]);
        transaction.commit().await.unwrap();
        // The settings are also restored after a wait has timed out.
        let guard = holder.mutex(&name).acquire().await.unwrap();
        let transaction = connection.transaction().await.unwrap();
        transaction.batch_execute(&set).await.unwrap();
        assert!(!lock_in(&transaction, key, Wait::For(ms(50))).await.unwrap());
        let timeouts = [
            setting(transaction.client(), "lock_timeout").await,
            setting(transaction.client(), "statement_timeout").await,
        ];
        assert_eq!(timeouts, [lock_timeout, statement_timeout]);
        assert_eq!(value(transaction.client(), "select 1").await.as_deref(), Some("1"), "the transaction is usable");
        transaction.commit().await.unwrap();
        guard.release().await.unwrap();
    }
    // Outside of a transaction.
    connection.batch_execute("set lock_timeout='7s'").await.unwrap();
    let key = PostgresKey::of_name(&unique("outside"));
    assert!(lock_on(&connection, key, Wait::For(ms(300))).await.unwrap());
    assert_eq!(setting(&connection, "lock_timeout").await, "7s");
    assert!(unlock_on(&connection, key).await.unwrap());
}

/// A wait's time limit has millisecond precision, and a maximum.
#[tokio::test(flavor = "multi_thread")]
async fn wait_limit_has_millisecond_precision_and_a_maximum_in_real_time() {
    let server = Server::get();
    let (mut connection, holder, name) =
        (client(server.port()).await, locks(server.options("millis")), unique("millis"));
    let guard = holder.mutex(&name).acquire().await.unwrap();
    let transaction = connection.transaction().await.unwrap();
    let start = Instant::now();
    assert!(!lock_in(&transaction, PostgresKey::of_name(&name), Wait::For(ms(300))).await.unwrap());
    assert!(start.elapsed() >= ms(300) && start.elapsed() < ms(3000), "{:?}", start.elapsed());
    transaction.rollback().await.unwrap();
    guard.release().await.unwrap();
    let error = lock_on(&connection, PostgresKey::Big(1), Wait::For(Duration::from_secs(1 << 40))).await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["longer than PostgreSQL can wait"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn multiple_locks_per_transaction() {
    let server = Server::get();
    let (mut connection, locks) = (client(server.port()).await, locks(server.options("multiple")));
    let names = [unique("one"), unique("two")];
    let transaction = connection.transaction().await.unwrap();
    for name in &names {
        assert!(lock_in(&transaction, PostgresKey::of_name(name), Wait::For(ms(1000))).await.unwrap());
    }
    for name in &names {
        assert!(locks.mutex(name).try_acquire().await.unwrap().is_none());
    }
    transaction.rollback().await.unwrap();
    for name in &names {
        locks.mutex(name).try_acquire().await.unwrap().expect("it is free").release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn aborted_transaction_is_reported() {
    let server = Server::get();
    let mut connection = client(server.port()).await;
    let transaction = connection.transaction().await.unwrap();
    transaction.batch_execute("select 1/0").await.unwrap_err();
    for wait in [Wait::No, Wait::Forever] {
        let error = lock_in(&transaction, PostgresKey::Big(7), wait).await.unwrap_err();
        assert_error(&error, ErrorKind::Unavailable, &["aborted", "roll it back"]);
        assert!(!error.is_retryable() && error.has_no_effect());
    }
    transaction.rollback().await.unwrap();
}

/// A waiter gets the lock when the transaction that holds it ends.
#[tokio::test(flavor = "multi_thread")]
async fn end_of_a_transaction_wakes_a_waiter() {
    let server = Server::get();
    let (mut connection, locks, name) = (client(server.port()).await, locks(server.options("woken")), unique("woken"));
    let transaction = connection.transaction().await.unwrap();
    assert!(lock_in(&transaction, PostgresKey::of_name(&name), Wait::No).await.unwrap());
    let lock = locks.mutex(&name);
    let wait = tokio::spawn(async move { lock.acquire().await });
    tokio::time::sleep(ms(200)).await;
    assert!(!wait.is_finished());
    transaction.commit().await.unwrap();
    within("the lock is acquired", TIMEOUT, wait).await.unwrap().unwrap().release().await.unwrap();
}

/// Checks that both functions fail with every kind of wait, take no lock, and leave the transaction usable.
async fn assert_server_is_refused(port: u16, kind: ErrorKind, words: &[&str]) {
    let (mut connection, key) = (client(port).await, PostgresKey::Big(7));
    for wait in [Wait::No, Wait::For(ms(100)), Wait::Forever] {
        assert_error(&lock_on(&connection, key, wait).await.unwrap_err(), kind, words);
        let transaction = connection.transaction().await.unwrap();
        assert_error(&lock_in(&transaction, key, wait).await.unwrap_err(), kind, words);
        let held = value(transaction.client(), "select count(*) from pg_locks where locktype='advisory'").await;
        assert_eq!(held.unwrap(), "0");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_grants_no_lock() {
    let primary = Cluster::start(&[]).unwrap();
    let standby = primary.standby(&[]).unwrap();
    assert_server_is_refused(standby.port(), ErrorKind::Unavailable, &["is a standby", "primary"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn server_that_calls_itself_cockroachdb_grants_no_lock() {
    let server = Cluster::start(&[]).unwrap();
    let version = "alter function pg_catalog.version() rename to real_version;
                   create function pg_catalog.version() returns text language sql as $$select 'CockroachDB CCL v25'$$";
    server.sql(version).unwrap();
    let words = ["CockroachDB", "scope=lease"];
    assert_server_is_refused(server.port(), ErrorKind::Misconfigured, &words).await;
    let error = locks(options_for_port(server.port())).mutex("m").try_acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &words);
}

#[tokio::test(flavor = "multi_thread")]
async fn read_only_primary_grants_no_lock_even_to_a_waiter() {
    let server = Cluster::start(&[]).unwrap();
    let (holder, waiter, key) = (client(server.port()).await, client(server.port()).await, PostgresKey::Big(7));
    assert!(lock_on(&holder, key, Wait::No).await.unwrap());
    let switch_over = async {
        let waits = || async { value(&holder, "select 1 from pg_locks where not granted").await.is_some() };
        eventually("it waits", waits).await;
        set_read_only(&server, "system", true).await;
        assert!(unlock_on(&holder, key).await.unwrap());
    };
    let (waited, ()) = tokio::join!(lock_on(&waiter, key, Wait::Forever), switch_over);
    assert_error(&waited.unwrap_err(), ErrorKind::Unavailable, &["is read-only"]);
    assert_server_is_refused(
        server.port(),
        ErrorKind::Unavailable,
        &["is read-only", "default_transaction_read_only=off"],
    )
    .await;

    waiter.batch_execute("set default_transaction_read_only=off").await.unwrap();
    assert!(lock_on(&waiter, key, Wait::No).await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn healthy_read_only_connection_gets_locks() {
    let mut connection = Server::get().admin().await;
    connection.batch_execute("set default_transaction_read_only=on").await.unwrap();
    let key = PostgresKey::of_name(&unique("reader"));
    assert!(lock_in(&connection.transaction().await.unwrap(), key, Wait::Forever).await.unwrap());
    assert!(lock_on(&connection, key, Wait::Forever).await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn only_repeatable_read_is_refused() {
    let mut connection = Server::get().admin().await;
    let key = PostgresKey::of_name(&unique("level"));
    let begin = connection.build_transaction().isolation_level(IsolationLevel::RepeatableRead);
    let transaction = begin.start().await.unwrap();
    for wait in [Wait::No, Wait::Forever] {
        let error = lock_in(&transaction, key, wait).await.unwrap_err();
        assert_error(&error, ErrorKind::Misconfigured, &["repeatable read", "lock_on"]);
    }
    transaction.commit().await.unwrap();

    let begin = connection.build_transaction().isolation_level(IsolationLevel::Serializable);
    assert!(lock_in(&begin.start().await.unwrap(), key, Wait::No).await.unwrap());
    connection.batch_execute("set default_transaction_isolation='repeatable read'").await.unwrap();
    assert!(lock_on(&connection, key, Wait::No).await.unwrap());
}
