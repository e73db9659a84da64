//! The types that all systems share.

use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;
use std::{fmt, io};

use pilotman::Guard;
use pilotman::clock::{Clock, SystemClock, Time};

use crate::exit::Failure;

/// Reads the clock of the leases, which keeps running while the machine is suspended.
pub(crate) fn now() -> Time {
    SystemClock::new().now()
}

/// Returns how long to wait before comparing the clock with `deadline` again. A timeout stands still while the machine
/// is suspended, and only Linux has a timer that doesn't.
pub(super) fn wait_time(deadline: Time) -> Duration {
    const MAX_WAIT: Duration = Duration::from_millis(250);
    let left = deadline.since(now());
    if cfg!(all(target_os = "linux", not(pilotman_portable))) || deadline == Time::NEVER {
        left
    } else {
        left.min(MAX_WAIT)
    }
}

/// How to start a job.
#[derive(Debug)]
#[cfg_attr(windows, expect(dead_code, reason = "Windows has no job control, and no lock to inherit"))]
pub(crate) struct Launch<'a> {
    pub(crate) file: &'a Path,
    /// The program's name and its arguments.
    pub(crate) command: &'a [OsString],
    /// The variables to set, or to remove (`None`).
    pub(crate) variables: &'a [(&'a str, Option<String>)],
    /// The locks that the job inherits, if their backend allows that.
    pub(crate) inherited: &'a [Guard],
    /// When to give up on a program that doesn't load, for example because its file system hangs.
    pub(crate) deadline: Time,
    /// Whether this process may start another job later.
    pub(crate) may_restart: bool,
}

/// Why a job didn't start.
#[derive(Debug)]
pub(crate) enum StartError {
    /// The system refused to run the program.
    Program(io::Error),
    Other(Failure),
}

/// What a notice asks of a running job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Demand {
    /// To end, as `TERM` and `INT` do.
    End,
    /// Perhaps to end. After `HUP` or `QUIT`, many programs only reload their configuration or print their threads.
    Ambiguous { signal: i32 },
    /// The wrapper or `pilotman cron` was killed, so the job must die too.
    Die,
}

/// What Ctrl-Z suspends while no job runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Suspend {
    Everything,
    /// Only the process that the user sees, so that the lock is still renewed.
    Wrapper,
}

/// A stream for events, which other processes may share.
pub(crate) trait Output: fmt::Debug + Send + Sync + 'static {
    fn write(&self, bytes: &[u8]) -> io::Result<usize>;

    /// Returns whether a write of up to 4 KiB is sure not to block.
    fn is_ready(&self) -> bool;
}
