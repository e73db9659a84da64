//! Tests fence validation. The stand-in's tables have no transactions, so the tests of fenced writes need a real
//! server. They are in the `pilotman` crate.

use pilotman_core::{ErrorKind, Fence};
use pilotman_mssql::fence;
use pilotman_testkit_mssql::{Fault, SqlError};

use crate::common::{assert_error, connection, server};

#[tokio::test]
async fn invalid_fences_are_refused_before_a_statement() {
    let server = server();
    let mut client = connection(&server).await;
    let fence = |lock: &str, token| Fence::new(lock, "redis/mutex", token).unwrap();
    for (bad, kind, message) in [
        (fence(&"x".repeat(351), 1), ErrorKind::InvalidName, "350 characters"),
        (fence("invoice ", 1), ErrorKind::InvalidName, "ends with a space"),
        (fence("invoice", 1 << 63), ErrorKind::Misconfigured, "too large"),
    ] {
        let error = fence::admit(&mut client, &bad).await.unwrap_err();
        assert_error(&error, kind, &[message]);
        assert_eq!(error.lock(), Some(bad.lock()));
    }
    assert!(server.unknown_statements().is_empty());
}

/// In a `SNAPSHOT` transaction, a read without a table hint misses the fence that a newer holder has just committed.
#[test]
fn admit_never_reads_the_fence_from_a_snapshot() {
    let reads: Vec<_> = fence::ADMIT.split("FROM pilotman_fence").skip(1).collect();
    assert!(!reads.is_empty());
    for rest in reads {
        assert!(rest.starts_with(" WITH (UPDLOCK, SERIALIZABLE)"), "{rest}");
    }
}

#[tokio::test]
async fn snapshot_conflict_asks_to_run_the_transaction_again() {
    let server = server();
    let mut client = connection(&server).await;
    server.fault("pilotman_fence", Fault::Error(SqlError::new(3960, "update conflict")));
    let error = fence::admit(&mut client, &Fence::new("invoice", "redis/mutex", 1).unwrap()).await.unwrap_err();
    assert_error(&error, ErrorKind::Deadlock, &["run the transaction again"]);
}
