//! Exit statuses, and the table that documents them.

use std::fmt;

use pilotman::{Error, ErrorKind};

/// Defines each status once, for both [`Code`] and [`table`].
macro_rules! statuses {
    ($($name:ident = $number:literal: $meaning:literal,)*) => {
        /// The statuses that `pilotman` itself sets. The numbers come from `sysexits.h` and the shell.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[repr(u8)]
        pub(crate) enum Code {
            $($name = $number,)*
        }

        /// Each exit status and its meaning.
        pub(crate) const STATUSES: &[(&str, &str)] = &[
            ("0..255", "the status of COMMAND, if it ran and kept the lock until it ended"),
            ("128+n", "signal n ended COMMAND, or pilotman while it waited"),
            $((stringify!($number), $meaning),)*
        ];
    };
}

statuses! {
    Usage = 64: "usage: an option or a name is wrong; nothing was locked",
    Unavailable = 69: "the backend can't be reached, or there is no quorum",
    Internal = 70: "internal error",
    NotAcquired = 75: "not acquired: others hold the lock (changed by run -E)",
    Lost = 76: "the lock was lost or reached its time limit while COMMAND ran",
    Misconfigured = 78: "misconfigured: URL, permissions, an unsupported option, or a problem that doctor found",
    NotExecutable = 126: "COMMAND can't be executed",
    NotFound = 127: "COMMAND was not found",
}

/// The note printed below the exit status table.
pub(crate) const NOTE: &str = "COMMAND may use the same numbers; the exit event of --json tells them apart.";

/// Returns the table of exit statuses for `--help`. A test compares this table with the manual pages and the README.
pub(crate) fn table() -> String {
    let rows =
        STATUSES.iter().fold(String::new(), |rows, (status, meaning)| rows + &format!("  {status:<8}{meaning}\n"));
    format!("Exit status:\n{rows}{NOTE}")
}

impl Code {
    pub(crate) const fn of(kind: ErrorKind) -> Self {
        match kind {
            ErrorKind::TimedOut | ErrorKind::Deadlock => Self::NotAcquired,
            ErrorKind::Lost => Self::Lost,
            ErrorKind::Unavailable | ErrorKind::NoQuorum => Self::Unavailable,
            ErrorKind::Misconfigured | ErrorKind::Unsupported => Self::Misconfigured,
            ErrorKind::InvalidName => Self::Usage,
            // `Closed`, `Cancelled` and unknown kinds can only reach this point through a bug.
            _ => Self::Internal,
        }
    }
}

/// An error message and its exit status.
#[derive(Debug, Clone)]
pub(crate) struct Failure {
    pub(crate) code: Code,
    pub(crate) message: String,
    /// The library's error, if the failure is one.
    pub(crate) cause: Option<Error>,
}

impl Failure {
    pub(crate) fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), cause: None }
    }

    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::new(Code::Usage, message)
    }

    /// Describes a failed system call. If the call hit a resource limit, the code is [`Code::Unavailable`], because a
    /// later attempt might succeed.
    #[cfg(unix)]
    pub(crate) fn system(what: &str, error: impl Into<std::io::Error>) -> Self {
        use nix::libc::{EAGAIN, EMFILE, ENFILE, ENOMEM};

        let error = error.into();
        let is_limit = matches!(error.raw_os_error(), Some(EAGAIN | EMFILE | ENFILE | ENOMEM));
        Self::new(if is_limit { Code::Unavailable } else { Code::Internal }, format!("{what}: {error}"))
    }

    pub(crate) fn no_thread(error: impl fmt::Display) -> Self {
        Self::new(Code::Unavailable, format!("can't start a thread: {error}"))
    }

    pub(crate) fn internal(what: &str, error: impl fmt::Display) -> Self {
        Self::new(Code::Internal, format!("{what}: {error}"))
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self { code: Code::of(error.kind()), message: error.to_string(), cause: Some(error) }
    }
}

/// How `pilotman` ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    Success,
    /// The job's command (the child) exited with this status. On Windows it has 32 bits.
    Child(u32),
    /// This signal ended the child.
    ChildSignal(i32),
    /// `pilotman` chose this status.
    Own(u8),
    /// This signal ended `pilotman`.
    Signal(i32),
}

impl Ending {
    pub(crate) const fn status(self) -> u32 {
        match self {
            Self::Success => 0,
            Self::Child(status) => status,
            Self::Own(status) => status as u32,
            // Signals are numbered 1..=64.
            Self::ChildSignal(signal) | Self::Signal(signal) => (128 + signal) as u32,
        }
    }

    pub(crate) const fn is_from_child(self) -> bool {
        matches!(self, Self::Child(_) | Self::ChildSignal(_))
    }
}

impl From<Code> for Ending {
    fn from(code: Code) -> Self {
        Self::Own(code as u8)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_have_the_status_of_their_kind() {
        assert_eq!(Code::of(ErrorKind::TimedOut) as u8, 75);
        assert_eq!(Code::of(ErrorKind::NoQuorum) as u8, 69);
        assert_eq!(Code::of(ErrorKind::Unsupported) as u8, 78);
        assert_eq!(Code::of(ErrorKind::InvalidName) as u8, 64);
        assert_eq!(Code::of(ErrorKind::Internal) as u8, 70);
        assert_eq!(Ending::ChildSignal(15).status(), 143);
    }
}
