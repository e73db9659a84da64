//! Builds the job's environment. None of the added variables contains a secret.

use std::collections::BTreeMap;
use std::env;
use std::ffi::{OsStr, OsString, c_char};
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::AtomicPtr;

use nix::unistd::{Pid, getpid};

use super::nested;
use super::spawn::Variables;
use crate::backend::{Inheritance, VARIABLE, WITHHELD_VARIABLE};

/// The variables in which systemd names the process that should receive the service's sockets or feed its watchdog.
/// systemd sets them to the wrapper's pid, which is replaced with the job's pid.
const PID_VARIABLES: [&str; 2] = ["LISTEN_PID", "WATCHDOG_PID"];

/// The variable that accompanies `LISTEN_PID`, and identifies the same process by the id of its pidfd. That id is
/// not known for the job's process, so the variable is removed.
const PIDFD_VARIABLE: &str = "LISTEN_PIDFDID";

/// Space for a pid and its NUL terminator.
const PID_LENGTH: usize = 12;

/// The values that describe the lock to the job.
#[derive(Debug)]
pub(crate) struct LockVariables {
    pub(crate) name: String,
    pub(crate) token: Option<u64>,
    pub(crate) owner: String,
    pub(crate) backend_kind: &'static str,
    /// Whether the job inherits the backend's URL.
    pub(crate) backend: Inheritance,
    /// The locks of this job and of the jobs that it is nested in.
    pub(crate) held: String,
}

impl LockVariables {
    /// Sets or removes each variable, so that no value of an outer `pilotman run` remains.
    fn apply(&self, all: &mut BTreeMap<OsString, OsString>) {
        let mut set = |name: &str, value: Option<&str>| match value {
            Some(value) => _ = all.insert(name.into(), value.into()),
            None => _ = all.remove(OsStr::new(name)),
        };
        let token = self.token.map(|token| token.to_string());
        set("PILOTMAN_NAME", Some(&self.name));
        set("PILOTMAN_TOKEN", token.as_deref());
        set("PILOTMAN_OWNER", Some(&self.owner));
        set("PILOTMAN_BACKEND_KIND", Some(self.backend_kind));
        set(nested::VARIABLE, Some(&self.held));
        set(WITHHELD_VARIABLE, (self.backend == Inheritance::Withheld).then_some("1"));
        if self.backend != Inheritance::Kept {
            set(VARIABLE, None);
        }
    }
}

/// The job's variables, in the form that `exec` takes. They are prepared in advance, because the new process must fill
/// in its pid without allocating.
#[derive(Debug)]
pub(super) struct Environment {
    /// NUL-terminated `NAME=value` strings.
    entries: Vec<Vec<u8>>,
    pointers: Vec<AtomicPtr<c_char>>,
}

impl Environment {
    /// Combines this process's variables with those of the lock.
    pub(super) fn new(lock: &LockVariables, wrapper: Pid) -> Self {
        let mut all: BTreeMap<OsString, OsString> = env::vars_os().collect();
        lock.apply(&mut all);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_of_outer_job_are_replaced() {
        let lock = LockVariables {
            name: "x".into(),
            token: None,
            owner: "me".into(),
            backend_kind: "file",
            backend: Inheritance::Withheld,
            held: String::new(),
        };
        let all = [(VARIABLE, "file:///a"), ("PILOTMAN_TOKEN", "7")].map(|(name, value)| (name.into(), value.into()));
        let mut all = BTreeMap::from(all);
        lock.apply(&mut all);
        let get = |name: &str| all.get(OsStr::new(name)).and_then(|value| value.to_str());
        assert_eq!((get(VARIABLE), get("PILOTMAN_TOKEN")), (None, None));
        assert_eq!((get("PILOTMAN_NAME"), get(WITHHELD_VARIABLE)), (Some("x"), Some("1")));
    }
}
