//! Accesses the waiter table with `pread` and `pwrite`. On a full disk these calls just fail, whereas a write to a
//! memory mapping would kill the process.
//!
//! If two processes write at the same time, an entry may be lost. That causes a late wake-up.

use std::os::fd::OwnedFd;

use pilotman_core::unstable::logs;

use super::{BUCKET_ENTRIES, BUCKETS};
use crate::disk::sys::write_at;

const ENTRY_BYTES: usize = size_of::<u64>();

/// A table that is read and written by system calls. Each entry is the key of a lock that has waiters, or 0.
#[derive(Debug)]
pub(super) struct FileTable(OwnedFd);

impl FileTable {
    pub(super) fn new(fd: OwnedFd) -> Self {
        Self(fd)
    }

    /// Returns the offset and the entries of a key's bucket. Entries beyond the end of the file are free.
    fn bucket(&self, key: u64) -> (u64, [u64; BUCKET_ENTRIES]) {
        let start = ((key >> 32) as usize % BUCKETS * BUCKET_ENTRIES * ENTRY_BYTES) as u64;
        let mut bytes = [0; BUCKET_ENTRIES * ENTRY_BYTES];
        if let Err(errno) = rustix::io::pread(&self.0, &mut bytes, start) {
            logs::debug!(%errno, "can't read the table of waiters; they rely on their timers");
        }
        let (entries, _) = bytes.as_chunks::<ENTRY_BYTES>();
        let mut bucket = [0; BUCKET_ENTRIES];
        for (entry, bytes) in bucket.iter_mut().zip(entries) {
            *entry = u64::from_ne_bytes(*bytes);
        }
        (start, bucket)
    }

    fn write(&self, start: u64, index: usize, value: u64) {
        if let Err(errno) = write_at(&self.0, &value.to_ne_bytes(), start + (index * ENTRY_BYTES) as u64) {
            logs::debug!(%errno, "can't write the table of waiters; they rely on their timers");
        }
    }

    /// Records that the lock with this key has waiters.
    pub(super) fn mark(&self, key: u64) {
        let (start, bucket) = self.bucket(key);
        if !bucket.contains(&key) {
            // If the bucket is full, evict an entry. The waiters of the evicted lock fall back on their timers.
            let free = bucket.iter().position(|entry| *entry == 0);
            self.write(start, free.unwrap_or(key as usize % BUCKET_ENTRIES), key);
        }
    }

    /// Returns whether the lock with this key is marked as having waiters.
    pub(super) fn has(&self, key: u64) -> bool {
        self.bucket(key).1.contains(&key)
    }

    /// Removes the key, and returns whether it was present.
    pub(super) fn take(&self, key: u64) -> bool {
        let (start, bucket) = self.bucket(key);
        let found: Vec<usize> = (0..BUCKET_ENTRIES).filter(|index| bucket[*index] == key).collect();
        for index in &found {
            self.write(start, *index, 0);
        }
        !found.is_empty()
    }
}
