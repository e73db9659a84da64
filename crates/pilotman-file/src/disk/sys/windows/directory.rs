//! Finds and creates directories. They inherit their permissions, which are not checked.

use std::fs::{self, OpenOptions};
use std::os::windows::fs::OpenOptionsExt;
use std::path::{Path, PathBuf, Prefix};
use std::ptr::null_mut;

use pilotman_core::Result;
use windows_sys::Win32::Storage::FileSystem::{FILE_ADD_SUBDIRECTORY, FILE_FLAG_BACKUP_SEMANTICS, GetDiskFreeSpaceExW};

use super::failure::{check, if_found, retry};
use super::file::Handle;
use super::{prefix_of, wide};
use crate::disk::directory::Trust;
use crate::disk::failure::{failed, unusable};
use crate::disk::sys;

/// Returns the directory, or `None` if it doesn't exist.
pub(crate) fn open_directory(path: &Path, _: Trust) -> Result<Option<Handle>> {
    match if_found(retry(|| fs::metadata(path))) {
        Ok(Some(found)) if !found.is_dir() => {
            Err(unusable(path, "can't be the lock directory, because it is a file", "use another directory"))
        }
        Ok(found) => Ok(found.map(|_| Handle::new(path, false))),
        Err(errno) => Err(failed("can't open the lock directory", path, errno)),
    }
}

pub(crate) fn create_directory(path: &Path, _: Trust) -> Result<()> {
    retry(|| fs::create_dir_all(path)).map_err(|errno| failed("can't create the lock directory", path, errno))
}

/// Resolves links, and returns the path as users write it, without `\\?\`.
pub(crate) fn canonicalize(path: &Path) -> std::io::Result<PathBuf> {
    let path = retry(|| path.canonicalize())?;
    Ok(match (prefix_of(&path), path.to_str()) {
        (Some(Prefix::VerbatimDisk(_)), Some(text)) => text.replacen(r"\\?\", "", 1).into(),
        (Some(Prefix::VerbatimUNC(..)), Some(text)) => text.replacen(r"?\UNC\", "", 1).into(),
        _ => path,
    })
}

/// Fails unless this user can create a directory in `path`.
pub(crate) fn check_writable(path: &Path) -> sys::Result<()> {
    OpenOptions::new().access_mode(FILE_ADD_SUBDIRECTORY).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(path)?;
    Ok(())
}

/// Returns whether the drive is known to have no room for another file.
pub(crate) fn is_full(path: &Path) -> bool {
    let path = wide(&path.join(""));
    let mut available = 0;
    // SAFETY: the path ends with a NUL, and the other two results are optional.
    check(unsafe { GetDiskFreeSpaceExW(path.as_ptr(), &raw mut available, null_mut(), null_mut()) }).is_ok()
        && available == 0
}
