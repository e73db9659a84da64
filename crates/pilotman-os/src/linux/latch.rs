//! Bucket latches. A latch is a futex lock, held for a fraction of a microsecond while a process reads or changes the
//! *chain*, the linked list of holds and waits in one hash bucket of the table. If the latch's owner dies, the next
//! owner repairs the chain.

use std::sync::MutexGuard;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use pilotman_core::backend::BackendError;
use pilotman_core::unstable::{lock, logs};
use pilotman_core::{Error, Result};
use rustix::fs::Timespec;
use rustix::io::Errno;
use rustix::thread::futex;

use super::layout::{Bucket, DIED, ENTRIES, TID, TableEntry, WAITERS};
use super::process::Process;
use super::stalled_owner::latch_timeout;

// Latch timeouts. A latch is held only briefly, unless its owner is stopped or starved of CPU.

/// The timeout for callers that retry anyway, and for shared threads that must not block.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_millis(2);
/// The timeout for a single attempt. An acquire is allowed to overrun the caller's timeout slightly, and this value is
/// well within that margin.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(20);
/// The timeout for operations whose failure is reported to the caller.
pub(super) const RELEASE_TIMEOUT: Duration = Duration::from_millis(500);

/// How often a thread that waits for a latch checks that the latch's owner still exists.
const OWNER_CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// How many times a thread spins on a busy latch before it sleeps.
const SPINS: u32 = 100;

/// A guard for a bucket latch. Dropping it releases the latch and sends the queued notifications.
pub(crate) struct Latched<'a> {
    pub(super) process: &'a Process,
    bucket: &'a Bucket,
    /// Where the search for a free entry starts.
    next_free: MutexGuard<'a, usize>,
    /// The processes to wake when the latch is released, as [`TableEntry::owner`] values.
    notify: Vec<u64>,
    /// The index of the last added entry.
    pub(super) added: u32,
}

/// The result of an attempt to take a latch.
enum LatchResult {
    /// The latch was taken. Contains `true` if its previous owner died, perhaps in the middle of a change.
    Taken(bool),
    /// Another process owns the latch. Contains the futex word.
    Owned(u32),
    /// The owner is dead, but a thread of its process may still be changing the chain.
    Dying,
}

impl Process {
    /// Takes the latch of a bucket. While this thread waits, the process's other threads can take other latches.
    #[inline]
    pub(super) fn latch<'a>(&'a self, bucket: &'a Bucket, timeout: Duration) -> Result<Latched<'a>> {
        let next_free = lock(&self.next_free);
        self.robust.begin(&bucket.latch);
        match bucket.latch.compare_exchange(0, self.tid, Ordering::SeqCst, Ordering::SeqCst) {
            Ok(_) => Ok(Latched { process: self, bucket, next_free, notify: Vec::new(), added: 0 }),
            Err(_) => self.wait_for(bucket, next_free, timeout),
        }
    }

    #[cold]
    fn wait_for<'a>(
        &'a self,
        bucket: &'a Bucket,
        mut next_free: MutexGuard<'a, usize>,
        timeout: Duration,
    ) -> Result<Latched<'a>> {
        let mut since = None;
        let mut waiters_bit = 0;
        loop {
            let result = self.try_latch(&bucket.latch, waiters_bit);
            if let LatchResult::Taken(abandoned) = result {
                let latched = Latched { process: self, bucket, next_free, notify: Vec::new(), added: 0 };
                if abandoned {
                    latched.rebuild();
                }
                return Ok(latched);
            }
            self.robust.end();
            drop(next_free);
            let waited = since.get_or_insert_with(Instant::now).elapsed();
            let Some(remaining) = timeout.checked_sub(waited) else {
                return Err(latch_timeout(if let LatchResult::Owned(word) = result { word & TID } else { 0 }));
            };
            match result {
                LatchResult::Owned(word) => self.sleep_on(&bucket.latch, word, remaining),
                _ => std::thread::sleep(Duration::from_micros(50)),
            }
            // Other processes may be sleeping on this latch, too. Take it with `WAITERS` set, so that releasing it
            // wakes one of them.
            waiters_bit = WAITERS;
            next_free = lock(&self.next_free);
            self.robust.begin(&bucket.latch);
        }
    }

    fn try_latch(&self, latch: &AtomicU32, waiters_bit: u32) -> LatchResult {
        if latch.compare_exchange(0, self.tid | waiters_bit, Ordering::SeqCst, Ordering::SeqCst).is_ok() {
            return LatchResult::Taken(false);
        }
        let mut spins = 0;
        loop {
            let word = latch.load(Ordering::SeqCst);
            let take = |waiters_bit: u32| {
                latch.compare_exchange(word, self.tid | waiters_bit, Ordering::SeqCst, Ordering::SeqCst).is_ok()
            };
            if word & TID != 0 {
                spins += 1;
                if spins > SPINS {
                    return LatchResult::Owned(word);
                }
                std::hint::spin_loop();
            } else if word & DIED == 0 {
                if take(waiters_bit) {
                    return LatchResult::Taken(false);
                }
            } else if !self.dead_members_have_stopped() {
                return LatchResult::Dying;
            } else if take(WAITERS) {
                return LatchResult::Taken(true);
            }
        }
    }

    /// Sleeps until the latch is released, or for a few milliseconds.
    fn sleep_on(&self, latch: &AtomicU32, word: u32, limit: Duration) {
        let expected = word | WAITERS;
        if word != expected && latch.compare_exchange(word, expected, Ordering::SeqCst, Ordering::SeqCst).is_err() {
            return;
        }
        let limit = limit.min(OWNER_CHECK_INTERVAL).max(Duration::from_micros(100));
        let limit = Timespec { tv_sec: 0, tv_nsec: i64::from(limit.subsec_nanos()) };
        let slept = futex::wait(latch, futex::Flags::empty(), expected, Some(&limit));
        if slept == Err(Errno::TIMEDOUT) && self.is_orphan(word & TID) {
            // The kernel marks a process's latches as abandoned when its lock thread ends, because that thread owns the
            // robust futex list. This latch was missed: another thread of the dying process took it just afterwards.
            let _ = latch.compare_exchange(expected, DIED | WAITERS, Ordering::SeqCst, Ordering::SeqCst);
        }
    }

    /// Returns whether `tid` belongs to no living process of the table, and no dead process still has running threads.
    fn is_orphan(&self, tid: u32) -> bool {
        self.table.members.iter().all(|member| member.word.load(Ordering::SeqCst) & TID != tid)
            && self.dead_members_have_stopped()
    }
}

impl Latched<'_> {
    /// Returns the indexes of the entries in the chain.
    pub(super) fn entries(&self) -> Result<Vec<u32>> {
        let mut found = Vec::new();
        self.each(|index, _| {
            found.push(index);
            true
        })?;
        Ok(found)
    }

    /// Calls `visit` with each entry, until a call returns `false`. `visit` is allowed to remove its entry from the
    /// chain.
    pub(super) fn each(&self, mut visit: impl FnMut(u32, &TableEntry) -> bool) -> Result<()> {
        // A link is the index of an entry plus one. Zero ends the chain.
        let mut link_value = self.bucket.head.load(Ordering::Relaxed);
        for _ in 0..=ENTRIES {
            let Some(index) = link_value.checked_sub(1) else { return Ok(()) };
            let Some(entry) = self.process.entry(index) else { break };
            link_value = entry.next.load(Ordering::Relaxed);
            if !visit(index, entry) {
                return Ok(());
            }
        }
        // Only a write by another program can cause a cycle or a bad index.
        self.rebuild();
        Err(Error::rejected("the lock table was damaged, and has been repaired"))
    }

    /// Rebuilds the chain from the entries that name this bucket.
    fn rebuild(&self) {
        let number = self.bucket_number();
        let mut head = 0;
        for (index, entry) in self.process.table.used().iter().enumerate() {
            if entry.bucket.load(Ordering::SeqCst) == number && entry.owner.load(Ordering::SeqCst) != 0 {
                entry.next.store(head, Ordering::Relaxed);
                head = index as u32 + 1;
            }
        }
        self.bucket.head.store(head, Ordering::SeqCst);
    }

    /// Returns the index of this bucket plus one, as stored in its entries.
    fn bucket_number(&self) -> u32 {
        let first = &raw const self.process.table.buckets as usize;
        ((&raw const *self.bucket as usize - first) / size_of::<Bucket>()) as u32 + 1
    }

    /// Claims a free entry, which is in no chain yet.
    pub(super) fn claim(&mut self) -> Option<u32> {
        for step in 0..ENTRIES {
            let index = (*self.next_free + step) % ENTRIES;
            let entry = &self.process.table.entries[index];
            let first_unused = &self.process.table.header.first_unused.0;
            if first_unused.load(Ordering::Relaxed) <= index as u32 {
                first_unused.fetch_max(index as u32 + 1, Ordering::SeqCst);
            }
            if entry.owner.load(Ordering::Relaxed) == 0
                && entry.owner.compare_exchange(0, self.process.owner, Ordering::SeqCst, Ordering::SeqCst).is_ok()
            {
                *self.next_free = (index + 1) % ENTRIES;
                return Some(index as u32);
            }
        }
        None
    }

    /// Adds a fully initialized entry to the chain.
    pub(super) fn link(&self, index: u32, entry: &TableEntry) {
        entry.bucket.store(self.bucket_number(), Ordering::SeqCst);
        entry.next.store(self.bucket.head.load(Ordering::Relaxed), Ordering::SeqCst);
        self.bucket.head.store(index + 1, Ordering::SeqCst);
    }

    /// Removes an entry from the chain and frees it.
    pub(super) fn remove(&mut self, index: u32) -> Result<()> {
        let Some(entry) = self.process.entry(index) else { return Ok(()) };
        let owner = entry.owner.load(Ordering::SeqCst);
        let next = entry.next.load(Ordering::Relaxed);
        let head = &self.bucket.head;
        if head.load(Ordering::Relaxed) == index + 1 {
            head.store(next, Ordering::SeqCst);
        } else {
            self.each(|_, previous| {
                let found = previous.next.load(Ordering::Relaxed) == index + 1;
                if found {
                    previous.next.store(next, Ordering::SeqCst);
                }
                !found
            })?;
        }
        entry.bucket.store(0, Ordering::SeqCst);
        // Clear the owner only if it is unchanged: from here on, a sweep for dead processes may free the entry, and
        // another process may claim it.
        let _ = entry.owner.compare_exchange(owner, 0, Ordering::SeqCst, Ordering::SeqCst);
        *self.next_free = index as usize;
        Ok(())
    }

    /// Arranges for the process `owner` to be woken when the latch is released.
    pub(super) fn notify(&mut self, owner: u64) {
        self.notify.push(owner);
    }
}

impl Drop for Latched<'_> {
    fn drop(&mut self) {
        let word = self.bucket.latch.swap(0, Ordering::SeqCst);
        if word & WAITERS != 0
            && let Err(errno) = futex::wake(&self.bucket.latch, futex::Flags::empty(), 1)
        {
            logs::debug!(%errno, "can't wake a latch waiter; it will retry after its timeout");
        }
        self.process.robust.end();
        for owner in self.notify.drain(..) {
            self.process.wake_owner(owner);
        }
    }
}
