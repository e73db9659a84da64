//! Runs the request handler of `docs/async.md`.

use std::pin::pin;

use futures_util::poll;
use pilotman_testkit::servers::redis::Node;

use crate::prelude::send_invoice;

handler!();

#[tokio::test(start_paused = false)]
async fn handler_reports_a_conflict_only_for_a_taken_lock() {
    let locks = Locks::memory();
    assert_eq!(handler(locks.clone(), 42).await, StatusCode::OK);

    let _holder = locks.mutex("invoice:42").acquire().await.unwrap();
    let mut request = pin!(handler(locks.clone(), 42));
    assert!(poll!(&mut request).is_pending());
    // Not tokio's sleep, whose timer must not fire first on a busy machine.
    std::thread::sleep(Duration::from_millis(1050));
    assert_eq!(request.await, StatusCode::CONFLICT);
}
