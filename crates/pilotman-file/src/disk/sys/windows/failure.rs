//! What the error codes of Windows mean for a lock.

use std::time::{Duration, Instant};
use std::{fmt, io};

use pilotman_core::Error;
use windows_sys::Win32::Foundation as win;

use crate::disk::sys::Result;

/// How long another program may be in the way before it counts as a holder, or its effect as an error.
pub(super) const BRIEF_OPEN_TIMEOUT: Duration = Duration::from_secs(1);
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(2);

/// A code from `GetLastError`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Errno(pub(super) u32);

impl Errno {
    pub(crate) const AGAIN: Self = Self(win::ERROR_NO_SYSTEM_RESOURCES);
    /// Another program has the file open, and doesn't share it.
    pub(crate) const BUSY: Self = Self(win::ERROR_SHARING_VIOLATION);
    pub(crate) const IO: Self = Self(win::ERROR_IO_DEVICE);
    pub(crate) const NOSYS: Self = Self(win::ERROR_NOT_SUPPORTED);
    /// A permission is missing, or the file's deletion is pending.
    pub(crate) const PERM: Self = Self(win::ERROR_ACCESS_DENIED);

    pub(crate) fn from_io_error(error: &io::Error) -> Option<Self> {
        error.raw_os_error().map(|code| Self(code.cast_unsigned()))
    }

    pub(super) fn is_missing(self) -> bool {
        matches!(self.0, win::ERROR_FILE_NOT_FOUND | win::ERROR_PATH_NOT_FOUND)
    }

    fn may_pass(self) -> bool {
        matches!(self, Self::BUSY | Self::PERM | Self(win::ERROR_DELETE_PENDING | win::ERROR_USER_MAPPED_FILE))
    }
}

impl From<io::Error> for Errno {
    fn from(error: io::Error) -> Self {
        Self::from_io_error(&error).unwrap_or(Self::IO)
    }
}

impl From<Errno> for io::Error {
    fn from(errno: Errno) -> Self {
        Self::from_raw_os_error(errno.0.cast_signed())
    }
}

impl fmt::Display for Errno {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        io::Error::from(*self).fmt(f)
    }
}

/// Turns the result of a system call into its error.
pub(super) fn check(result: windows_sys::core::BOOL) -> Result<()> {
    if result == win::FALSE { Err(io::Error::last_os_error().into()) } else { Ok(()) }
}

/// Repeats `call` while a brief open or a pending deletion may be why it fails.
pub(super) fn retry<T, E: Into<Errno>>(mut call: impl FnMut() -> std::result::Result<T, E>) -> Result<T> {
    let start = Instant::now();
    loop {
        let is_last = start.elapsed() >= BRIEF_OPEN_TIMEOUT;
        match call().map_err(Into::into) {
            Err(errno) if errno.may_pass() && !is_last => std::thread::sleep(RETRY_INTERVAL),
            result => return result,
        }
    }
}

/// Turns the error for a missing file into `None`.
pub(super) fn if_found<T>(result: Result<T>) -> Result<Option<T>> {
    result.map(Some).or_else(|errno| if errno.is_missing() { Ok(None) } else { Err(errno) })
}

/// Returns an error of the right kind, and advice.
pub(crate) fn classify(errno: Errno, message: String) -> (Error, &'static str) {
    match errno.0 {
        win::ERROR_DISK_FULL | win::ERROR_HANDLE_DISK_FULL | win::ERROR_DISK_QUOTA_EXCEEDED => {
            (Error::unavailable(message), "free some space there, or use a directory on another drive")
        }
        win::ERROR_SHARING_VIOLATION
        | win::ERROR_LOCK_VIOLATION
        | win::ERROR_DELETE_PENDING
        | win::ERROR_USER_MAPPED_FILE => (
            Error::unavailable(message),
            "close the program that has the file open, or exclude the directory from scans and backups",
        ),
        win::ERROR_TOO_MANY_OPEN_FILES | win::ERROR_NOT_ENOUGH_MEMORY | win::ERROR_NO_SYSTEM_RESOURCES => {
            (Error::unavailable(message), "the machine is short of memory, threads or open files; try again later")
        }
        win::ERROR_IO_DEVICE
        | win::ERROR_NOT_READY
        | win::ERROR_BAD_NETPATH
        | win::ERROR_NETNAME_DELETED
        | win::ERROR_UNEXP_NET_ERR
        | win::ERROR_SEM_TIMEOUT => (Error::unavailable(message), "check that the drive is connected and responding"),
        win::ERROR_ACCESS_DENIED | win::ERROR_WRITE_PROTECT => (
            Error::misconfigured(message),
            "give this user permission to modify the directory, or close the program that keeps a deleted file open",
        ),
        win::ERROR_PATH_NOT_FOUND | win::ERROR_DIRECTORY | win::ERROR_ALREADY_EXISTS => {
            (Error::misconfigured(message), "check that the drive exists, and that no component of this path is a file")
        }
        win::ERROR_INVALID_NAME | win::ERROR_FILENAME_EXCED_RANGE => {
            (Error::misconfigured(message), r#"use a shorter path, without any of <>:"|?*"#)
        }
        win::ERROR_NOT_SUPPORTED | win::ERROR_INVALID_FUNCTION => {
            (Error::misconfigured(message), "use a directory on another drive, because this one doesn't support locks")
        }
        _ => (Error::unavailable(message).retryable(false), "check the drive"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Wine opens a file whose deletion is pending, so the error of Windows is injected.
    #[test]
    fn pending_deletion_is_waited_for_and_a_lasting_refusal_is_reported() {
        let mut results = [Err(Errno::PERM), Ok(7)].into_iter();
        assert_eq!(retry(|| results.next().unwrap()), Ok(7));
        assert_eq!(retry(|| Err::<(), _>(Errno::PERM)), Err(Errno::PERM));
        let mut results = [Err(Errno::IO), Ok(7)].into_iter();
        assert_eq!(retry(|| results.next().unwrap()), Err(Errno::IO));
    }
}
