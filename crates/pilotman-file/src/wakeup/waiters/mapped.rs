//! Accesses the waiter table through a shared memory mapping. Each entry is the key of a lock that has waiters, or 0.

use std::os::fd::OwnedFd;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU64, Ordering, fence};

use pilotman_core::unstable::logs;
use rustix::fs::{FallocateFlags, Stat};
use rustix::io::Errno;
use rustix::mm::{MapFlags, ProtFlags};

use super::{BUCKET_ENTRIES, BUCKETS, TABLE_BYTES};
use crate::disk::sys::check_file_size_limit;

/// A table that is mapped into memory.
#[derive(Debug)]
pub(super) struct MappedTable(NonNull<AtomicU64>);

// SAFETY: the memory is shared with other processes already, and accessed only as atomics.
#[allow(unsafe_code)]
unsafe impl Send for MappedTable {}
// SAFETY: as above.
#[allow(unsafe_code)]
unsafe impl Sync for MappedTable {}

impl MappedTable {
    pub(super) fn new(fd: &OwnedFd, stat: &Stat) -> Result<Self, Errno> {
        // The types of these fields depend on the architecture.
        let is_too_short = i128::from(stat.st_size) < TABLE_BYTES as i128;
        let lacks_blocks = i128::from(stat.st_blocks) * 512 < TABLE_BYTES as i128;
        if is_too_short {
            check_file_size_limit(TABLE_BYTES as u64)?;
        }
        // Allocate only if necessary: `fallocate` might wait for the file system's journal.
        if is_too_short || lacks_blocks {
            // `fallocate` never shrinks the file, so concurrent calls from several processes are safe.
            rustix::fs::fallocate(fd, FallocateFlags::empty(), 0, TABLE_BYTES as u64)?;
        }
        // SAFETY: the mapping is new, the kernel chooses its address, and the file is at least `TABLE_BYTES` long.
        #[allow(unsafe_code)]
        let memory = unsafe {
            rustix::mm::mmap(
                std::ptr::null_mut(),
                TABLE_BYTES,
                ProtFlags::READ | ProtFlags::WRITE,
                MapFlags::SHARED,
                fd,
                0,
            )?
        };
        NonNull::new(memory.cast()).map(Self).ok_or(Errno::NOMEM)
    }

    fn bucket(&self, key: u64) -> &[AtomicU64] {
        let bucket = (key >> 32) as usize % BUCKETS;
        // SAFETY: the mapping has BUCKETS × BUCKET_ENTRIES atomics, is aligned to a page, lives as long as `self`, and
        // every process accesses it as atomics only. Any bit pattern is a valid u64.
        #[allow(unsafe_code)]
        unsafe {
            std::slice::from_raw_parts(self.0.as_ptr().add(bucket * BUCKET_ENTRIES), BUCKET_ENTRIES)
        }
    }

    /// Records that the lock with this key has waiters.
    pub(super) fn mark(&self, key: u64) {
        let bucket = self.bucket(key);
        let is_recorded = bucket.iter().any(|entry| entry.load(Ordering::SeqCst) == key)
            || bucket.iter().any(|entry| entry.compare_exchange(0, key, Ordering::SeqCst, Ordering::SeqCst).is_ok());
        if !is_recorded {
            // The bucket is full, so evict an entry. The evicted lock's waiter then wakes only when its timer fires.
            bucket[key as usize % BUCKET_ENTRIES].store(key, Ordering::SeqCst);
        }
        fence(Ordering::SeqCst);
    }

    /// Returns whether the key is present.
    pub(super) fn has(&self, key: u64) -> bool {
        self.bucket(key).iter().any(|entry| entry.load(Ordering::SeqCst) == key)
    }

    /// Removes the key, and returns whether it was present.
    pub(super) fn take(&self, key: u64) -> bool {
        // The caller has just unlocked the file, and other processes must see that before this reads the table. On x86,
        // the atomic instructions in the unlock system call ensure this order, and a memory fence would double the cost
        // of this function.
        if !cfg!(target_arch = "x86_64") {
            fence(Ordering::SeqCst);
        }
        let mut found = false;
        for entry in self.bucket(key) {
            if entry.load(Ordering::Relaxed) == key {
                found |= entry.compare_exchange(key, 0, Ordering::SeqCst, Ordering::SeqCst).is_ok();
            }
        }
        found
    }
}

impl Drop for MappedTable {
    fn drop(&mut self) {
        // SAFETY: the mapping was made by `new` and nothing borrowed from it outlives `self`.
        #[allow(unsafe_code)]
        if let Err(errno) = unsafe { rustix::mm::munmap(self.0.as_ptr().cast(), TABLE_BYTES) } {
            logs::debug!(%errno, "can't unmap the table of waiters");
        }
    }
}
