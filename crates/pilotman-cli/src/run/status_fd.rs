//! Opens the descriptor of `--status-fd`.

use std::fs::File;
use std::os::fd::BorrowedFd;

use nix::fcntl::{FcntlArg, FdFlag, fcntl};

use crate::exit::Failure;

/// Takes over descriptor `number`. The job doesn't inherit it, so that the reader sees EOF when `pilotman` exits.
/// Standard streams are the exception: the job keeps them.
pub(crate) fn open(number: i32) -> Result<File, Failure> {
    let failed = |error: std::io::Error| Failure::usage(format!("--status-fd {number}: {error}"));
    #[expect(unsafe_code, reason = "a number from the command line becomes a descriptor")]
    // SAFETY: nothing here closes an inherited descriptor. The first operation on this one is a duplication, which
    // fails if the descriptor is not open.
    let inherited = unsafe { BorrowedFd::borrow_raw(number) };
    let duplicate = inherited.try_clone_to_owned().map_err(failed)?;
    if number > 2 {
        fcntl(inherited, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC)).map_err(|error| failed(error.into()))?;
    }
    Ok(duplicate.into())
}
