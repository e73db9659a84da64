//! Tests of locks on the application's own connections, ported from the .NET library DistributedLock under their
//! original names.

use std::time::Duration;

use pilotman_core::ErrorKind;
use pilotman_postgres::tokio_postgres::NoTls;
use pilotman_postgres::{PostgresKey, Wait, lock_in, lock_on, unlock_on};

use crate::common::{Server, TIMEOUT, client, eventually, locks, ms, unique, value, within};

#[tokio::test(flavor = "multi_thread")]
async fn test_deadlock_detection() {
    let server = Server::get();
    let keys = [unique("a"), unique("b")].map(|name| PostgresKey::of_name(&name));
    let clients = [client(server.port()).await, client(server.port()).await];
    for (client, key) in clients.iter().zip(keys) {
        assert!(lock_on(client, key, Wait::No).await.unwrap());
    }
    let lock_the_other_key = |index: usize| {
        let (client, own, other) = (&clients[index], keys[index], keys[1 - index]);
        async move {
            let locked = lock_on(client, other, Wait::For(Duration::from_secs(15))).await;
            // The deadlock victim releases its lock, so that the other client can continue.
            unlock_on(client, own).await.unwrap();
            locked
        }
    };
    let (a, b) =
        within("the deadlock ends", TIMEOUT, async { tokio::join!(lock_the_other_key(0), lock_the_other_key(1)) })
            .await;
    let deadlocks = [&a, &b].into_iter().filter(|end| matches!(end, Err(error) if error.kind() == ErrorKind::Deadlock));
    assert!(deadlocks.count() >= 1, "{a:?}, {b:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn test_re_acquire_lock_on_same_connection() {
    let server = Server::get();
    let (client, key) = (client(server.port()).await, PostgresKey::of_name(&unique("again")));
    assert!(lock_on(&client, key, Wait::No).await.unwrap());
    assert!(!lock_on(&client, key, Wait::No).await.unwrap());
    assert_eq!(lock_on(&client, key, Wait::Forever).await.unwrap_err().kind(), ErrorKind::Deadlock);
    assert!(unlock_on(&client, key).await.unwrap());
    assert!(!unlock_on(&client, key).await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn test_close_lock_on_closed_connection() {
    let server = Server::get();
    let (connection, name) = (client(server.port()).await, unique("closed"));
    let key = PostgresKey::of_name(&name);
    assert!(lock_on(&connection, key, Wait::No).await.unwrap());
    let pid = value(&connection, "select pg_backend_pid()").await.unwrap();
    value(&server.admin().await, &format!("select pg_terminate_backend({pid})")).await;
    let error = unlock_on(&connection, key).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert_eq!(lock_on(&connection, key, Wait::No).await.unwrap_err().kind(), ErrorKind::Unavailable);
    let locks = locks(server.options("next"));
    within("it is free", TIMEOUT, locks.mutex(&name).acquire()).await.unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn test_is_not_scoped_to_transaction() {
    let server = Server::get();
    let (client, name) = (client(server.port()).await, unique("outlives"));
    let key = PostgresKey::of_name(&name);
    client.batch_execute("begin").await.unwrap();
    assert!(lock_on(&client, key, Wait::For(ms(500))).await.unwrap());
    client.batch_execute("rollback").await.unwrap();
    let locks = locks(server.options("outlives"));
    assert!(locks.mutex(&name).try_acquire().await.unwrap().is_none());
    assert!(unlock_on(&client, key).await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn test_scoped_to_transaction_only() {
    let server = Server::get();
    let (mut client, name) = (client(server.port()).await, unique("scoped"));
    let key = PostgresKey::of_name(&name);
    let transaction = client.transaction().await.unwrap();
    assert!(lock_in(&transaction, key, Wait::No).await.unwrap());
    assert!(!lock_on(transaction.client(), key, Wait::No).await.unwrap(), "the transaction holds it");
    transaction.commit().await.unwrap();
    assert!(lock_on(&client, key, Wait::No).await.unwrap());
    unlock_on(&client, key).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn test_lock_on_rolled_back_and_committed_transaction() {
    let server = Server::get();
    let (mut client, name) = (client(server.port()).await, unique("ended"));
    let (key, locks) = (PostgresKey::of_name(&name), locks(server.options("ended")));
    for commit in [true, false] {
        let transaction = client.transaction().await.unwrap();
        assert!(lock_in(&transaction, key, Wait::Forever).await.unwrap());
        assert!(locks.mutex(&name).try_acquire().await.unwrap().is_none());
        if commit {
            transaction.commit().await.unwrap();
        } else {
            transaction.rollback().await.unwrap();
        }
        locks.mutex(&name).try_acquire().await.unwrap().expect("it is free").release().await.unwrap();
    }
}

/// Dropping a transaction rolls it back, which releases the lock.
#[tokio::test(flavor = "multi_thread")]
async fn test_lock_on_disposed_transaction() {
    let server = Server::get();
    let (mut client, name) = (client(server.port()).await, unique("disposed"));
    let (key, locks) = (PostgresKey::of_name(&name), locks(server.options("disposed")));
    for _ in 0..2 {
        let transaction = client.transaction().await.unwrap();
        assert!(lock_in(&transaction, key, Wait::Forever).await.unwrap());
        assert!(locks.mutex(&name).try_acquire().await.unwrap().is_none());
        drop(transaction);
        within("it is free", TIMEOUT, locks.mutex(&name).acquire()).await.unwrap().release().await.unwrap();
    }
}

/// Also covers the .NET library's `PostgresBehaviorTest`: a savepoint lets a transaction continue after a cancelled
/// wait.
#[tokio::test(flavor = "multi_thread")]
async fn test_statement_timeout_after_a_cancellation() {
    let server = Server::get();
    let (mut connection, name) = (client(server.port()).await, unique("cancelled"));
    let (key, locks, admin) = (PostgresKey::of_name(&name), locks(server.options("cancelled")), server.admin().await);
    let guard = locks.mutex(&name).acquire().await.unwrap();
    let cancel = connection.cancel_token();
    let pid = value(&connection, "select pg_backend_pid()").await.unwrap();
    let transaction = connection.transaction().await.unwrap();
    transaction.batch_execute("set local lock_timeout='1010ms';set local statement_timeout='30s'").await.unwrap();
    let wait = lock_in(&transaction, key, Wait::For(TIMEOUT));
    let cancelled = async {
        let sql = format!("select 1 from pg_locks where pid={pid} and not granted");
        eventually("it waits", || async { value(&admin, &sql).await.is_some() }).await;
        cancel.cancel_query(NoTls).await.unwrap();
    };
    let (waited, ()) = tokio::join!(wait, cancelled);
    let error = waited.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    for (setting, expected) in [("lock_timeout", "1010ms"), ("statement_timeout", "30s")] {
        let sql = format!("select current_setting('{setting}')");
        assert_eq!(value(transaction.client(), &sql).await.as_deref(), Some(expected));
    }
    guard.release().await.unwrap();
    assert!(lock_in(&transaction, key, Wait::No).await.unwrap(), "the transaction should still be usable");
    transaction.commit().await.unwrap();
}
