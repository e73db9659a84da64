//! Tracks the locks that the server may keep after this process has exited.
//!
//! A session can't set the server's TCP keepalive. If the network is down, the server misses the end of the connection,
//! and only a `KILL` frees its locks within hours. The tries to send one end with the process.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use pilotman_core::backend::Finding;

/// Counts a session's grants whose release the server hasn't confirmed.
#[derive(Default)]
pub(crate) struct HoldCount {
    count: AtomicUsize,
    has_session_ended: AtomicBool,
}

impl HoldCount {
    pub(crate) fn note_grant(&self) {
        self.count.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn note_releases(&self, count: usize) {
        self.count.fetch_sub(count, Ordering::Relaxed);
    }

    /// Records that the server's side of the session has ended.
    pub(crate) fn note_end(&self) {
        self.has_session_ended.store(true, Ordering::Relaxed);
    }

    fn may_have_locks(&self) -> bool {
        self.count.load(Ordering::Relaxed) > 0 && !self.has_session_ended.load(Ordering::Relaxed)
    }
}

/// The counts of the open sessions, and of lost ones that may still have locks, with their connection ids.
#[derive(Default)]
pub(crate) struct HoldCounts(Mutex<Vec<(u64, Arc<HoldCount>)>>);

impl HoldCounts {
    /// Returns the count for a new session.
    pub(crate) fn register(&self, id: u64) -> Arc<HoldCount> {
        let mut counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        counts.retain(|(_, count)| Arc::strong_count(count) > 1 || count.may_have_locks());
        let count = Arc::<HoldCount>::default();
        counts.push((id, count.clone()));
        count
    }

    /// Names the sessions as `status` does, so that the reader doesn't break the lock of a later holder.
    pub(crate) fn warning(&self) -> Option<Finding> {
        let counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let with_locks = counts.iter().filter(|(_, count)| count.may_have_locks());
        let holders: Vec<_> = with_locks.map(|(id, _)| format!("connection {id}")).collect();
        if holders.is_empty() {
            return None;
        }
        let text = "the server may keep this process's locks until its TCP keepalive fails, by default for two hours";
        let holders = holders.join(" or ");
        let advice = format!("if `pilotman status NAME` still shows {holders}, run `pilotman release --force NAME`");
        Some(Finding::warning("vanished clients", text).advice(advice))
    }
}
