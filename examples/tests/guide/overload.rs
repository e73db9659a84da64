//! Runs the request handler of `docs/async.md`.

use crate::prelude::send_invoice;
use crate::rust_projects::{outcome_after_loss, outcome_without_server};

handler!();

#[tokio::test]
async fn handler_reports_a_conflict_only_if_pilotman_has_found_one() {
    let locks = Locks::memory();
    assert_eq!(handler(locks.clone(), 42).await, StatusCode::OK);
    let _holder = locks.mutex("send-invoice:42").acquire().await.unwrap();
    assert_eq!(handler(locks.clone(), 42).await, StatusCode::CONFLICT);

    locks.close().await;
    assert_eq!(handler(locks, 42).await, StatusCode::SERVICE_UNAVAILABLE);
}

#[tokio::test]
async fn handler_fails_after_the_work_only_if_the_lock_was_lost() {
    // This `send_invoice` lets the trouble happen during the work.
    use crate::rust_projects::send_invoice;
    handler!();

    let request = async |locks: &Locks| handler(locks.clone(), 42).await;
    assert_eq!(outcome_without_server(request).await, StatusCode::OK);
    assert_eq!(outcome_after_loss(request).await, StatusCode::SERVICE_UNAVAILABLE);
}
