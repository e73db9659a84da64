//! Replaces whole files durably, one writer at a time.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use rustix::fs::OFlags;

/// Keeps other writers of a `.fence` file out until the returned file is closed, and reads it. Returns `None` if
/// another writer is in the way. The lock is on the file itself, so lock its replacement too.
pub(crate) fn lock_fence(path: &Path) -> io::Result<Option<(File, String)>> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false).custom_flags(OFlags::NOFOLLOW.bits() as _);
    loop {
        let mut file = options.open(path)?;
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => return Ok(None),
            locked => locked?,
        }
        // Another writer may have replaced the file before it was locked.
        let locked = file.metadata()?;
        if fs::symlink_metadata(path).is_ok_and(|found| (found.dev(), found.ino()) == (locked.dev(), locked.ino())) {
            let mut text = String::new();
            file.read_to_string(&mut text)?;
            return Ok(Some((file, text)));
        }
    }
}

/// Creates a file with the permissions of the file `old`, if that exists.
pub(crate) fn create_like(path: &Path, old: &Path) -> io::Result<File> {
    let old = fs::metadata(old);
    // Create the file with its final mode. With a wider one, others could open it now and read its content later.
    let mode = old.as_ref().map_or(0o666, |old| old.mode() & 0o777);
    let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    if let Ok(old) = old
        && old.permissions() != file.metadata()?.permissions()
    {
        file.set_permissions(old.permissions())?;
    }
    Ok(file)
}

pub(crate) fn replace(new: &Path, old: &Path) -> io::Result<()> {
    fs::rename(new, old)
}

/// Makes the name of a new or renamed file survive a power failure.
pub(crate) fn flush_name(path: &Path) -> io::Result<()> {
    Ok(super::file::flush(File::open(path.with_file_name("."))?.as_fd())?)
}
