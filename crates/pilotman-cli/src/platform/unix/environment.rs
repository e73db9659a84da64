//! Builds the job's environment in the form that `exec` takes.

use std::collections::BTreeMap;
use std::env;
use std::ffi::{OsStr, OsString, c_char};
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::AtomicPtr;

use nix::unistd::{Pid, getpid};

use super::spawn::Variables;

/// The variables in which systemd names the process that should receive the service's sockets or feed its watchdog.
/// systemd sets them to the wrapper's pid, which is replaced with the job's pid.
const PID_VARIABLES: [&str; 2] = ["LISTEN_PID", "WATCHDOG_PID"];

/// The variable that accompanies `LISTEN_PID`, and identifies the same process by the id of its pidfd. That id is
/// not known for the job's process, so the variable is removed.
const PIDFD_VARIABLE: &str = "LISTEN_PIDFDID";

/// Space for a pid and its NUL terminator.
const PID_LENGTH: usize = 12;

/// The job's variables. They are prepared in advance, because the new process must fill in its pid without allocating.
#[derive(Debug)]
pub(super) struct Environment {
    /// NUL-terminated `NAME=value` strings.
    entries: Vec<Vec<u8>>,
    pointers: Vec<AtomicPtr<c_char>>,
}

impl Environment {
    /// Applies `changes` to this process's variables.
    pub(super) fn new(changes: &[(&str, Option<String>)], wrapper: Pid) -> Self {
        let mut all: BTreeMap<OsString, OsString> = env::vars_os().collect();
        for (name, value) in changes {
            match value {
                Some(value) => all.insert(name.into(), value.into()),
                None => all.remove(OsStr::new(name)),
            };
        }
        let wrapper = wrapper.to_string();
        if all.get(OsStr::new("LISTEN_PID")).is_some_and(|pid| **pid == *wrapper) {
            all.remove(OsStr::new(PIDFD_VARIABLE));
        }
        let entry = |(name, value): (OsString, OsString)| {
            let needs_job_pid = value == *wrapper && PID_VARIABLES.iter().any(|variable| name == *variable);
            let value = if needs_job_pid { &[0; PID_LENGTH] } else { value.as_bytes() };
            [name.as_bytes(), b"=", value, &[0]].concat()
        };
        let mut entries: Vec<_> = all.into_iter().map(entry).collect();
        let pointers = entries.iter_mut().map(|entry| AtomicPtr::new(entry.as_mut_ptr().cast()));
        let pointers = pointers.chain([AtomicPtr::default()]).collect();
        Self { entries, pointers }
    }

    /// Fills in the pid of the calling process, and returns the variables. Async-signal-safe.
    pub(super) fn fill_in_pid(&mut self) -> Variables {
        let own_pid = getpid();
        for entry in self.entries.iter_mut().filter(|entry| entry.ends_with(&[0; PID_LENGTH])) {
            let start = entry.len() - PID_LENGTH - 1;
            // This can't fail: any pid fits in `PID_LENGTH`.
            let _ = write!(&mut entry[start..], "{own_pid}");
        }
        self.pointers.as_ptr().cast()
    }
}
