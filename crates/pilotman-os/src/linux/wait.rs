//! The state that a waiter shares with the *lock thread*, the background thread that wakes waiters.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};

use pilotman_core::unstable::lock;

/// A waiter's table entry, waker and blockers.
#[derive(Debug)]
pub(crate) struct TableWait {
    /// The index of the waiter's entry in the lock table.
    pub(super) entry: u32,
    notified: AtomicBool,
    waker: Mutex<Option<Waker>>,
    /// The other processes that hold or wait for the same lock, as `TableEntry::owner` values.
    blockers: Mutex<Vec<u64>>,
}

impl TableWait {
    pub(super) fn new(entry: u32) -> Self {
        Self { entry, notified: AtomicBool::new(false), waker: Mutex::default(), blockers: Mutex::default() }
    }

    /// Replaces the blockers. Returns whether they changed.
    pub(super) fn set_blockers(&self, blockers: Vec<u64>) -> bool {
        let mut known = lock(&self.blockers);
        let changed = *known != blockers;
        *known = blockers;
        changed
    }

    pub(super) fn blockers(&self) -> Vec<u64> {
        lock(&self.blockers).clone()
    }

    /// Wakes the waiter for another attempt.
    pub(super) fn notify(&self) {
        self.notified.store(true, Ordering::SeqCst);
        let waker = lock(&self.waker).take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    pub(super) fn poll(&self, cx: &Context<'_>) -> Poll<()> {
        *lock(&self.waker) = Some(cx.waker().clone());
        if self.notified.swap(false, Ordering::SeqCst) { Poll::Ready(()) } else { Poll::Pending }
    }
}
