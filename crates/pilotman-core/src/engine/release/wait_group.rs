//! A wait group for in-flight operations.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::Notify;

/// Counts in-flight operations and wakes waiters when the count reaches zero.
#[derive(Debug, Default)]
pub(crate) struct WaitGroup {
    count: AtomicUsize,
    became_idle: Notify,
}

/// Counts as one in-flight operation until dropped.
pub(crate) struct Pending(Arc<WaitGroup>);

impl Drop for Pending {
    fn drop(&mut self) {
        if self.0.count.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.0.became_idle.notify_waiters();
        }
    }
}

impl WaitGroup {
    pub(crate) fn begin(self: &Arc<Self>) -> Pending {
        self.count.fetch_add(1, Ordering::AcqRel);
        Pending(self.clone())
    }

    /// Returns the number of in-flight operations.
    pub(crate) fn pending(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    /// Waits until the count is zero.
    pub(crate) async fn idle(&self) {
        loop {
            let mut became_idle = pin!(self.became_idle.notified());
            became_idle.as_mut().enable();
            if self.pending() == 0 {
                return;
            }
            became_idle.await;
        }
    }
}
