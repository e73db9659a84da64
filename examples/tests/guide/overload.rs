//! Runs the request handler of `docs/async.md`.

use futures_util::FutureExt;

use crate::prelude::send_invoice;
use crate::rust_projects::{outcome_after_loss, outcome_without_server};

handler!();

/// tokio's time is paused, so the test decides which of the two timeouts ends first.
#[tokio::test(start_paused = true)]
async fn handler_reports_a_conflict_only_if_pilotman_has_found_one() {
    let locks = Locks::memory();
    assert_eq!(handler(locks.clone(), 42).await, StatusCode::OK);
    let _holder = locks.mutex("send-invoice:42").acquire().await.unwrap();

    // tokio's time stands still while this task doesn't yield.
    let mut request = Box::pin(handler(locks.clone(), 42));
    let status = (0..1000).find_map(|_| {
        std::thread::sleep(Duration::from_millis(10));
        request.as_mut().now_or_never()
    });
    assert_eq!(status, Some(StatusCode::CONFLICT));

    let mut request = Box::pin(handler(locks.clone(), 42));
    assert_eq!(request.as_mut().now_or_never(), None);
    tokio::time::advance(Duration::from_secs(2)).await;
    assert_eq!(request.await, StatusCode::SERVICE_UNAVAILABLE);
}

#[tokio::test]
async fn handler_fails_after_the_work_only_if_the_lock_was_lost() {
    // This `send_invoice` lets the trouble happen during the work.
    use crate::rust_projects::send_invoice;
    handler!();

    let request = async |locks: &Locks| handler(locks.clone(), 42).await;
    assert_eq!(outcome_without_server(request).await, StatusCode::OK);
    assert_eq!(outcome_after_loss(request).await, StatusCode::INTERNAL_SERVER_ERROR);
}
