//! Opens and creates lock files.

use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

use pilotman_core::backend::BackendError;
use pilotman_core::random::{Random, SystemRandom};
use pilotman_core::unstable::logs;
use pilotman_core::{Error, Result};

use crate::disk::directory::{self, MAX_RACES, Trust};
use crate::disk::failure::unusable;
use crate::disk::file::LockFile;
use crate::disk::lock_path::LockPath;
use crate::disk::sys::{Fd, create, open_in, write_at};

/// The maximum size of a *note*: the lock's kind and name, written into its file for `list`. A longer note is omitted.
const MAX_NOTE_BYTES: usize = 4096;

/// How to open a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// To lock and read it.
    Lock,
    /// To lock, read and write it.
    Write,
}

/// Opens the file, and creates it and its directory if they are missing. An empty file gets `note` as its content.
pub(crate) fn open_or_create(
    lock_path: &LockPath,
    trust: Trust,
    access: Access,
    note: Option<&str>,
) -> Result<LockFile> {
    let note = note.filter(|note| note.len() <= MAX_NOTE_BYTES);
    for _ in 0..MAX_RACES {
        let directory = directory::open_or_create(&lock_path.directory, trust)?;
        if let Some(file) = open_in(&directory, lock_path, trust, access, note, true)? {
            return Ok(file);
        }
        create(&directory, lock_path, trust, |file| {
            write_note(file, lock_path, note);
            Ok(())
        })?;
    }
    Err(Error::rejected(format!("{} keeps being removed", lock_path.path.display()))
        .with_advice("if this is a bind mount of a file that was removed, mount the file's directory instead"))
}

pub(crate) fn write_note(file: Fd<'_>, lock_path: &LockPath, note: Option<&str>) {
    if let Some(Err(errno)) = note.map(|note| write_at(file, note.as_bytes(), 0)) {
        // The lock works without the note, which only helps to identify the file.
        logs::debug!(path = %lock_path.path.display(), %errno, "can't write the lock's name into its file");
    }
}

/// Opens the file. Returns `None` if it doesn't exist.
pub(crate) fn open_existing(lock_path: &LockPath, trust: Trust, access: Access) -> Result<Option<LockFile>> {
    match directory::open(&lock_path.directory, trust)? {
        // `list` opens files without write access, and must not set the sticky bit on those of other programs.
        Some(directory) => open_in(&directory, lock_path, trust, access, None, access == Access::Write),
        None => Ok(None),
    }
}

/// Returns a unique name for a file that is being created.
pub(crate) fn temporary_name() -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    format!(".pilotman-new-{}-{number}-{:x}", std::process::id(), SystemRandom::new().next())
}

/// Returns the error for a path at which there is something other than a regular file.
pub(crate) fn not_a_file(path: &Path, is_directory: bool) -> Error {
    if is_directory {
        unusable(path, "is a directory, so it can't be a lock file", "use another name or directory")
    } else {
        unusable(path, "is not a regular file, so it can't be a lock file", "remove it, or use another directory")
    }
}
