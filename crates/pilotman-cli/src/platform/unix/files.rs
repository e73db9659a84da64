//! Executable files, and the streams for output.

use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::{fmt, io};

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags, FcntlArg, FdFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::statvfs::{FsFlags, statvfs};
use nix::unistd::{AccessFlags, access, faccessat};

use crate::platform::common::Output;

/// Where the C library searches for programs if `PATH` is unset.
pub(crate) const DEFAULT_PATH: &str = "/bin:/usr/bin";

/// Returns the files that the program `path` may mean.
pub(crate) fn executable_names(path: PathBuf) -> Vec<PathBuf> {
    vec![path]
}

/// Says why an existing file can't be executed.
pub(crate) fn check_executable(path: &Path) -> Result<(), String> {
    // Only the first check counts capabilities, as `exec` does. Old container runtimes refuse it.
    faccessat(AT_FDCWD, path, AccessFlags::X_OK, AtFlags::AT_EACCESS)
        .or_else(|_| access(path, AccessFlags::X_OK))
        .map_err(|error| error.desc().into())
}

/// Returns whether a file's mount is read-only, or shares a directory of the host, as WSL does with Windows' drives.
pub(crate) fn is_on_read_only_or_9p_mount(path: &Path) -> bool {
    statvfs(path).is_ok_and(|mount| mount.flags().contains(FsFlags::ST_RDONLY)) || is_on_9p(path)
}

#[cfg(target_os = "linux")]
fn is_on_9p(path: &Path) -> bool {
    use nix::sys::statfs::{FsType, statfs};

    const V9FS_MAGIC: FsType = FsType(0x0102_1997);
    statfs(path).is_ok_and(|mount| mount.filesystem_type() == V9FS_MAGIC)
}

#[cfg(not(target_os = "linux"))]
fn is_on_9p(_: &Path) -> bool {
    false
}

/// Takes over descriptor `number`. The job doesn't inherit it, so that the reader sees EOF when `pilotman` exits.
/// Standard streams are the exception: the job keeps them.
pub(crate) fn open_status_output(number: i32) -> io::Result<File> {
    #[expect(unsafe_code, reason = "a number from the command line becomes a descriptor")]
    // SAFETY: nothing here closes an inherited descriptor. The first operation on this one is a duplication, which
    // fails if the descriptor is not open.
    let inherited = unsafe { BorrowedFd::borrow_raw(number) };
    let duplicate = inherited.try_clone_to_owned()?;
    if number > 2 {
        fcntl(inherited, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC))?;
    }
    Ok(duplicate.into())
}

/// Waits until the reader of standard output has gone. Returns `false` if the system can't tell.
pub(crate) fn wait_until_output_is_unread() -> bool {
    let stdout = io::stdout();
    // macOS reports a hangup only on request.
    let mut output = [PollFd::new(stdout.as_fd(), PollFlags::POLLHUP)];
    while poll(&mut output, PollTimeout::NONE) == Err(Errno::EINTR) {}
    output[0].revents().is_some_and(|events| events.intersects(PollFlags::POLLERR | PollFlags::POLLHUP))
}

impl<T: AsFd + fmt::Debug + Send + Sync + 'static> Output for T {
    fn write(&self, bytes: &[u8]) -> io::Result<usize> {
        Ok(rustix::io::write(self, bytes)?)
    }

    fn is_ready(&self) -> bool {
        let mut output = [PollFd::new(self.as_fd(), PollFlags::POLLOUT)];
        // macOS can't poll a device such as a terminal, and reports it as invalid.
        poll(&mut output, PollTimeout::ZERO) == Ok(1) && output[0].revents() != Some(PollFlags::POLLNVAL)
    }
}
