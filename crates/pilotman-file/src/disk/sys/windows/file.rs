//! Locks, reads, writes and removes files.

use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::os::windows::fs::{FileExt, OpenOptionsExt};
use std::os::windows::io::AsRawHandle;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Instant, SystemTime};

use pilotman_core::unstable::lock;
use windows_sys::Win32::Foundation::{ERROR_DISK_FULL, ERROR_LOCK_VIOLATION};
use windows_sys::Win32::Storage::FileSystem::{
    BY_HANDLE_FILE_INFORMATION, FILE_FLAG_BACKUP_SEMANTICS, FILE_SHARE_READ, FILE_SHARE_WRITE,
    GetFileInformationByHandle, LOCKFILE_EXCLUSIVE_LOCK, LOCKFILE_FAIL_IMMEDIATELY, LockFileEx, UnlockFile,
};
use windows_sys::Win32::System::IO::OVERLAPPED;

use super::failure::{BRIEF_OPEN_TIMEOUT, Errno, RETRY_INTERVAL, check, if_found, retry};
use crate::disk::file::{FileId, LockMode};
use crate::disk::sys::{FileInfo, Result};

/// The upper half of the locked byte's offset, 2⁶². Nobody else can read a locked byte, so it lies beyond any content.
const LOCKED_BYTE_HIGH: u32 = 1 << 30;
/// File times count from 1601.
const MILLIS_BEFORE_1970: u64 = 11_644_473_600_000;

/// A file or a directory.
#[derive(Debug)]
pub(crate) struct Handle {
    path: PathBuf,
    /// Whether a program that opens the file without sharing is its holder.
    is_mutex: bool,
    state: Mutex<State>,
}

pub(crate) type Fd<'a> = &'a Handle;

/// The result of the last attempt to lock the file.
#[derive(Debug)]
enum State {
    Unlocked,
    Locked(File),
    /// Another program had the mutex's file open without sharing.
    Unshared,
    Removed,
}

impl Handle {
    pub(super) fn new(path: &Path, is_mutex: bool) -> Self {
        Self { path: path.to_owned(), is_mutex, state: Mutex::new(State::Unlocked) }
    }

    /// Opens the file for reading, which is enough to lock it and conflicts with the fewest other programs.
    fn open(&self) -> Result<File> {
        retry(|| match undeletable().read(true).open(&self.path).map_err(Errno::from) {
            // Don't wait for what may be a holder.
            Err(Errno::BUSY) if self.is_mutex => Ok(Err(Errno::BUSY)),
            opened => opened.map(Ok),
        })?
    }

    fn change<T>(&self, change: impl Fn(File) -> std::io::Result<T>) -> Result<T> {
        retry(|| change(undeletable().write(true).open(&self.path)?))
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        // Closing the file unlocks it too, but Windows may take its time.
        let _ = unlock(self);
    }
}

/// Returns the options for a file that nobody can remove or rename while it is open. That would let a second holder in.
pub(super) fn undeletable() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.share_mode(FILE_SHARE_READ | FILE_SHARE_WRITE);
    options
}

pub(crate) fn borrow(handle: &Handle) -> Fd<'_> {
    handle
}

/// Reads from the file. A removed file is empty.
pub(crate) fn read_at(file: Fd<'_>, buffer: &mut [u8], offset: u64) -> Result<usize> {
    Ok(if_found(file.open())?.map_or(Ok(0), |file| file.seek_read(buffer, offset))?)
}

/// Writes all bytes, or fails.
pub(crate) fn write_at(file: Fd<'_>, bytes: &[u8], offset: u64) -> Result<()> {
    if file.change(|file| file.seek_write(bytes, offset))? == bytes.len() {
        Ok(())
    } else {
        Err(Errno(ERROR_DISK_FULL))
    }
}

/// Succeeds: a process has no such limit.
pub(crate) fn check_file_size_limit(_: u64) -> Result<()> {
    Ok(())
}

pub(crate) fn set_len(file: Fd<'_>, length: u64) -> Result<()> {
    file.change(|file| file.set_len(length))
}

pub(crate) fn touch(file: Fd<'_>) -> Result<()> {
    file.change(|file| file.set_modified(SystemTime::now()))
}

pub(crate) fn flush(file: Fd<'_>) -> Result<()> {
    file.change(|file| file.sync_all())
}

/// Locks the file if it is free. Windows can't convert a lock, so one that the handle already has ends first.
pub(crate) fn try_lock(handle: Fd<'_>, mode: LockMode) -> Result<bool> {
    unlock(handle)?;
    let state = match if_found(handle.open()) {
        Ok(Some(file)) => match lock_byte(&file, mode) {
            Err(Errno(ERROR_LOCK_VIOLATION)) => State::Unlocked,
            locked => locked.map(|()| State::Locked(file))?,
        },
        Ok(None) => State::Removed,
        Err(Errno::BUSY) if handle.is_mutex => State::Unshared,
        Err(errno) => return Err(errno),
    };
    let is_free = matches!(state, State::Locked(_) | State::Removed);
    *lock(&handle.state) = state;
    Ok(is_free)
}

fn lock_byte(file: &File, mode: LockMode) -> Result<()> {
    let flags = LOCKFILE_FAIL_IMMEDIATELY | if mode == LockMode::Exclusive { LOCKFILE_EXCLUSIVE_LOCK } else { 0 };
    let mut position = OVERLAPPED::default();
    position.Anonymous.Anonymous.OffsetHigh = LOCKED_BYTE_HIGH;
    // SAFETY: the file is open for synchronous calls, so `position` is not used after this one.
    check(unsafe { LockFileEx(file.as_raw_handle(), flags, 0, 1, 0, &raw mut position) })
}

/// Repeats `attempt` while another program has the file open without sharing. Only time tells a scanner from .NET.
pub(crate) fn outlast_brief_opens(file: Fd<'_>, attempt: impl Fn() -> Result<bool>) -> Result<bool> {
    let start = Instant::now();
    loop {
        let is_last = start.elapsed() >= BRIEF_OPEN_TIMEOUT;
        let is_locked = attempt()?;
        if is_last || !matches!(*lock(&file.state), State::Unshared) {
            return Ok(is_locked);
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
}

pub(crate) fn unlock(handle: Fd<'_>) -> Result<()> {
    let State::Locked(file) = std::mem::replace(&mut *lock(&handle.state), State::Unlocked) else { return Ok(()) };
    // SAFETY: the file is open.
    check(unsafe { UnlockFile(file.as_raw_handle(), 0, LOCKED_BYTE_HIGH, 1, 0) })
}

pub(crate) fn info(file: Fd<'_>) -> Result<FileInfo> {
    info_at(&file.path)
}

fn info_at(path: &Path) -> Result<FileInfo> {
    // An open without any access conflicts with no other. The flag admits directories.
    let file = retry(|| OpenOptions::new().access_mode(0).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(path))?;
    let mut info = BY_HANDLE_FILE_INFORMATION::default();
    // SAFETY: the file is open, and `info` has the type that the call fills.
    check(unsafe { GetFileInformationByHandle(file.as_raw_handle(), &raw mut info) })?;
    let join = |high: u32, low: u32| u64::from(high) << 32 | u64::from(low);
    let modified = join(info.ftLastWriteTime.dwHighDateTime, info.ftLastWriteTime.dwLowDateTime);
    Ok(FileInfo {
        id: FileId { device: info.dwVolumeSerialNumber.into(), inode: join(info.nFileIndexHigh, info.nFileIndexLow) },
        links: info.nNumberOfLinks.into(),
        size: join(info.nFileSizeHigh, info.nFileSizeLow),
        modified_millis: (modified / 10_000).saturating_sub(MILLIS_BEFORE_1970),
    })
}

/// Returns whether the last attempt found the file. A locked file stays in place.
pub(crate) fn is_linked(file: Fd<'_>) -> Result<bool> {
    Ok(!matches!(*lock(&file.state), State::Removed))
}

/// Like [`is_linked`], because each attempt opens the file by its path.
pub(crate) fn is_at(file: Fd<'_>, _: FileId, _: &Path) -> Result<bool> {
    is_linked(file)
}

pub(crate) fn id_at(path: &Path) -> Result<Option<FileId>> {
    if_found(info_at(path).map(|info| info.id))
}

pub(crate) fn id_of_directory(path: &Path) -> Result<FileId> {
    info_at(path).map(|info| info.id)
}

/// Does nothing: file servers are not detected.
pub(crate) fn refresh(_: Fd<'_>) {}

/// Returns `false`: file servers are not detected.
pub(crate) fn is_dropped_by_server(_: Fd<'_>) -> bool {
    false
}

/// Removes a file from `directory`, if it exists.
pub(crate) fn remove(directory: &Handle, name: &OsStr) -> Result<()> {
    if_found(retry(|| fs::remove_file(directory.path.join(name)))).map(drop)
}

/// Unlocks and removes a file. Returns `false` if it stays because a process, such as a new holder, has it open.
pub(crate) fn remove_locked(file: Fd<'_>, directory: &Handle, name: &OsStr) -> Result<bool> {
    unlock(file)?;
    match remove(directory, name) {
        Err(Errno::BUSY) => Ok(false),
        removed => removed.map(|()| true),
    }
}
