//! The layout of the shared lock table. The table contains only atomics, so a faulty process can corrupt locks but
//! can't cause undefined behaviour in other processes.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

/// The maximum number of processes that use a table.
pub(crate) const MEMBERS: usize = 2048;
/// The number of hash buckets, each with a chain of entries.
pub(crate) const BUCKETS: usize = 4096;
/// The maximum number of holds and waits.
pub(crate) const ENTRIES: usize = 32_768;
/// The maximum length of a lock name stored for display.
pub(crate) const NAME_BYTES: usize = 104;

/// The maximum length of a process's labels (such as `deploy=blue`), in bytes.
pub(crate) const LABEL_BYTES: usize = 28;

/// Identifies a file as a table of this layout.
pub(crate) const MAGIC: u64 = u64::from_le_bytes(*b"pltmn-o1");

/// Bits of a futex word, as defined by the kernel.
pub(crate) const TID: u32 = 0x3fff_ffff;
pub(crate) const DIED: u32 = 0x4000_0000;
pub(crate) const WAITERS: u32 = 0x8000_0000;

/// States of an entry.
pub(crate) const HELD: u32 = 1;
pub(crate) const WAITING: u32 = 2;
/// The waiter was notified that it can try again.
pub(crate) const NOTIFIED: u32 = 3;

/// Kinds of an entry.
pub(crate) const MUTEX: u32 = 1;
pub(crate) const READ: u32 = 2;
pub(crate) const WRITE: u32 = 3;
pub(crate) const PERMIT: u32 = 4;

#[repr(C)]
pub(crate) struct Layout {
    pub(crate) header: Header,
    pub(crate) members: [Member; MEMBERS],
    pub(crate) buckets: [Bucket; BUCKETS],
    pub(crate) entries: [TableEntry; ENTRIES],
}

#[repr(C, align(4096))]
pub(crate) struct Header {
    pub(crate) magic: AtomicU64,
    /// The kernel's boot id at the time when the table was created or reset. A reboot invalidates the table's contents.
    pub(crate) boot: AtomicU64,
    /// The PID namespace of the process ids in the table.
    pub(crate) pid_namespace: AtomicU64,
    /// The last fencing token of any lock in the table.
    pub(crate) token: CachePadded<AtomicU64>,
    /// The last queue position assigned to a waiter.
    pub(crate) last_queue_position: CachePadded<AtomicU64>,
    /// The high-water mark: entries from this index on have never been used, and scans skip them.
    pub(crate) first_unused: CachePadded<AtomicU32>,
    /// 1 once a process has found no hold in any table that was removed from this path. Until then, each process that
    /// joins looks for such tables.
    pub(crate) has_all_holds: AtomicU32,
}

impl Layout {
    /// Returns the entries that have ever been used.
    pub(crate) fn used(&self) -> &[TableEntry] {
        let used = self.header.first_unused.0.load(Ordering::SeqCst) as usize;
        &self.entries[..used.min(ENTRIES)]
    }
}

/// A value in its own cache line.
#[repr(C, align(64))]
pub(crate) struct CachePadded<T>(pub(crate) T);

/// The slot of one process that uses the table.
#[repr(C, align(64))]
pub(crate) struct Member {
    /// The futex word, which holds the id of the process's *lock thread* (see `thread.rs`), or zero if the slot is
    /// free. The kernel sets `DIED` when the thread ends.
    pub(crate) word: AtomicU32,
    /// The futex on which the lock thread sleeps. To make that thread check the table, increment and wake this futex.
    pub(crate) inbox: AtomicU32,
    /// How many processes have occupied this slot so far.
    pub(crate) generation: AtomicU32,
    pub(crate) pid: AtomicU32,
    /// The process's start time in clock ticks, used to detect pid reuse.
    pub(crate) start: AtomicU64,
    /// The process's effective user id.
    pub(crate) user: AtomicU32,
    /// The id of the thread that claimed this slot. It is set before the other fields, and cleared after them.
    pub(crate) claimed: AtomicU32,
    /// The value of `generation` when the labels were written. If the two differ, the labels belong to an earlier
    /// process. That happens if the process that now occupies the slot has no labels.
    pub(crate) labels_generation: AtomicU32,
    /// The labels of the process, padded with zeros.
    pub(crate) labels: [AtomicU32; LABEL_BYTES / 4],
}

impl Member {
    /// Stores up to [`LABEL_BYTES`] bytes of the process's labels.
    pub(crate) fn set_labels(&self, labels: &str) {
        let mut bytes = [0; LABEL_BYTES];
        let length = labels.len().min(LABEL_BYTES);
        bytes[..length].copy_from_slice(&labels.as_bytes()[..length]);
        for (word, bytes) in self.labels.iter().zip(bytes.as_chunks().0) {
            word.store(u32::from_le_bytes(*bytes), Ordering::Relaxed);
        }
        self.labels_generation.store(self.generation.load(Ordering::SeqCst), Ordering::Release);
    }

    /// Returns the labels of the process, which may be empty.
    pub(crate) fn labels(&self) -> String {
        if self.labels_generation.load(Ordering::Acquire) != self.generation.load(Ordering::SeqCst) {
            return String::new();
        }
        let bytes: Vec<u8> = self.labels.iter().flat_map(|word| word.load(Ordering::Relaxed).to_le_bytes()).collect();
        String::from_utf8_lossy(&bytes).trim_end_matches('\0').to_owned()
    }
}

/// A linked list of entries (a *chain*), and the futex lock that guards it (the *latch*).
#[repr(C)]
pub(crate) struct Bucket {
    pub(crate) latch: AtomicU32,
    /// The index of the first entry plus one, or zero if the chain is empty.
    pub(crate) head: AtomicU32,
}

/// A hold or a wait.
#[repr(C, align(64))]
pub(crate) struct TableEntry {
    /// The owning member's generation (high 32 bits) and index plus one (low 32 bits), or zero if the entry is free.
    pub(crate) owner: AtomicU64,
    /// The index of the chain's next entry plus one, or zero at the end of the chain.
    pub(crate) next: AtomicU32,
    /// The index of its bucket plus one, or zero if the entry is in no chain.
    pub(crate) bucket: AtomicU32,
    /// A hash that identifies the lock.
    pub(crate) key: [AtomicU64; 2],
    pub(crate) kind: AtomicU32,
    pub(crate) state: AtomicU32,
    /// The token of a hold, or the queue position of a wait.
    pub(crate) token: AtomicU64,
    /// Milliseconds since 1970 at which the hold began. For a wait, the time of its last attempt.
    pub(crate) since: AtomicU64,
    /// The attempt's id, high 64 bits first.
    pub(crate) attempt: [AtomicU64; 2],
    /// The length of `name`, in bytes.
    pub(crate) length: AtomicU32,
    /// Holds any value. Releases up to 0.2.0 write it.
    _unused: AtomicU32,
    pub(crate) name: [AtomicU64; NAME_BYTES / 8],
}

const _: () = {
    assert!(size_of::<Member>() == 64);
    assert!(size_of::<Bucket>() == 8);
    assert!(size_of::<TableEntry>() == 192);
    assert!(size_of::<Layout>().is_multiple_of(4096));
};
