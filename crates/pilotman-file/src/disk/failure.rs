//! Turns failed system calls into errors with advice.

use std::path::Path;

use pilotman_core::Error;
use pilotman_core::unstable::logs;

use crate::disk::sys::{self, Errno};

/// Returns the error of a call that changed nothing. `what` begins the message, such as "can't open the lock file".
pub(crate) fn failed(what: &str, path: &Path, errno: Errno) -> Error {
    let message = format!("{what} {}", path.display());
    let (error, advice) = sys::classify(errno, message);
    error.with_source(std::io::Error::from(errno)).with_advice(advice).no_effect(true)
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
