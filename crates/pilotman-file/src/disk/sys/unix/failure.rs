//! What the error numbers of Unix mean for a lock.

use pilotman_core::Error;
pub(crate) use rustix::io::Errno;

/// Returns an error of the right kind, and advice.
pub(crate) fn classify(errno: Errno, message: String) -> (Error, &'static str) {
    match errno {
        Errno::NOSPC | Errno::DQUOT => {
            (Error::unavailable(message), "free some space or inodes there, or use a directory on another file system")
        }
        Errno::FBIG => (Error::unavailable(message), "raise the file size limit (ulimit -f)"),
        Errno::MFILE => {
            (Error::unavailable(message), "raise the open file limit (ulimit -n), or hold fewer locks at a time")
        }
        Errno::NFILE | Errno::NOMEM | Errno::NOBUFS | Errno::AGAIN => {
            (Error::unavailable(message), "the machine is short of memory, threads or open files; try again later")
        }
        Errno::NOLCK => {
            (Error::unavailable(message), "the kernel or file server has run out of file locks; try again later")
        }
        Errno::STALE | Errno::IO | Errno::TIMEDOUT | Errno::HOSTDOWN | Errno::HOSTUNREACH => {
            (Error::unavailable(message), "check that the file system is mounted and responding")
        }
        Errno::PERM => (
            Error::misconfigured(message),
            "allow the system call if a sandbox (seccomp) forbids it, or else check the file's owner and attributes",
        ),
        Errno::ACCESS => {
            (Error::misconfigured(message), "give this user write permission, or use a directory that the user owns")
        }
        Errno::ROFS => (Error::misconfigured(message), "use a directory on a writable file system"),
        Errno::NOTDIR => {
            (Error::misconfigured(message), "use another directory, because a component of this path is a file")
        }
        Errno::ISDIR => (Error::misconfigured(message), "use another name or directory, because this is a directory"),
        Errno::LOOP | Errno::MLINK => (
            Error::misconfigured(message),
            "remove the symbolic link, which could lead to another lock, or use another directory",
        ),
        Errno::NAMETOOLONG => (Error::misconfigured(message), "use a directory with a shorter path, or a shorter name"),
        Errno::NXIO | Errno::NODEV => {
            (Error::misconfigured(message), "use another name or directory, because this is not a regular file")
        }
        // The first two are the same number on Linux, but not on macOS.
        _ if [Errno::OPNOTSUPP, Errno::NOTSUP, Errno::NOSYS, Errno::INVAL].contains(&errno) => (
            Error::misconfigured(message),
            "use a directory on another file system, because this one doesn't support locks",
        ),
        _ => (Error::unavailable(message).retryable(false), "check the file system"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::failure::failed;
    use pilotman_core::ErrorKind;
    use std::path::Path;

    #[test]
    fn errors_are_retryable_only_if_waiting_helps() {
        let path = Path::new("/x");
        for errno in [Errno::NOSPC, Errno::DQUOT, Errno::MFILE, Errno::NFILE, Errno::NOLCK, Errno::STALE] {
            let error = failed("can't open", path, errno);
            assert_eq!(error.kind(), ErrorKind::Unavailable, "{errno:?}");
            assert!(error.is_retryable() && error.has_no_effect() && error.advice().is_some());
        }
        for errno in [Errno::ACCESS, Errno::ROFS, Errno::NOTDIR, Errno::ISDIR, Errno::LOOP, Errno::NAMETOOLONG] {
            let error = failed("can't open", path, errno);
            assert_eq!(error.kind(), ErrorKind::Misconfigured, "{errno:?}");
            assert!(!error.is_retryable() && error.has_no_effect() && error.advice().is_some());
        }
        assert!(!failed("can't open", path, Errno::BADF).is_retryable());
    }
}
