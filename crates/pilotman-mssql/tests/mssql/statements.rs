//! Tests the statements that sessions send, and the errors that they get.

use pilotman_core::ErrorKind;
use pilotman_testkit_mssql::{Fault, SqlError};

use crate::common::{assert_no_locks, locks, server, until};

/// A session releases many holds with few round trips.
#[tokio::test]
async fn many_holds_are_released_together() {
    let server = server();
    let locks = locks(&server);
    let mut guards = Vec::new();
    for number in 0..100 {
        // A slow wait would open a second session to probe the server.
        guards.push(locks.mutex(format!("m{number}")).try_acquire().await.unwrap().unwrap());
    }
    assert_eq!(server.sessions().len(), 1);
    server.clear_statements();
    // Otherwise a slow thread might drop each guard only after the previous release has ended.
    server.freeze();
    drop(guards);
    server.thaw();
    assert_no_locks(&server).await;
    let releases = server.statements().iter().filter(|statement| statement.text.contains("sp_releaseapplock")).count();
    assert!((1..=50).contains(&releases), "{releases}");
}

/// Server error numbers map to the matching `ErrorKind`.
#[tokio::test]
async fn server_errors_map_to_the_right_kind() {
    let server = server();
    let (locks, other) = (locks(&server), locks(&server));
    for (error, kind) in [
        (SqlError::new(1205, "deadlock"), ErrorKind::Deadlock),
        (SqlError::new(229, "no"), ErrorKind::Misconfigured),
        (SqlError::new(8152, "odd"), ErrorKind::Unavailable),
    ] {
        server.fault("sp_getapplock", Fault::Error(error));
        assert_eq!(locks.mutex("m").try_acquire().await.unwrap_err().kind(), kind);
        other.mutex("m").acquire().await.unwrap().release().await.unwrap();
    }
    assert_no_locks(&server).await;
}

/// An open transaction would keep row versions and delay log truncation.
#[tokio::test]
async fn holders_and_waiters_keep_no_transaction_open() {
    let server = server();
    let (one, other) = (locks(&server), locks(&server));
    let guard = one.mutex("m").fenced().unwrap().acquire().await.unwrap();
    let wait = tokio::spawn(async move { crate::common::token(&other).await });
    until("the second client waits", || server.locks().iter().any(|row| !row.granted)).await;
    assert!(server.sessions().iter().all(|session| session.transactions == 0));
    guard.release().await.unwrap();
    wait.await.unwrap().unwrap();
}
