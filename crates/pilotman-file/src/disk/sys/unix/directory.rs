//! Opens and creates directories, and checks who else can write to them.

use std::fs::DirBuilder;
use std::os::fd::OwnedFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use pilotman_core::Result;
use rustix::fs::{Access, AtFlags, CWD, FileType, Mode, OFlags, Stat};
use rustix::io::Errno;

use crate::disk::directory::Trust;
use crate::disk::failure::{failed, unusable};

/// The mode of a directory for one user.
const PRIVATE_MODE: u32 = 0o700;
/// The mode of a directory for all users: everybody can create files, but only a file's owner can remove it.
const SHARED_MODE: u32 = 0o1777;

/// The mode of newly created parents of a shared directory.
const PARENT_MODE: u32 = 0o755;

impl Trust {
    /// Returns whether files owned by `user` are trusted. Root is always trusted.
    pub(crate) fn includes(self, user: u32) -> bool {
        user == self.user || user == 0
    }
}

/// Opens a directory, and fails if its owner or permissions are unsafe. Returns `None` if it doesn't exist.
pub(crate) fn open_directory(path: &Path, trust: Trust) -> Result<Option<OwnedFd>> {
    let fail = |errno| failed("can't open the lock directory", path, errno);
    // Refuse a symbolic link owned by another user, who could redirect it while locks are held.
    match rustix::fs::statat(CWD, path, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(stat) if file_type(&stat) == FileType::Symlink && !trust.includes(stat.st_uid) => {
            return Err(unusable(
                path,
                "is a symbolic link owned by another user",
                "remove it, or use a directory that belongs to you",
            ));
        }
        Ok(_) => {}
        Err(Errno::NOENT) => return Ok(None),
        Err(errno) => return Err(fail(errno)),
    }
    #[cfg(all(target_os = "linux", not(pilotman_portable)))]
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    #[cfg(any(not(target_os = "linux"), pilotman_portable))]
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let directory = match rustix::fs::open(path, flags, Mode::empty()) {
        Ok(directory) => directory,
        Err(Errno::NOENT) => return Ok(None),
        Err(Errno::NOTDIR) => {
            return Err(unusable(
                path,
                "can't be the lock directory, because it or one of its parents is a file",
                "use another directory",
            ));
        }
        Err(errno) => return Err(fail(errno)),
    };
    let stat = rustix::fs::fstat(&directory).map_err(fail)?;
    check_permissions(path, &stat, trust)?;
    Ok(Some(directory))
}

fn check_permissions(path: &Path, stat: &Stat, trust: Trust) -> Result<()> {
    let mode = mode(stat);
    let sticky = mode & 0o1000 != 0;
    if trust.shared {
        if mode & 0o002 != 0 && !sticky && stat.st_uid != trust.user {
            return Err(unusable(
                path,
                &format!("is world-writable (mode {:o}), so any user can replace a held lock file", mode),
                "set the sticky bit (chmod +t), or use another directory",
            ));
        }
        return Ok(());
    }
    if mode & 0o022 != 0 {
        let advice = if sticky {
            // A directory such as `/tmp` or `/run/lock` must stay writable.
            "use another directory; to share the locks between users, set the option shared=true"
        } else {
            "remove the permission (chmod go-w) or use another directory; to share the locks between users, set \
                 the option shared=true"
        };
        return Err(unusable(path, &format!("is writable by other users (mode {mode:o})"), advice));
    }
    if !trust.includes(stat.st_uid) {
        return Err(unusable(
            path,
            &format!("belongs to another user (id {})", stat.st_uid),
            "use a directory that belongs to you; to share the locks between users, set the option shared=true",
        ));
    }
    Ok(())
}

pub(crate) fn create_directory(path: &Path, trust: Trust) -> Result<()> {
    let fail = |path: &Path, error: std::io::Error| {
        let errno = Errno::from_io_error(&error).unwrap_or(Errno::IO);
        failed("can't create the lock directory", path, errno)
    };
    // Parent directories are private too, unless the locks are shared.
    if let Some(parent) = path.parent().filter(|parent| !parent.exists()) {
        create_parents(parent, trust).map_err(|error| fail(parent, error))?;
    }
    let mode = if trust.shared { SHARED_MODE } else { PRIVATE_MODE };
    match create_one(path, mode) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(fail(path, error)),
        _ => Ok(()),
    }
}

fn create_parents(path: &Path, trust: Trust) -> std::io::Result<()> {
    if let Some(parent) = path.parent().filter(|parent| !parent.exists()) {
        create_parents(parent, trust)?;
    }
    create_one(path, if trust.shared { PARENT_MODE } else { PRIVATE_MODE })
}

/// Creates a directory with this mode. Succeeds if another process created it first.
fn create_one(path: &Path, mode: u32) -> std::io::Result<()> {
    // Fall back on a plain `mkdir` after any error, because some file systems lack `RENAME_NOREPLACE`. If the cause was
    // something else, `mkdir` fails too and reports it.
    #[cfg(all(target_os = "linux", not(pilotman_portable)))]
    if mode != PRIVATE_MODE && create_atomically(path, mode).is_ok() {
        return Ok(());
    }
    match DirBuilder::new().mode(mode).create(path) {
        // The umask may have removed bits from the mode.
        Ok(()) => rustix::fs::chmod(path, Mode::from_raw_mode(mode as _)).map_err(std::io::Error::from),
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(error),
    }
}

/// Creates a directory that has its final mode from the moment it appears. With `mkdir` followed by `chmod`, other
/// users could be denied access between the two calls.
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
fn create_atomically(path: &Path, mode: u32) -> rustix::io::Result<()> {
    use pilotman_core::random::{Random, SystemRandom};

    let temporary =
        path.with_file_name(format!(".pilotman-new-{}-{:x}", std::process::id(), SystemRandom::new().next()));
    rustix::fs::mkdir(&temporary, Mode::RWXU)?;
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let result = rustix::fs::open(&temporary, flags, Mode::empty())
        .and_then(|directory| rustix::fs::fchmod(directory, Mode::from_raw_mode(mode)))
        .and_then(|()| rustix::fs::renameat_with(CWD, &temporary, CWD, path, rustix::fs::RenameFlags::NOREPLACE));
    if result.is_err() {
        rustix::fs::rmdir(&temporary)?;
    }
    result
}

pub(crate) fn canonicalize(path: &Path) -> std::io::Result<PathBuf> {
    path.canonicalize()
}

/// Fails unless this user can create a directory in `path`.
pub(crate) fn check_writable(path: &Path) -> rustix::io::Result<()> {
    rustix::fs::access(path, Access::WRITE_OK | Access::EXEC_OK)
}

/// Returns whether the file system is known to have no room for another file.
pub(crate) fn is_full(path: &Path) -> bool {
    rustix::fs::statvfs(path).is_ok_and(|space| space.f_bavail == 0 || (space.f_files > 0 && space.f_favail == 0))
}

/// Returns the type of a file.
pub(crate) fn file_type(stat: &Stat) -> FileType {
    FileType::from_raw_mode(stat.st_mode)
}

/// Returns the permission bits of a file, including the sticky bit.
pub(crate) fn mode(stat: &Stat) -> u32 {
    // The field is narrower on other systems.
    #[allow(clippy::useless_conversion)]
    let mode = u32::from(stat.st_mode);
    mode & 0o7777
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::directory::{open, open_or_create};
    use pilotman_core::ErrorKind;
    use std::os::unix::fs::{PermissionsExt, symlink};

    fn trust(shared: bool) -> Trust {
        Trust { shared, user: rustix::process::geteuid().as_raw() }
    }

    fn mode(path: &Path) -> u32 {
        std::fs::metadata(path).unwrap().permissions().mode() & 0o7777
    }

    #[test]
    fn new_directory_is_private_or_sticky() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("a/b/c");
        open_or_create(&path, trust(false)).unwrap();
        assert_eq!(mode(&path), 0o700);
        let path = root.path().join("all");
        open_or_create(&path, trust(true)).unwrap();
        assert_eq!(mode(&path), 0o1777);
        assert!(open(&root.path().join("none"), trust(false)).unwrap().is_none());
    }

    #[test]
    fn directory_that_others_can_write_needs_the_shared_option() {
        let root = tempfile::tempdir().unwrap();
        for bad in [0o770, 0o777, 0o1777, 0o702] {
            std::fs::set_permissions(root.path(), std::fs::Permissions::from_mode(bad)).unwrap();
            let error = open(root.path(), trust(false)).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Misconfigured);
            assert_eq!(error.advice().unwrap().contains("chmod"), bad != 0o1777, "{error}");
            assert!(open(root.path(), trust(true)).unwrap().is_some());
        }
        let stranger = Trust { shared: true, user: u32::MAX - 5 };
        std::fs::set_permissions(root.path(), std::fs::Permissions::from_mode(0o777)).unwrap();
        assert_eq!(open(root.path(), stranger).unwrap_err().kind(), ErrorKind::Misconfigured);
        std::fs::set_permissions(root.path(), std::fs::Permissions::from_mode(0o1777)).unwrap();
        assert!(open(root.path(), stranger).unwrap().is_some());
    }

    #[test]
    fn symbolic_link_of_another_user_is_refused() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("real")).unwrap();
        std::fs::set_permissions(root.path().join("real"), std::fs::Permissions::from_mode(0o700)).unwrap();
        let link = root.path().join("link");
        symlink("real", &link).unwrap();
        assert!(open(&link, trust(false)).unwrap().is_some());
        if rustix::process::geteuid().is_root() {
            std::os::unix::fs::lchown(&link, Some(65534), None).unwrap();
            assert_eq!(open(&link, trust(false)).unwrap_err().kind(), ErrorKind::Misconfigured);
        }
    }

    #[cfg(all(target_os = "linux", not(pilotman_portable)))]
    #[test]
    fn shared_directory_appears_with_its_final_mode() {
        use rustix::fs::inotify;

        for (path, expected_mode) in [("new", SHARED_MODE), ("new/locks", PARENT_MODE)] {
            let root = tempfile::tempdir().unwrap();
            let watcher = inotify::init(inotify::CreateFlags::NONBLOCK | inotify::CreateFlags::CLOEXEC).unwrap();
            inotify::add_watch(&watcher, root.path(), inotify::WatchFlags::ATTRIB).unwrap();
            open_or_create(&root.path().join(path), trust(true)).unwrap();
            let mut buffer = [std::mem::MaybeUninit::uninit(); 1024];
            let mut events = inotify::Reader::new(&watcher, &mut buffer);
            while let Ok(event) = events.next() {
                assert_ne!(event.file_name(), Some(c"new"), "the mode changed after the directory appeared");
            }
            // The loser of a race leaves nothing behind.
            create_directory(&root.path().join("new"), trust(true)).unwrap();
            assert_eq!(std::fs::read_dir(root.path()).unwrap().count(), 1);
            assert_eq!(mode(&root.path().join("new")), expected_mode);
        }
    }

    #[test]
    fn dangling_link_is_misconfigured() {
        let root = tempfile::tempdir().unwrap();
        symlink("missing", root.path().join("link")).unwrap();
        for path in ["link", "link/locks"] {
            let error = open_or_create(&root.path().join(path), trust(false)).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
        }
    }

    #[test]
    fn file_is_refused_as_directory() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for path in [file.path().to_owned(), file.path().join("below")] {
            let error = open_or_create(&path, trust(false)).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
        }
    }
}
