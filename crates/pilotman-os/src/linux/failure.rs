//! Turns failed system calls into errors.

use std::path::Path;

use pilotman_core::Error;
use pilotman_core::backend::{BackendError, Effect};
use rustix::io::Errno;

/// Returns the error for a failed call that changed nothing. `what` begins the message, such as "can't open".
pub(crate) fn failed(what: &str, path: &Path, errno: Errno) -> Error {
    let message = format!("{what} {}", path.display());
    let (error, advice) = match errno {
        Errno::NOSPC | Errno::DQUOT => (
            Error::unavailable(message),
            "free 7 MB for the table (in a container: use a larger --shm-size), or use another directory",
        ),
        Errno::FBIG => (Error::unavailable(message), "raise the file size limit (ulimit -f) to 7 MB for the table"),
        Errno::MFILE => (Error::unavailable(message), "raise the open file limit (ulimit -n)"),
        Errno::NFILE | Errno::NOMEM | Errno::NOBUFS | Errno::AGAIN => {
            (Error::unavailable(message), "the machine is short of memory, threads or open files; try again later")
        }
        Errno::PERM => (
            Error::misconfigured(message),
            "allow the system call if a sandbox (seccomp) forbids it, or else check the file's owner and attributes",
        ),
        Errno::ACCESS => {
            (Error::misconfigured(message), "give this user read and write permission, or use another directory")
        }
        Errno::NOENT | Errno::NOTDIR => (Error::misconfigured(message), "use a directory that exists"),
        Errno::ROFS => (Error::misconfigured(message), "use a directory on a writable file system"),
        Errno::LOOP => (Error::misconfigured(message), "remove the symbolic link, which could lead to another table"),
        Errno::ISDIR => (
            Error::misconfigured(message),
            "a directory is in the file's place: remove it, or keep the locks in another directory",
        ),
        Errno::NAMETOOLONG => (Error::misconfigured(message), "use a directory with a shorter path"),
        Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL | Errno::NODEV | Errno::NXIO => (
            Error::misconfigured(message),
            "use the file backend, because this system or file system doesn't support the os backend",
        ),
        _ => (Error::unavailable(message).retryable(false), "check the file system"),
    };
    error.with_source(std::io::Error::from(errno)).with_advice(advice).with_effect(Effect::None)
}

/// Returns the error for a file or directory that can't be used, though no call failed.
pub(crate) fn unusable(path: &Path, why: &str, advice: &'static str) -> Error {
    Error::misconfigured(format!("{} {why}", path.display())).with_advice(advice)
}
