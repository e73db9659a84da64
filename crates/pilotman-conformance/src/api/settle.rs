//! Tells when a new waiter has joined a queue.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use pilotman_core::blocking::CancelToken;

/// The value of [`settle_time`] in milliseconds: the maximum over all backends in this program.
static SETTLE_MILLIS: AtomicU64 = AtomicU64::new(120);

/// Returns how long the suite gives a new waiter to join the queue.
pub(crate) fn settle_time() -> Duration {
    Duration::from_millis(SETTLE_MILLIS.load(Ordering::Relaxed))
}

pub(crate) fn raise_settle_time(time: Duration) {
    SETTLE_MILLIS.fetch_max(u64::try_from(time.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
}

/// Waits until the blocking call that got the new `token` has been polled, and so has its place in the queue of this
/// process. The call then registers with the token, which only the token's `Debug` output shows. A call that returns at
/// once never registers, so this gives up after a while.
pub(super) fn wait_for_first_poll(token: &CancelToken) {
    let unused = format!("{:?}", CancelToken::new());
    let start = Instant::now();
    while format!("{token:?}") == unused && start.elapsed() < Duration::from_secs(2) {
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Runs `work`, and calls `notify` once it has been polled.
pub(super) async fn after_first_poll<T>(work: impl Future<Output = T>, notify: impl FnOnce()) -> T {
    let mut work = std::pin::pin!(work);
    let mut notify = Some(notify);
    std::future::poll_fn(|cx| {
        let poll = work.as_mut().poll(cx);
        if let Some(notify) = notify.take() {
            notify();
        }
        poll
    })
    .await
}
