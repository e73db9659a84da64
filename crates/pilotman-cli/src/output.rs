//! Writes to standard output, tolerating a closed pipe.

use std::io::{ErrorKind, Write, stdout};

use crate::exit::Failure;

/// Prints `text`. A closed pipe (`pilotman list | head`) is not an error.
pub(crate) fn print(text: &str) -> Result<(), Failure> {
    try_print(text).map(drop)
}

/// Prints `text`. Returns `false` if the reader is gone.
pub(crate) fn try_print(text: &str) -> Result<bool, Failure> {
    // With SIGXFSZ blocked, a write that exceeds `ulimit -f` returns an error instead of killing the process.
    // Blocking a valid signal can't fail.
    #[cfg(unix)]
    let _ = nix::sys::signal::SigSet::from(nix::sys::signal::SIGXFSZ).thread_block();
    let mut out = stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(Failure::internal("can't write the output", error)),
    }
}

/// Prints `value` as indented JSON.
pub(crate) fn print_json(value: &serde_json::Value) -> Result<(), Failure> {
    print(&format!("{value:#}\n"))
}
