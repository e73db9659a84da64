//! A table of waiters that all processes of a user share. A release reads it to learn whether it must wake anybody.
//!
//! The table is a file in the lock directory. It contains only hints: a missing or stale entry causes a late or
//! needless wake-up, but never breaks mutual exclusion. It is mapped into memory if that is safe, and otherwise
//! accessed by system calls. Both methods see the same entries.
//!
//! Truncating a mapped file kills its users with `SIGBUS`, and so can a full disk on xfs and overlayfs. So the table is
//! used only if no other user can write to it, and is mapped only on ext2 to ext4 and tmpfs. Without a table, each
//! release causes a file event.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::atomic::AtomicU64;

use pilotman_core::clock::Time;
use pilotman_core::unstable::logs;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use crate::disk::directory::Trust;
use crate::disk::file::{self, FileId};
use crate::disk::lock_path::LockPath;
use crate::disk::sys::{file_type, mode};

#[path = "mapped.rs"]
mod mapped;
#[path = "written.rs"]
mod written;

use mapped::MappedTable;
use written::FileTable;

/// The name of the table's file. The number is the version of its layout.
const FILE: &str = ".pilotman-waiters-1";
/// The mode of the table's file: owner only, with the sticky bit so that temp directory cleaners skip the file.
const MODE: u32 = 0o1600;
const BUCKETS: usize = 1024;
/// The entries of a bucket fill a cache line.
const BUCKET_ENTRIES: usize = 8;
const TABLE_BYTES: usize = BUCKETS * BUCKET_ENTRIES * size_of::<AtomicU64>();

/// Whether others wait for a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OtherWaiters {
    Nobody,
    Somebody,
    /// There is no table.
    Unknown,
}

/// The waiter table of a directory, if one is usable.
#[derive(Debug)]
pub(crate) struct Waiters(Option<Table>);

impl Waiters {
    /// Opens the table of a directory. If the table can't be used, every release has to assume that there are waiters.
    pub(crate) fn open(directory: &Path, trust: Trust) -> Self {
        Self::open_with_method(directory, trust, choose_method)
    }

    fn open_with_method(
        directory: &Path,
        trust: Trust,
        method: impl FnOnce(&OwnedFd) -> Result<Method, Errno>,
    ) -> Self {
        if trust.shared {
            return Self(None);
        }
        Self(match Table::open(directory, trust, method) {
            Ok(table) => table,
            Err(errno) => {
                logs::debug!(path = %directory.display(), %errno, "can't open the table of waiters; every release causes a file event");
                None
            }
        })
    }

    /// Records a waiter for `key`. Call it before each attempt of a wait, once the waiter has subscribed to file
    /// events. Then either a release sees the entry, or the attempt sees that release.
    pub(crate) fn mark(&self, key: u64) {
        match self.0.as_ref().map(|table| &table.entries) {
            Some(Entries::Mapped(entries)) => entries.mark(key),
            Some(Entries::Syscall(entries)) => entries.mark(key),
            None => {}
        }
    }

    /// Returns whether somebody waits for `key`, and removes the entry. Call this after unlocking the lock file. A
    /// waiter records itself again before its next attempt.
    pub(crate) fn take(&self, key: u64) -> OtherWaiters {
        let found = match self.0.as_ref().map(|table| &table.entries) {
            Some(Entries::Mapped(entries)) => entries.take(key),
            Some(Entries::Syscall(entries)) => entries.take(key),
            None => return OtherWaiters::Unknown,
        };
        if found { OtherWaiters::Somebody } else { OtherWaiters::Nobody }
    }

    /// Returns whether somebody waits for `key`, and keeps the entry.
    pub(crate) fn peek(&self, key: u64) -> OtherWaiters {
        let found = match self.0.as_ref().map(|table| &table.entries) {
            Some(Entries::Mapped(entries)) => entries.has(key),
            Some(Entries::Syscall(entries)) => entries.has(key),
            None => return OtherWaiters::Unknown,
        };
        if found { OtherWaiters::Somebody } else { OtherWaiters::Nobody }
    }

    /// Returns whether this table is still the file at its path. A positive answer is up to a second old.
    pub(crate) fn is_current(&self, now: Time) -> bool {
        let Some(table) = &self.0 else { return true };
        if !table.last_check.is_stale(now) {
            return true;
        }
        let is_current = table.id.is_at(&table.lock_path.raw).unwrap_or(true);
        // Don't record a failed check: the table's other users must find out, too.
        if is_current {
            table.last_check.record(now);
        }
        is_current
    }
}

#[derive(Debug)]
struct Table {
    entries: Entries,
    lock_path: LockPath,
    id: FileId,
    last_check: file::LastCheck,
}

#[derive(Debug)]
enum Entries {
    Mapped(MappedTable),
    Syscall(FileTable),
}

/// How to access the entries of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Method {
    Map,
    Syscall,
    /// Don't use a table. This might be a network file system, where each machine could see different entries.
    None,
}

impl Table {
    fn open(
        directory: &Path,
        trust: Trust,
        method: impl FnOnce(&OwnedFd) -> Result<Method, Errno>,
    ) -> Result<Option<Self>, Errno> {
        let Ok(lock_path) = LockPath::new(directory, FILE.into()) else { return Err(Errno::INVAL) };
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
        let fd = rustix::fs::open(&lock_path.path, flags, Mode::from_raw_mode(MODE))?;
        let stat = rustix::fs::fstat(&fd)?;
        // A user who can truncate a mapped file can crash the processes that access it.
        let is_private =
            file_type(&stat).is_file() && stat.st_uid == trust.user && mode(&stat) & 0o077 == 0 && stat.st_nlink == 1;
        if !is_private {
            return Ok(None);
        }
        if mode(&stat) & MODE != MODE {
            // An older version created the file without the sticky bit. Ignore a failure: `is_current` detects a
            // removed table.
            let _ = rustix::fs::fchmod(&fd, Mode::from_raw_mode(MODE));
        }
        let entries = match method(&fd)? {
            Method::Map => Entries::Mapped(MappedTable::new(&fd, &stat)?),
            Method::Syscall => Entries::Syscall(FileTable::new(fd)),
            Method::None => return Ok(None),
        };
        Ok(Some(Self { entries, lock_path, id: FileId::of(&stat), last_check: file::LastCheck::default() }))
    }
}

/// Chooses the access method by file system. A process is killed if its write to a mapped page needs a new block and
/// the disk is full. Allocating the table's blocks in advance prevents that, unless the file system copies blocks on
/// write. xfs copies on write in cloned files, and overlayfs can sit on any file system, so the table is accessed by
/// system calls on both.
fn choose_method(fd: &OwnedFd) -> Result<Method, Errno> {
    const EXT: u64 = 0xef53;
    const XFS: u64 = 0x5846_5342;
    const TMPFS: u64 = 0x0102_1994;
    const OVERLAY: u64 = 0x794c_7630;
    // The type of `f_type` varies by platform.
    #[allow(clippy::unnecessary_cast)]
    let kind = rustix::fs::fstatfs(fd)?.f_type as u64 & 0xffff_ffff;
    Ok(match kind {
        EXT | TMPFS => Method::Map,
        XFS | OVERLAY => Method::Syscall,
        _ => Method::None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    fn trust() -> Trust {
        Trust { shared: false, user: rustix::process::geteuid().as_raw() }
    }

    #[test]
    fn entry_is_taken_once_through_either_access_method() {
        let directory = tempfile::tempdir().unwrap();
        let open = |method| Waiters::open_with_method(directory.path(), trust(), move |_| Ok(method));
        for (one, two) in [(Method::Map, Method::Map), (Method::Syscall, Method::Map), (Method::Map, Method::Syscall)] {
            let one = open(one);
            let two = open(two);
            assert_eq!(two.take(7), OtherWaiters::Nobody);
            one.mark(7);
            one.mark(7);
            one.mark(8);
            assert_eq!(two.take(7), OtherWaiters::Somebody);
            assert_eq!(two.take(7), OtherWaiters::Nobody);
            assert_eq!(two.take(8), OtherWaiters::Somebody);
        }
    }

    #[test]
    fn keys_of_a_bucket_have_separate_entries() {
        let directory = tempfile::tempdir().unwrap();
        for method in [Method::Map, Method::Syscall] {
            let waiters = Waiters::open_with_method(directory.path(), trust(), move |_| Ok(method));
            for key in 1..=8 {
                waiters.mark(key);
            }
            assert_eq!(waiters.take(99), OtherWaiters::Nobody);
            for key in 1..=8 {
                assert_eq!(waiters.take(key), OtherWaiters::Somebody);
            }
            // A bucket has eight entries, so the ninth key replaces an earlier one.
            for key in 1..=9 {
                waiters.mark(key);
            }
            assert_eq!((1..=9).filter(|key| waiters.take(*key) == OtherWaiters::Somebody).count(), 8);
        }
    }

    #[test]
    fn table_that_others_can_truncate_is_not_used() {
        let directory = tempfile::tempdir().unwrap();
        drop(Waiters::open(directory.path(), trust()));
        let file = directory.path().join(FILE);
        assert_eq!(std::fs::metadata(&file).unwrap().len(), TABLE_BYTES as u64);
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o620)).unwrap();
        assert_eq!(Waiters::open(directory.path(), trust()).take(1), OtherWaiters::Unknown);
        let shared = Trust { shared: true, ..trust() };
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
        assert_eq!(Waiters::open(directory.path(), shared).take(1), OtherWaiters::Unknown);
        let stranger = Trust { user: trust().user + 1, ..trust() };
        assert_eq!(Waiters::open(directory.path(), stranger).take(1), OtherWaiters::Unknown);
    }

    #[test]
    fn replaced_table_is_noticed() {
        let directory = tempfile::tempdir().unwrap();
        let waiters = Waiters::open(directory.path(), trust());
        let now = Time::from_nanos(5_000_000_000);
        assert!(waiters.is_current(now));
        std::fs::remove_file(directory.path().join(FILE)).unwrap();
        assert!(waiters.is_current(now), "it was checked a moment ago");
        assert!(!waiters.is_current(now.after(std::time::Duration::from_secs(1))));
        assert_eq!(waiters.take(1), OtherWaiters::Nobody);
    }
}
