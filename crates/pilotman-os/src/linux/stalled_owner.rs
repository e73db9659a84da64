//! Tracks how long a process has held a *latch* (the internal lock on a hash bucket of the table), to distinguish a
//! stopped process from a slow one.

use std::collections::HashMap;
use std::fmt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use pilotman_core::Error;
use pilotman_core::backend::BackendError;
use pilotman_core::unstable::lock;

/// How long one thread may hold a latch before its process is considered stopped rather than merely slow.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// An owner that hasn't been seen for this long is forgotten.
const FORGET_AFTER: Duration = Duration::from_secs(1);

/// For each bucket, the thread that held its latch when an attempt timed out. A single attempt gives up before
/// [`STALL_TIMEOUT`] has passed, so the latch's owner must be remembered between attempts.
#[derive(Default)]
pub(crate) struct StalledOwners {
    known: Mutex<HashMap<usize, StalledOwner>>,
    /// Whether `known` has entries, so that the common case can skip the mutex.
    has_entries: AtomicBool,
}

struct StalledOwner {
    thread: u32,
    first_seen: Instant,
    last_seen: Instant,
}

impl StalledOwners {
    /// Returns whether `error` is a latch timeout whose owner doesn't count as stopped yet. Records that owner.
    pub(super) fn tolerates(&self, bucket: usize, error: &Error) -> bool {
        stalled_thread(error).is_some_and(|thread| self.record(bucket, thread, Instant::now()))
    }

    /// Notes that `thread` holds the bucket's latch. Returns whether the thread was first seen holding it less than
    /// [`STALL_TIMEOUT`] ago.
    pub(super) fn record(&self, bucket: usize, thread: u32, now: Instant) -> bool {
        let mut known = lock(&self.known);
        known.retain(|_, owner| now.duration_since(owner.last_seen) < FORGET_AFTER);
        let owner = known.entry(bucket).or_insert(StalledOwner { thread, first_seen: now, last_seen: now });
        if owner.thread != thread {
            *owner = StalledOwner { thread, first_seen: now, last_seen: now };
        }
        owner.last_seen = now;
        self.has_entries.store(true, Ordering::Relaxed);
        now.duration_since(owner.first_seen) < STALL_TIMEOUT
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.has_entries.load(Ordering::Relaxed)
    }

    /// Forgets the stalled owner of a bucket's latch.
    pub(super) fn clear(&self, bucket: usize) {
        if self.has_entries.load(Ordering::Relaxed) {
            let mut known = lock(&self.known);
            known.remove(&bucket);
            self.has_entries.store(!known.is_empty(), Ordering::Relaxed);
        }
    }
}

/// A latch timeout. Contains the owning thread's id, or zero if the owner is a dying process.
#[derive(Debug)]
struct LatchTimeout(u32);

impl fmt::Display for LatchTimeout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            0 => f.write_str("its process still has running threads"),
            tid => write!(f, "thread {tid} holds the latch"),
        }
    }
}

impl std::error::Error for LatchTimeout {}

pub(super) fn latch_timeout(tid: u32) -> Error {
    let message = match tid {
        0 => "a process died while updating the lock table",
        _ => "a process was stopped while updating the lock table",
    };
    Error::rejected(message).with_source(LatchTimeout(tid)).with_advice("resume or kill that process")
}

/// Returns the thread that held the latch, if the error is a latch timeout.
pub(super) fn stalled_thread(error: &Error) -> Option<u32> {
    std::error::Error::source(error)?.downcast_ref::<LatchTimeout>().map(|timeout| timeout.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_is_stalled_only_after_holding_the_latch_continuously() {
        let start = Instant::now();
        let step = FORGET_AFTER / 2;
        let stalled_owners = StalledOwners::default();
        let record = |bucket, thread, steps| stalled_owners.record(bucket, thread, start + step * steps);
        assert!((0..4).all(|steps| record(7, 1, steps)) && !record(7, 1, 4) && !record(7, 1, 5));
        assert!(record(8, 1, 5), "each bucket is timed separately");
        assert!(record(7, 2, 5), "a new owner restarts the timer");
        assert!((6..9).all(|steps| record(7, 2, steps)));
        stalled_owners.clear(7);
        assert!(record(7, 2, 9), "the thread released the latch in between");
        assert!(record(7, 2, 12), "an owner that was not seen for a while is forgotten");
        for bucket in [7, 8] {
            stalled_owners.clear(bucket);
        }
        assert!(!stalled_owners.has_entries.load(Ordering::Relaxed));
    }
}
