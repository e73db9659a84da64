//! Tests `pilotman cron`.

use std::process::Command;
use std::time::SystemTime;

use nix::sys::signal::Signal;
use pilotman_testkit::wait::{LIMIT, eventually};
use pilotman_testkit::{Process, unique};
use serde_json::Value;

use crate::common::*;

mod check;
mod due_times;
mod file;
mod first_due;
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
mod holds;
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "postgres", feature = "redis"))]
mod machines;
mod mistakes;
mod options;
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "postgres", feature = "redis"))]
mod outages;
mod own_check;
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "redis"))]
mod probe;
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "mysql"))]
mod read_only;
mod reloads;
mod runs;
#[cfg(target_os = "linux")]
mod scripts;
mod starts;
mod warnings;

const EVERY_SECOND: &str = "* * * * * * *";
const LEAP_DAY: &str = "0 0 29 2 *";
/// A command that lasts until the file `end` exists.
const UNTIL_END: &str = "echo $$ >>pid; until [ -e end ]; do sleep 0.1; done";

/// Returns a directory whose file `crontab` has this text.
fn with_crontab(text: &str) -> Scratch {
    let scratch = Scratch::new();
    scratch.write("crontab", text);
    scratch
}

/// Returns a directory with a crontab whose only job is called `job`, and is due each second.
fn with_job(options: &str, command: &str) -> Scratch {
    with_crontab(&format!("CRON_TZ=UTC\n# pilotman: job {options}\n{EVERY_SECOND} {command}\n"))
}

/// Like [`with_job`], but the job is due in three seconds. In case of a slow start, it is due every 30 s.
fn with_rare_job(options: &str, command: &str) -> Scratch {
    let second = (SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() + 3) % 30;
    with_crontab(&format!("CRON_TZ=UTC\n# pilotman: job {options}\n{second}/30 * * * * * * {command}\n"))
}

fn cron(scratch: &Scratch, options: &[&str]) -> Command {
    let mut command = scratch.pilotman(&["cron", "crontab"]);
    command.args(options).env_remove("TZ").env_remove("CRON_TZ");
    command
}

/// A running `pilotman cron --json`.
struct Instance(Process);

impl Instance {
    fn start(scratch: &Scratch, url: &str) -> Self {
        let mut command = cron(scratch, &["--json"]);
        command.env("PILOTMAN_BACKEND", url);
        let instance = Self(Process::spawn("pilotman", command, &scratch.path(&unique())).unwrap());
        instance.wait_for("scheduling");
        instance
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.0.log()).unwrap()
    }

    fn events(&self, kind: &str) -> Vec<Value> {
        let log = self.log();
        log.lines().filter_map(|line| line.parse::<Value>().ok()).filter(|event| event["event"] == kind).collect()
    }

    /// Returns the first event of this kind.
    fn wait_for(&self, kind: &str) -> Value {
        eventually(kind, || !self.events(kind).is_empty() || !self.events("exit").is_empty());
        self.events(kind).into_iter().next().unwrap_or_else(|| panic!("no {kind}: {}", self.log()))
    }

    fn signal(&self, sent: Signal) {
        signal(self.0.id().cast_signed(), sent);
    }

    fn expect_exit(&mut self, status: i32) {
        assert_eq!(self.0.wait_exit(LIMIT).unwrap().code(), Some(status), "{}", self.log());
    }

    fn stop(&mut self) {
        self.signal(Signal::SIGTERM);
        self.expect_exit(0);
    }
}

/// Waits until a job has written a process id to the file `pid`.
fn written_pid(scratch: &Scratch) -> String {
    eventually("the job writes a process id", || scratch.read("pid").contains('\n'));
    scratch.read("pid").lines().next().unwrap().to_owned()
}

fn is_running(pid: &str) -> bool {
    let state = out(&Command::new("ps").args(["-o", "stat=", "-p", pid]).output().unwrap());
    !state.trim().is_empty() && !state.trim().starts_with('Z')
}

fn last_run(scratch: &Scratch) -> Value {
    serde_json::from_slice::<Value>(&scratch.run(&["jobs", "--json"]).stdout).unwrap()[0]["last_run"].take()
}

fn parent_of(pid: i32) -> i32 {
    let found = Command::new("ps").args(["-o", "ppid=", "-p", &pid.to_string()]).output().unwrap();
    out(&found).trim().parse().unwrap()
}
