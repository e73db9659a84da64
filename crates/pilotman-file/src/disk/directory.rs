//! Opens the lock directory, after checking who else can write to it.

use std::ffi::OsString;
use std::path::Path;

use pilotman_core::backend::BackendError;
use pilotman_core::{Error, Result};

use crate::disk::failure::{failed, unusable};
pub(crate) use crate::disk::sys::open_directory as open;
use crate::disk::sys::{self, Errno, Handle};

/// The maximum number of tries when another process keeps removing or replacing a file.
pub(crate) const MAX_RACES: usize = 64;

/// Which users are trusted as owners of lock files.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Trust {
    /// Whether several users share the files.
    pub(crate) shared: bool,
    /// The user of this process. Zero on Windows, where the permissions of the directory decide.
    pub(crate) user: u32,
}

/// Opens a directory, and creates it and its parents if they are missing.
pub(crate) fn open_or_create(path: &Path, trust: Trust) -> Result<Handle> {
    for _ in 0..MAX_RACES {
        match open(path, trust)? {
            Some(directory) => return Ok(directory),
            None => sys::create_directory(path, trust)?,
        }
    }
    refuse_dangling_link(path)?;
    Err(Error::rejected(format!("the lock directory {} keeps being removed", path.display())))
}

/// Fails if a directory can't be created because it or a parent is a link to nothing.
pub(crate) fn refuse_dangling_link(path: &Path) -> Result<()> {
    match path.ancestors().find(|path| path.is_symlink() && !path.exists()) {
        Some(link) => Err(unusable(link, "is a symbolic link to a missing directory", "create that directory")),
        None => Ok(()),
    }
}

/// Returns the names in a directory, or none if it is missing.
pub(crate) fn entries(path: &Path) -> Result<Vec<OsString>> {
    let fail = |error: std::io::Error| {
        failed("can't read the directory", path, Errno::from_io_error(&error).unwrap_or(Errno::IO))
    };
    match std::fs::read_dir(path) {
        Ok(entries) => entries.map(|entry| entry.map(|entry| entry.file_name()).map_err(fail)).collect(),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(fail(error)),
    }
}
