//! Runs the released and current `pilotman` binaries.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::{Child, ChildStdin, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
pub(crate) use pilotman_testkit::wait::eventually as until;
use serde_json::Value;

/// The `pilotman` binary of one version.
#[derive(Debug)]
pub(crate) struct Version {
    pub name: &'static str,
    pub program: PathBuf,
}

/// Returns the binaries of the last release and the current build.
pub(crate) fn both_versions() -> [Version; 2] {
    let released = std::env::var_os("PILOTMAN_RELEASED")
        .expect("PILOTMAN_RELEASED must name the released binary: run `cargo xtask compat binaries`");
    [Version { name: "released", program: released.into() }, Version::current()]
}

/// How a command ended.
#[derive(Debug)]
pub(crate) struct Ended {
    pub status: Option<i32>,
    stdout: String,
    pub stderr: String,
}

impl Ended {
    /// Asserts the exit status, and returns the standard output.
    #[track_caller]
    pub(crate) fn expect(self, status: i32) -> String {
        assert_eq!(self.status, Some(status), "{self:?}");
        self.stdout
    }
}

impl Version {
    pub(crate) fn current() -> Self {
        Self { name: "new", program: env!("CARGO_BIN_EXE_pilotman").into() }
    }

    /// Starts the command on a backend.
    pub(crate) fn start(&self, url: &str, arguments: &[&str]) -> Running {
        let mut command = Command::new(&self.program);
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("PILOTMAN") {
                command.env_remove(name);
            }
        }
        let (stdout, stderr) = (tempfile::tempfile().unwrap(), tempfile::tempfile().unwrap());
        command.args(arguments).env("PILOTMAN_BACKEND", url).stdin(Stdio::piped());
        command.stdout(stdout.try_clone().unwrap()).stderr(stderr.try_clone().unwrap());
        let mut process = command.spawn().unwrap();
        Running { stdin: process.stdin.take(), process, stdout, stderr }
    }

    /// Runs the command on a backend and waits for it to exit.
    #[track_caller]
    pub(crate) fn run(&self, url: &str, arguments: &[&str]) -> Ended {
        self.start(url, arguments).wait()
    }

    /// Starts a job that holds a lock until the job's stdin is closed. Returns once the lock is held. `lock` is the
    /// command-line arguments that select the lock.
    #[track_caller]
    pub(crate) fn hold(&self, url: &str, lock: &[&str]) -> Running {
        self.hold_with(url, "run", lock)
    }

    /// Like [`Self::hold`], with the subcommand `run` or `elect`.
    #[track_caller]
    pub(crate) fn hold_with(&self, url: &str, subcommand: &str, lock: &[&str]) -> Running {
        let mut running = self.start(url, &[&[subcommand], lock, &["--", "sh", "-c", "echo held; exec cat"]].concat());
        running.wait_for("the lock", |stdout, _| stdout == "held\n");
        running
    }

    /// Makes one attempt, and returns whether it acquired the lock.
    #[track_caller]
    pub(crate) fn acquires(&self, url: &str, lock: &[&str]) -> bool {
        let ended = self.run(url, &[&["run", "-n"], lock, &["--", "true"]].concat());
        match ended.status {
            Some(0) => true,
            Some(75) => false,
            _ => panic!("the {} command: {ended:?}", self.name),
        }
    }

    /// Runs a subcommand that prints JSON.
    #[track_caller]
    pub(crate) fn json(&self, url: &str, arguments: &[&str]) -> Value {
        let printed = self.run(url, arguments).expect(0);
        serde_json::from_str(&printed).unwrap_or_else(|error| panic!("{error}: {printed}"))
    }
}

/// A running command. Dropping this kills it.
#[derive(Debug)]
pub(crate) struct Running {
    process: Child,
    stdin: Option<ChildStdin>,
    stdout: File,
    stderr: File,
}

impl Running {
    /// Returns the standard output so far.
    pub(crate) fn stdout(&self) -> String {
        read(&self.stdout)
    }

    /// Returns the standard error so far.
    pub(crate) fn stderr(&self) -> String {
        read(&self.stderr)
    }

    /// Waits until `condition` returns true for the command's standard output and error.
    #[track_caller]
    pub(crate) fn wait_for(&mut self, what: &str, condition: impl Fn(&str, &str) -> bool) {
        until(what, || {
            let has_ended = self.process.try_wait().unwrap().is_some();
            let (stdout, stderr) = (read(&self.stdout), read(&self.stderr));
            let found = condition(&stdout, &stderr);
            assert!(found || !has_ended, "the command ended while the test waited for {what}: {stdout}{stderr}");
            found
        });
    }

    /// Closes the input, which ends the job of [`Version::hold`], and waits for the exit.
    #[track_caller]
    pub(crate) fn wait(mut self) -> Ended {
        drop(self.stdin.take());
        self.wait_with_stdin_open()
    }

    /// Sends `TERM`, and waits for the exit.
    #[track_caller]
    pub(crate) fn terminate(mut self) -> Ended {
        assert_eq!(self.process.try_wait().unwrap(), None, "the command has ended by itself: {}", self.stderr());
        let id = Pid::from_raw(self.process.id().try_into().unwrap());
        kill(id, Signal::SIGTERM).unwrap();
        self.wait()
    }

    /// Kills the command's guardian, which can then neither release its lock nor record the end of its job.
    pub(crate) fn crash(self) {
        let children = std::fs::read_to_string(format!("/proc/{0}/task/{0}/children", self.process.id())).unwrap();
        kill(Pid::from_raw(children.trim().parse().unwrap()), Signal::SIGKILL).unwrap();
        self.wait_with_stdin_open();
    }

    /// Waits for the exit without closing the input.
    #[track_caller]
    pub(crate) fn wait_with_stdin_open(mut self) -> Ended {
        let mut ended = None;
        until("the end of the command", || {
            ended = self.process.try_wait().unwrap();
            ended.is_some()
        });
        Ended { status: ended.and_then(|s| s.code()), stdout: read(&self.stdout), stderr: read(&self.stderr) }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // Both calls fail if the process has ended.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Reads the whole file without moving the file offset, which is shared with the command that writes to the file.
fn read(file: &File) -> String {
    let mut content = vec![0; file.metadata().unwrap().len() as usize];
    file.read_exact_at(&mut content, 0).unwrap();
    String::from_utf8_lossy(&content).into_owned()
}
