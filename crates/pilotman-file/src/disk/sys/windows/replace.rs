//! Replaces whole files durably, one writer at a time.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::Path;

use super::failure::{if_found, retry};
use super::file::undeletable;

/// Keeps other writers of a `.fence` file out until the returned file is closed, and reads it. Returns `None` if
/// another writer is in the way. An open file can't be replaced, so the lock is on a file of its own.
pub(crate) fn lock_fence(path: &Path) -> io::Result<Option<(File, String)>> {
    let lock_path = path.with_extension("fence.lock");
    let file = retry(|| undeletable().write(true).create(true).truncate(false).open(&lock_path))?;
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => return Ok(None),
        locked => locked?,
    }
    Ok(Some((file, if_found(retry(|| fs::read_to_string(path)))?.unwrap_or_default())))
}

/// Creates a file. It inherits the permissions of its directory.
pub(crate) fn create_like(path: &Path, _old: &Path) -> io::Result<File> {
    Ok(retry(|| File::create_new(path))?)
}

pub(crate) fn replace(new: &Path, old: &Path) -> io::Result<()> {
    Ok(retry(|| fs::rename(new, old))?)
}

/// Makes the name of a new or renamed file survive a power failure. Flushing a file includes its metadata.
pub(crate) fn flush_name(path: &Path) -> io::Result<()> {
    retry(|| File::options().write(true).open(path))?.sync_all()
}
