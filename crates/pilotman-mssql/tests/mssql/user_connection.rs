//! Tests locking on caller-supplied connections and transactions.

use std::time::{Duration, Instant};

use pilotman_core::{ErrorKind, NameRule};
use pilotman_mssql::{Wait, lock_in, lock_on, resource_name, unlock_on};

use crate::common::{assert_error, assert_no_locks, connection, has_holders_and_waiters, locks, server, until};

#[tokio::test]
async fn lock_ends_with_its_transaction() {
    let server = server();
    let (mut client, locks) = (connection(&server).await, locks(&server));
    let name = resource_name("m", NameRule::DotNet).unwrap();
    for commits in [true, false] {
        client.begin_transaction().await.unwrap();
        assert!(lock_in(&mut client, &name, Wait::No).await.unwrap());
        assert!(locks.mutex("m").try_acquire().await.unwrap().is_none());
        if commits {
            client.commit_transaction().await.unwrap();
        } else {
            client.rollback_transaction().await.unwrap();
        }
        locks.mutex("m").try_acquire().await.unwrap().unwrap().release().await.unwrap();
    }
    assert_no_locks(&server).await;
}

#[tokio::test]
async fn wait_timeout_has_millisecond_precision_in_real_time() {
    let server = server();
    let (mut client, locks) = (connection(&server).await, locks(&server));
    let guard = locks.mutex("m").acquire().await.unwrap();
    client.begin_transaction().await.unwrap();
    let start = Instant::now();
    assert!(!lock_in(&mut client, "m", Wait::For(Duration::from_millis(300))).await.unwrap());
    assert!(start.elapsed() >= Duration::from_millis(290) && start.elapsed() < Duration::from_secs(5));
    guard.release().await.unwrap();
    assert!(lock_in(&mut client, "m", Wait::Forever).await.unwrap());
    client.rollback_transaction().await.unwrap();
    assert_no_locks(&server).await;
}

#[tokio::test]
async fn invalid_calls_are_refused() {
    let server = server();
    let mut client = connection(&server).await;
    // `lock_in` fails before a transaction begins, and after it has ended.
    assert_error(
        &lock_in(&mut client, "m", Wait::No).await.unwrap_err(),
        ErrorKind::Misconfigured,
        &["has no transaction"],
    );
    client.begin_transaction().await.unwrap();
    client.rollback_transaction().await.unwrap();
    let error = lock_in(&mut client, "m", Wait::Forever).await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["it has ended", "lock_on"]);
    assert!(error.has_no_effect() && error.lock() == Some("m"));
    for bad in ["", &"x".repeat(256)] {
        assert_error(
            &lock_on(&mut client, bad, Wait::No).await.unwrap_err(),
            ErrorKind::InvalidName,
            &["255", "resource_name"],
        );
    }
    let error = lock_on(&mut client, "m", Wait::For(Duration::from_secs(1 << 40))).await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["longer than SQL Server can wait"]);
    assert_no_locks(&server).await;
}

/// Corresponds to DistributedLock's `TestReAcquireLockOnSameConnection` and `TestScopedToTransactionOnly`.
#[tokio::test]
async fn connection_does_not_wait_for_itself() {
    let server = server();
    let mut client = connection(&server).await;
    client.begin_transaction().await.unwrap();
    assert!(lock_in(&mut client, "m", Wait::No).await.unwrap());
    assert!(!lock_in(&mut client, "m", Wait::No).await.unwrap());
    assert!(!lock_on(&mut client, "m", Wait::No).await.unwrap(), "the connection got the lock twice");
    for wait in [Wait::Forever, Wait::For(Duration::from_millis(50))] {
        assert_error(&lock_in(&mut client, "m", wait).await.unwrap_err(), ErrorKind::Deadlock, &["wait for itself"]);
        assert_error(&lock_on(&mut client, "m", wait).await.unwrap_err(), ErrorKind::Deadlock, &["wait for itself"]);
    }
    client.commit_transaction().await.unwrap();
    assert!(lock_on(&mut client, "m", Wait::No).await.unwrap());
    assert!(!lock_on(&mut client, "m", Wait::No).await.unwrap());
    assert!(unlock_on(&mut client, "m").await.unwrap());
    assert!(!unlock_on(&mut client, "m").await.unwrap());
    assert_no_locks(&server).await;
}

/// With `XACT_ABORT`, any error rolls back the transaction, so releasing a lock that is not held must not raise an
/// error.
#[tokio::test]
async fn release_of_a_free_lock_keeps_the_transaction() {
    let server = server();
    let mut client = connection(&server).await;
    client.simple_query("SET XACT_ABORT ON").await.unwrap().into_results().await.unwrap();
    client.begin_transaction().await.unwrap();
    assert!(lock_in(&mut client, "m", Wait::No).await.unwrap());
    assert!(!unlock_on(&mut client, "n").await.unwrap());
    assert!(has_holders_and_waiters(&server, "m", 1, 0), "{:?}", server.locks());
    client.commit_transaction().await.unwrap();
    assert_no_locks(&server).await;
}

/// Corresponds to DistributedLock's `TestIsNotScopedToTransaction` and `TestCloseLockOnClosedConnection`.
#[tokio::test]
async fn lock_ends_with_its_connection() {
    let server = server();
    let (mut client, locks) = (connection(&server).await, locks(&server));
    client.begin_transaction().await.unwrap();
    assert!(lock_on(&mut client, "m", Wait::No).await.unwrap());
    client.rollback_transaction().await.unwrap();
    assert!(locks.mutex("m").try_acquire().await.unwrap().is_none());
    client.close().await.unwrap();
    until("the lock is free", || has_holders_and_waiters(&server, "m", 0, 0)).await;
    let mut client = connection(&server).await;
    server.kill_all();
    let error = lock_on(&mut client, "m", Wait::No).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert_no_locks(&server).await;
}

/// Corresponds to DistributedLock's `TestDeadlockDetection`.
#[tokio::test]
async fn deadlock_is_reported() {
    let server = server();
    let (mut one, mut other) = (connection(&server).await, connection(&server).await);
    assert!(lock_on(&mut one, "a", Wait::No).await.unwrap());
    assert!(lock_on(&mut other, "b", Wait::No).await.unwrap());
    let deadlock = async {
        let one = async {
            let locked = lock_on(&mut one, "b", Wait::Forever).await;
            if locked.is_err() {
                assert!(unlock_on(&mut one, "a").await.unwrap());
            }
            locked
        };
        let other = async {
            let locked = lock_on(&mut other, "a", Wait::Forever).await;
            if locked.is_err() {
                assert!(unlock_on(&mut other, "b").await.unwrap());
            }
            locked
        };
        tokio::join!(one, other)
    };
    let both = crate::common::with_timeout("one of them fails", deadlock).await;
    let failed: Vec<_> = [both.0, both.1].into_iter().filter_map(Result::err).collect();
    assert_eq!(failed.len(), 1, "{failed:?}");
    assert_error(&failed[0], ErrorKind::Deadlock, &["deadlock", "same order"]);
}
