//! Opens lock files safely in directories where other users may have created files.

use std::ffi::OsStr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use pilotman_core::backend::BackendError;
use pilotman_core::{Error, Result};
use rustix::fs::{AtFlags, FileType, Mode, OFlags, Stat};
use rustix::io::Errno;

use super::directory::{file_type, mode};
use super::file::refresh;
use crate::disk::directory::Trust;
use crate::disk::failure::{failed, unusable};
use crate::disk::file::{FileId, LockFile};
use crate::disk::lock_path::LockPath;
use crate::disk::open::{Access, not_a_file, temporary_name, write_note};

/// Programs that clean temporary directories (systemd-tmpfiles) skip files that have the sticky bit. The system
/// otherwise ignores this bit on files.
const STICKY: u32 = if cfg!(all(target_os = "linux", not(pilotman_portable))) { 0o1000 } else { 0 };

// With these flags, `openat` doesn't follow a link, wait for a FIFO or acquire a controlling terminal, and children
// don't inherit the descriptor.
fn flags() -> OFlags {
    OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY
}

/// Opens a file in `directory`. Returns `None` if it doesn't exist.
pub(crate) fn open_in(
    directory: &OwnedFd,
    lock_path: &LockPath,
    trust: Trust,
    access: Access,
    note: Option<&str>,
    may_set_sticky_bit: bool,
) -> Result<Option<LockFile>> {
    // Don't use CREATE: Linux refuses it for files of other users in a sticky directory.
    let open_once = |mode: OFlags| rustix::fs::openat(directory, &lock_path.name, flags() | mode, Mode::empty());
    let remote = is_remote(directory);
    let open = |mode| match open_once(mode) {
        // The client of a file server remembers that a name was missing, until it sees that the directory has changed.
        // A job that missed its record would run twice.
        Err(Errno::NOENT) if remote => {
            refresh(directory.as_fd());
            open_once(mode)
        }
        opened => opened,
    };
    let opened = match access {
        Access::Write => open(OFlags::RDWR),
        // Open a user-chosen file read-only: it might be a program, which can't be executed while it is open for
        // writing. Remote files are the exception: file servers grant exclusive locks only on writable descriptors.
        Access::Lock if lock_path.is_user_chosen && !remote => open(OFlags::RDONLY),
        // Read-only files and running programs can be locked too.
        Access::Lock => open(OFlags::RDWR).or_else(|errno| match errno {
            Errno::ACCESS | Errno::PERM | Errno::ROFS | Errno::TXTBSY => open(OFlags::RDONLY),
            errno => Err(errno),
        }),
    };
    let fd = match opened {
        Ok(fd) => fd,
        Err(Errno::NOENT) => return Ok(None),
        Err(errno) => return Err(open_error(directory, lock_path, errno)),
    };
    let stat = rustix::fs::fstat(&fd).map_err(|errno| open_error(directory, lock_path, errno))?;
    check_file(&lock_path.path, &stat, trust)?;
    if may_set_sticky_bit && !lock_path.may_be_foreign {
        set_sticky_bit(&fd, &stat, trust);
    }
    // Add a missing note: the disk may have been full when this backend created the file. The sticky bit marks the file
    // as this backend's.
    if stat.st_size == 0 && stat.st_nlink == 1 && mode(&stat) & STICKY != 0 {
        write_note(fd.as_fd(), lock_path, note);
    }
    Ok((stat.st_nlink > 0).then(|| LockFile::new(fd, FileId::of(&stat), remote)))
}

/// Makes programs that clean temporary directories skip the file, if possible.
pub(crate) fn protect_from_cleaners(file: BorrowedFd<'_>, trust: Trust) {
    if let Ok(stat) = rustix::fs::fstat(file) {
        set_sticky_bit(file, &stat, trust);
    }
}

/// Adds the sticky bit to a file that an older version created without it.
fn set_sticky_bit(file: impl AsFd, stat: &Stat, trust: Trust) {
    if stat.st_uid == trust.user && mode(stat) & STICKY != STICKY {
        // If the bit can't be set, the lock still works.
        let _ = rustix::fs::fchmod(file, Mode::from_raw_mode((mode(stat) | STICKY) as _));
    }
}

/// Returns the error for a file that can't be opened. If access is denied, the error names the file's owner and mode.
fn open_error(directory: &OwnedFd, lock_path: &LockPath, errno: Errno) -> Error {
    let error = failed("can't open", &lock_path.path, errno);
    if errno == Errno::WOULDBLOCK {
        return Error::rejected(format!("can't open {}: another program has a lease on it", lock_path.path.display()))
            .with_advice("try again when that program, such as a file server, has given up its lease (F_SETLEASE)");
    }
    match rustix::fs::statat(directory, &lock_path.name, AtFlags::SYMLINK_NOFOLLOW) {
        // The error for a socket differs between systems. That of macOS would blame the file system.
        Ok(stat) if file_type(&stat) == FileType::Socket => not_a_file(&lock_path.path, false),
        Ok(stat) if errno == Errno::ACCESS => Error::misconfigured(format!(
            "can't open {}, which belongs to user {} and has mode {:03o}",
            lock_path.path.display(),
            stat.st_uid,
            mode(&stat) & 0o777
        ))
        .with_source(std::io::Error::from(errno))
        .with_advice("ask its owner to allow access (chmod a+rw), or remove it while nobody uses it"),
        _ => error,
    }
}

/// Creates a file that becomes visible after `fill` has run. Its mode doesn't depend on the umask. Succeeds if another
/// process created the file first.
pub(crate) fn create(
    directory: &OwnedFd,
    lock_path: &LockPath,
    trust: Trust,
    fill: impl FnOnce(BorrowedFd<'_>) -> rustix::io::Result<()>,
) -> Result<()> {
    let fail = |errno| failed("can't create", &lock_path.path, errno);
    let temporary = temporary_name();
    let flags = flags() | OFlags::RDWR | OFlags::CREATE | OFlags::EXCL;
    let file = match rustix::fs::openat(directory, &temporary, flags, Mode::from_raw_mode(0o600)) {
        Ok(file) => file,
        // The directory was just removed. The caller's next try recreates it.
        Err(Errno::NOENT) => return Ok(()),
        Err(errno) => return Err(fail(errno)),
    };
    let final_mode = STICKY | if trust.shared { 0o666 } else { 0o600 };
    let result = rustix::fs::fchmod(&file, Mode::from_raw_mode(final_mode as _))
        .and_then(|()| fill(file.as_fd()))
        .and_then(|()| rename_no_replace(directory, &temporary, &lock_path.name));
    if result.is_err() {
        // If this fails, an unused file remains.
        let _ = rustix::fs::unlinkat(directory, &temporary, AtFlags::empty());
    }
    match result {
        Ok(()) | Err(Errno::EXIST) => Ok(()),
        Err(errno) => Err(fail(errno)),
    }
}

/// Renames the temporary file to `name`, failing if `name` exists.
fn rename_no_replace(directory: &OwnedFd, temporary: &str, name: &OsStr) -> rustix::io::Result<()> {
    #[cfg(any(all(target_os = "linux", not(pilotman_portable)), target_vendor = "apple"))]
    match rustix::fs::renameat_with(directory, temporary, directory, name, rustix::fs::RenameFlags::NOREPLACE) {
        // Some file systems lack `RENAME_NOREPLACE`, and some sandboxes forbid the call. A hard link also fails if
        // `name` exists, so use that instead.
        Err(Errno::INVAL | Errno::NOSYS | Errno::NOTSUP | Errno::PERM) => {}
        renamed => return renamed,
    }
    rustix::fs::linkat(directory, temporary, directory, name, AtFlags::empty())?;
    rustix::fs::unlinkat(directory, temporary, AtFlags::empty())
}

/// Returns whether the directory is on NFS or SMB, where the server manages the locks.
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
fn is_remote(directory: &OwnedFd) -> bool {
    const NFS: u64 = 0x6969;
    const SMB: [u64; 3] = [0x517b, 0xff53_4d42, 0xfe53_4d42];
    // The type of `f_type` varies between architectures.
    #[allow(clippy::unnecessary_cast)]
    rustix::fs::fstatfs(directory).is_ok_and(|found| {
        let kind = found.f_type as u64 & 0xffff_ffff;
        kind == NFS || SMB.contains(&kind)
    })
}

#[cfg(target_vendor = "apple")]
fn is_remote(directory: &OwnedFd) -> bool {
    rustix::fs::fstatfs(directory).is_ok_and(|found| found.f_flags & libc::MNT_LOCAL as u32 == 0)
}

/// Returns `false`: network file systems are detected only on Linux and macOS.
#[cfg(not(any(all(target_os = "linux", not(pilotman_portable)), target_vendor = "apple")))]
fn is_remote(_: &OwnedFd) -> bool {
    false
}

fn check_file(path: &Path, stat: &Stat, trust: Trust) -> Result<()> {
    if file_type(stat) != FileType::RegularFile {
        return Err(not_a_file(path, file_type(stat) == FileType::Directory));
    }
    if !trust.shared && !trust.includes(stat.st_uid) {
        return Err(unusable(
            path,
            &format!("belongs to another user (id {})", stat.st_uid),
            "remove it, or use another directory; to share the locks between users, set the option shared=true",
        ));
    }
    Ok(())
}
