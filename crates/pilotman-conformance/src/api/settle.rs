//! Tells when a new waiter has joined a queue.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The value of [`settle_time`] in milliseconds: the maximum over all backends in this program.
static SETTLE_MILLIS: AtomicU64 = AtomicU64::new(120);

/// Returns how long the suite gives a new waiter to join the queue.
pub(crate) fn settle_time() -> Duration {
    Duration::from_millis(SETTLE_MILLIS.load(Ordering::Relaxed))
}

pub(crate) fn raise_settle_time(time: Duration) {
    SETTLE_MILLIS.fetch_max(u64::try_from(time.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
}

/// Runs `work`, and calls `notify` once it has been polled.
pub(super) async fn after_first_poll<T>(work: impl Future<Output = T>, notify: impl FnOnce()) -> T {
    let (mut work, mut notify) = (std::pin::pin!(work), Some(notify));
    std::future::poll_fn(|cx| {
        let poll = work.as_mut().poll(cx);
        if let Some(notify) = notify.take() {
            notify();
        }
        poll
    })
    .await
}
