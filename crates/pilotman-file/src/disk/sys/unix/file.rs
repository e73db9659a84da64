//! Locks, reads, writes and removes files.

use std::ffi::{CStr, OsStr};
use std::os::fd::AsFd;
pub(crate) use std::os::fd::{BorrowedFd as Fd, OwnedFd as Handle};
use std::path::Path;

use rustix::fs::{AtFlags, CWD, FlockOperation, Stat, Timespec, Timestamps, UTIME_NOW};
use rustix::io::{Errno, Result};

use crate::disk::file::{FileId, LockMode};
use crate::disk::sys::FileInfo;

impl FileId {
    // The types of these fields depend on the platform.
    #[allow(clippy::unnecessary_cast)]
    pub(crate) fn of(stat: &Stat) -> Self {
        Self { device: stat.st_dev as u64, inode: stat.st_ino as u64 }
    }

    /// Returns whether this is the file at `path`.
    pub(crate) fn is_at(self, path: &CStr) -> Result<bool> {
        match rustix::fs::statat(CWD, path, AtFlags::SYMLINK_NOFOLLOW) {
            // A removed file stays visible where it is bind-mounted, but its original path leads to another file.
            Ok(stat) => Ok(Self::of(&stat) == self && stat.st_nlink > 0),
            Err(Errno::NOENT | Errno::NOTDIR) => Ok(false),
            Err(errno) => Err(errno),
        }
    }
}

/// Writes all bytes, or fails. Without the size check, a write beyond the file size limit (`ulimit -f`) would kill the
/// process with a signal.
pub(crate) fn write_at(file: impl AsFd, bytes: &[u8], offset: u64) -> Result<()> {
    check_file_size_limit(offset + bytes.len() as u64)?;
    if rustix::io::pwrite(file, bytes, offset)? == bytes.len() { Ok(()) } else { Err(Errno::NOSPC) }
}

/// Fails if `size` exceeds the process's file size limit.
pub(crate) fn check_file_size_limit(size: u64) -> Result<()> {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Fsize).current;
    if limit.is_some_and(|limit| size > limit) { Err(Errno::FBIG) } else { Ok(()) }
}

pub(crate) fn borrow(handle: &Handle) -> Fd<'_> {
    handle.as_fd()
}

pub(crate) fn read_at(file: Fd<'_>, buffer: &mut [u8], offset: u64) -> Result<usize> {
    rustix::io::pread(file, buffer, offset)
}

pub(crate) fn set_len(file: Fd<'_>, length: u64) -> Result<()> {
    rustix::fs::ftruncate(file, length)
}

/// Sets the modification time to now. Unlike a given time, that is allowed on another user's file.
pub(crate) fn touch(file: Fd<'_>) -> Result<()> {
    let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW as _ };
    rustix::fs::futimens(file, &Timestamps { last_access: now, last_modification: now })
}

/// Makes the file's content survive a power failure.
pub(crate) fn flush(file: Fd<'_>) -> Result<()> {
    // On macOS, `fsync` leaves the data in the drive's cache. Some file systems offer nothing better.
    #[cfg(target_vendor = "apple")]
    match rustix::fs::fcntl_fullfsync(file) {
        Err(Errno::NOTSUP | Errno::NOTTY | Errno::INVAL) => {}
        flushed => return flushed,
    }
    rustix::fs::fsync(file)
}

/// Locks the file if it is free. A lock that the handle already has may end even if this fails.
pub(crate) fn try_lock(file: Fd<'_>, mode: LockMode) -> Result<bool> {
    let operation = match mode {
        LockMode::Shared => FlockOperation::NonBlockingLockShared,
        LockMode::Exclusive => FlockOperation::NonBlockingLockExclusive,
    };
    loop {
        match rustix::fs::flock(file, operation) {
            Ok(()) => return Ok(true),
            Err(Errno::WOULDBLOCK) => return Ok(false),
            Err(Errno::INTR) => {}
            Err(errno) => return Err(errno),
        }
    }
}

/// Calls `attempt` once: a program that merely has the file open is never in the way.
pub(crate) fn outlast_brief_opens(_: Fd<'_>, attempt: impl Fn() -> Result<bool>) -> Result<bool> {
    attempt()
}

pub(crate) fn unlock(file: Fd<'_>) -> Result<()> {
    rustix::fs::flock(file, FlockOperation::Unlock)
}

// The types of the fields depend on the platform.
#[allow(clippy::unnecessary_cast)]
pub(crate) fn info(file: Fd<'_>) -> Result<FileInfo> {
    let stat = rustix::fs::fstat(file)?;
    let seconds = stat.st_mtime.max(0) as u64;
    let modified_millis = seconds.saturating_mul(1000).saturating_add(stat.st_mtime_nsec as u64 / 1_000_000);
    Ok(FileInfo { id: FileId::of(&stat), links: stat.st_nlink as u64, size: stat.st_size as u64, modified_millis })
}

/// Returns whether the file still has a name.
pub(crate) fn is_linked(file: Fd<'_>) -> Result<bool> {
    Ok(rustix::fs::fstat(file)?.st_nlink > 0)
}

pub(crate) fn is_at(_: Fd<'_>, id: FileId, path: &CStr) -> Result<bool> {
    id.is_at(path)
}

/// Returns the id of the file at `path`, if there is one.
pub(crate) fn id_at(path: &CStr) -> Result<Option<FileId>> {
    match rustix::fs::statat(CWD, path, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(stat) => Ok(Some(FileId::of(&stat))),
        Err(Errno::NOENT | Errno::NOTDIR) => Ok(None),
        Err(errno) => Err(errno),
    }
}

pub(crate) fn id_of_directory(path: &Path) -> Result<FileId> {
    rustix::fs::stat(path).map(|stat| FileId::of(&stat))
}

/// Forgets what this client has cached of a file or a directory on a file server, so that the next read or lookup sees
/// what other machines have done. Only Linux can do that.
pub(crate) fn refresh(_file: Fd<'_>) {
    #[cfg(all(target_os = "linux", not(pilotman_portable)))]
    {
        use rustix::fs::{Advice, StatxFlags};

        let from_server = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
        if let Err(errno) = rustix::fs::statx(_file, "", from_server, StatxFlags::BASIC_STATS) {
            pilotman_core::unstable::logs::debug!(%errno, "can't ask the file server; relying on the cache");
        }
        // New attributes don't drop the pages of a file that is open for writing. A directory refuses this call.
        let _ = rustix::fs::fadvise(_file, 0, None, Advice::DontNeed);
    }
}

/// Returns whether the file server has dropped the lock. Linux then refuses to read the file.
pub(crate) fn is_dropped_by_server(file: Fd<'_>) -> bool {
    // Drop the cached page, or the read wouldn't reach the server.
    #[cfg(all(target_os = "linux", not(pilotman_portable)))]
    let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
    rustix::io::pread(file, &mut [0; 1], 0) == Err(Errno::IO)
}

/// Removes a file from `directory`, if it exists.
pub(crate) fn remove(directory: &Handle, name: &OsStr) -> Result<()> {
    match rustix::fs::unlinkat(directory, name, AtFlags::empty()) {
        Err(Errno::NOENT) => Ok(()),
        removed => removed,
    }
}

/// Removes a file that the caller has locked. Returns `true`: no other process can prevent that.
pub(crate) fn remove_locked(_: Fd<'_>, directory: &Handle, name: &OsStr) -> Result<bool> {
    remove(directory, name).map(|()| true)
}
