//! Tests fence validation. The stand-in has no tables, so the tests of fenced writes need a real server. They are in
//! the `pilotman` crate.

use pilotman_core::{ErrorKind, Fence};
use pilotman_mssql::fence;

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
