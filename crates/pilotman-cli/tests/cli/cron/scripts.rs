//! Tests that scripts find what they are used to from a system's cron.

use std::io::{BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command};

use nix::sys::signal::Signal;
use pilotman_testkit::unique;
use pilotman_testkit::wait::eventually;
use serde_json::json;

use super::{Instance, cron, with_job, written_pid};
use crate::common::*;

#[test]
fn only_the_job_has_its_command_line() {
    let word = format!("script-{}", unique());
    let scratch = with_job("", &format!("pgrep -f {word} >copies; env >variables; echo $$ >shell"));
    let mut instance = Instance::start(&scratch, &scratch.url());
    instance.wait_for("ended");
    instance.stop();
    assert_eq!(scratch.read("copies"), scratch.read("shell"));
    assert!(!scratch.read("variables").contains(&word));
}

#[test]
fn runner_serves_a_daemon_of_0_1_5() {
    let (mut link, runners_end) = UnixStream::pair().unwrap();
    let assignment =
        json!({ "name": "job", "quiet": false, "json": false, "on_lost": "kill", "grace": 0, "acquired": 0 });
    writeln!(link, "{assignment}\n{}", json!({ "at_risk": false })).unwrap();
    let mut runner = pilotman_command(&["--cron-runner", "/bin/sh", "-c", "echo ran"]);
    let output = runner.stdin(OwnedFd::from(runners_end)).output().unwrap();
    assert_eq!((code(&output), out(&output).as_str()), (0, "ran\n"), "{output:?}");
}

/// An instance whose outputs are one socket, as under systemd.
struct Service {
    process: Child,
    journal: BufReader<UnixStream>,
}

impl Service {
    fn start(scratch: &Scratch) -> Self {
        let (journal, output) = UnixStream::pair().unwrap();
        journal.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        let output = OwnedFd::from(output);
        let process = cron(scratch, &["-q"]).stdout(output.try_clone().unwrap()).stderr(output).spawn().unwrap();
        Self { process, journal: BufReader::new(journal) }
    }

    /// Returns the lines that the jobs have written.
    fn lines(&mut self) -> impl Iterator<Item = String> {
        (&mut self.journal).lines().map(Result::unwrap).filter(|line| !line.starts_with("pilotman:"))
    }

    /// Fails unless there is exactly one.
    fn relay(&self) -> i32 {
        let found = Command::new("pgrep").args(["-P", &self.process.id().to_string(), "-f", "cron-relay"]).output();
        out(&found.unwrap()).trim().parse().unwrap()
    }

    fn stop(&mut self) {
        signal(self.process.id().cast_signed(), Signal::SIGTERM);
        eventually("the exit", || self.process.try_wait().unwrap().is_some());
        assert!(self.process.wait().unwrap().success());
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        // It has exited already, unless the test has failed.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn jobs_open_their_outputs_by_path_through_one_relay() {
    let scratch = with_job("", "echo a >/dev/stdout; echo b >/dev/stderr; echo c");
    let mut service = Service::start(&scratch);
    assert_eq!(Vec::from_iter(service.lines().take(3)), ["a", "b", "c"]);

    let relay = service.relay();
    signal(relay, Signal::SIGTERM);
    assert_eq!(service.lines().take(6).collect::<String>(), "abcabc");
    assert_eq!(service.relay(), relay);

    service.stop();
    assert!(!super::is_running(&relay.to_string()), "the exit waits for the relay");
}

#[test]
fn killed_relay_is_replaced() {
    let scratch = with_job("", "cat word >/dev/stderr");
    scratch.write("word", "before\n");
    let mut service = Service::start(&scratch);
    assert_eq!(service.lines().next().unwrap(), "before");

    signal(service.relay(), Signal::SIGKILL);
    scratch.write("word", "after\n");
    let mut log = (&mut service.journal).lines().take(30);
    assert!(log.any(|line| line.unwrap() == "after"));
    service.stop();
}

#[test]
fn leftover_loses_no_output_to_a_stalled_log_or_the_exit() {
    let scratch = with_job("", "[ -e pid ] || { seq 200000 >/dev/stdout & echo $! >pid; }; echo >>runs");
    let mut service = Service::start(&scratch);
    written_pid(&scratch);
    eventually("further runs, while nobody reads", || scratch.read("runs").len() >= 3);
    service.stop();
    assert!(service.lines().eq((1..=200_000).map(|number| number.to_string())));
}
