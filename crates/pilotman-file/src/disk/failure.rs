//! Turns failed system calls into errors with advice.

use std::io::ErrorKind::PermissionDenied;
use std::path::Path;

use pilotman_core::Error;
use pilotman_core::backend::{BackendError, Effect};
use pilotman_core::unstable::logs;

use crate::disk::mounts::{self, Danger};
use crate::disk::sys::{self, Errno};

/// Returns the error of a call that changed nothing. `what` begins the message, such as "can't open the lock file".
pub(crate) fn failed(what: &str, path: &Path, errno: Errno) -> Error {
    let message = format!("{what} {}", path.display());
    let (error, advice) = sys::classify(errno, message);
    let cause = std::io::Error::from(errno);
    // SMB reports a held lock in that way. It doesn't count as contention, because waiting there would be unsafe.
    let error = if cause.kind() == PermissionDenied && Danger::at(path) == Some(Danger::Smb) {
        error.with_advice(format!(
            "on SMB, either another process holds the lock, or this user lacks permission; locks on SMB are unsafe, \
             so {}",
            mounts::ADVICE
        ))
    } else {
        error.with_advice(advice)
    };
    error.with_source(cause).with_effect(Effect::None)
}

/// Treats a damaged or inaccessible file as absent. Other errors, such as running out of file descriptors, say nothing
/// about the file, so they are passed on.
pub(crate) fn skip_unusable<T: Default>(result: Result<T, Error>) -> Result<T, Error> {
    match result {
        Err(error) if error.kind() == pilotman_core::ErrorKind::Misconfigured => {
            logs::debug!(%error, "skipping an unusable file");
            Ok(T::default())
        }
        result => result,
    }
}

/// Returns the `Misconfigured` error for a file that can't be used. `why` follows the path, such as "is a directory".
pub(crate) fn unusable(path: &Path, why: &str, advice: &'static str) -> Error {
    Error::misconfigured(format!("{} {why}", path.display())).with_advice(advice)
}
