//! Finds and creates lock files. They inherit the permissions of their directory.

use std::fs::{self, File};

use pilotman_core::Result;
use windows_sys::Win32::Foundation::{ERROR_ALREADY_EXISTS, ERROR_FILE_EXISTS};
use windows_sys::Win32::Storage::FileSystem::MoveFileExW;

use super::failure::{Errno, check, if_found, retry};
use super::file::{Fd, Handle, id_at, remove};
use super::wide;
use crate::disk::directory::Trust;
use crate::disk::failure::failed;
use crate::disk::file::LockFile;
use crate::disk::lock_path::LockPath;
use crate::disk::open::{Access, not_a_file, temporary_name};
use crate::disk::sys;

/// Returns the file, or `None` if it doesn't exist. Access is checked when the file is used.
pub(crate) fn open_in(
    _: &Handle,
    lock_path: &LockPath,
    _: Trust,
    _: Access,
    _: Option<&str>,
    _: bool,
) -> Result<Option<LockFile>> {
    let path = &lock_path.path;
    let fail = |errno| failed("can't open", path, errno);
    let Some(found) = if_found(retry(|| fs::symlink_metadata(path))).map_err(fail)? else { return Ok(None) };
    if !found.is_file() {
        return Err(not_a_file(path, found.is_dir()));
    }
    Ok(id_at(path).map_err(fail)?.map(|id| LockFile::new(Handle::new(path, lock_path.is_mutex), id, false)))
}

/// Does nothing: Windows has no such mark.
pub(crate) fn protect_from_cleaners(_: Fd<'_>, _: Trust) {}

/// Creates a file that becomes visible after `fill` has run. Succeeds if another process created the file first.
pub(crate) fn create(
    directory: &Handle,
    lock_path: &LockPath,
    _: Trust,
    fill: impl FnOnce(Fd<'_>) -> sys::Result<()>,
) -> Result<()> {
    let name = temporary_name();
    let temporary = lock_path.directory.join(&name);
    let from = wide(&temporary);
    let to = wide(&lock_path.path);
    let result = File::create_new(&temporary)
        .map(drop)
        .map_err(Errno::from)
        .and_then(|()| fill(&Handle::new(&temporary, false)))
        // SAFETY: both paths end with a NUL. Without flags, the call replaces no file.
        .and_then(|()| retry(|| check(unsafe { MoveFileExW(from.as_ptr(), to.as_ptr(), 0) })));
    if result.is_err() {
        // If this fails, an unused file remains.
        let _ = remove(directory, name.as_ref());
    }
    // If the directory was just removed, the caller's next try recreates it.
    match if_found(result) {
        Ok(_) | Err(Errno(ERROR_ALREADY_EXISTS | ERROR_FILE_EXISTS)) => Ok(()),
        Err(errno) => Err(failed("can't create", &lock_path.path, errno)),
    }
}
