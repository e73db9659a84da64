//! Tests that a job keeps its lock for as long as it runs, and that a loss fails the run.

use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pilotman_testkit::Process;
use pilotman_testkit::harness::skip_unless_root;
use pilotman_testkit::wait::eventually;

use super::{Instance, is_running, parent_of, with_job, written_pid};
use crate::common::*;

/// The first run suspends its guardian, which then can't end it. A busy machine does the same for a moment.
const SUSPEND_GUARDIAN: &str = "[ -e pid ] && exit; kill -STOP $PPID; echo $$ >>pid; exec sleep 100";

/// The guardian of [`SUSPEND_GUARDIAN`]. Dropping this lets it continue.
struct SuspendedGuardian(i32);

impl SuspendedGuardian {
    fn of(scratch: &Scratch) -> Self {
        Self(parent_of(written_pid(scratch).parse().unwrap()))
    }

    /// Checks that nobody gets the lock within `wait`, but only after the guardian has ended the job.
    fn expect_lock_until_it_continues(self, scratch: &Scratch, wait: &str) {
        let pid = written_pid(scratch);
        let rival = scratch.run(&["run", "-w", wait, "job", "true"]);
        assert!(is_running(&pid));
        assert_eq!(code(&rival), 75, "the lock was free while its job ran: {rival:?}");
        drop(self);
        eventually("the job has ended", || !is_running(&pid));
        assert_eq!(code(&scratch.run(&["run", "-w", "30", "job", "true"])), 0);
    }
}

impl Drop for SuspendedGuardian {
    fn drop(&mut self) {
        let _ = kill(Pid::from_raw(self.0), Signal::SIGCONT);
    }
}

#[test]
fn lock_outlasts_the_time_limit_until_the_job_is_killed() {
    let scratch = with_job("--at-most 2s", SUSPEND_GUARDIAN);
    let _instance = Instance::start(&scratch, &scratch.url());
    SuspendedGuardian::of(&scratch).expect_lock_until_it_continues(&scratch, "4s");
}

#[test]
fn file_lock_outlasts_a_killed_instance_until_the_job_is_killed() {
    let scratch = with_job("", SUSPEND_GUARDIAN);
    let instance = Instance::start(&scratch, &scratch.url());
    let guardian = SuspendedGuardian::of(&scratch);
    instance.signal(Signal::SIGKILL);
    guardian.expect_lock_until_it_continues(&scratch, "1s");
}

#[test]
fn lock_outlasts_a_killed_wrapper_until_the_job_is_killed() {
    if skip_unless_root() {
        return;
    }
    // The wrapper's death would continue a suspended guardian. So this one lacks the right to kill its job.
    let scratch = with_job("", "[ -e pid ] || exec setpriv --reuid=65534 sh -c 'echo $$; exec sleep 100' >pid");
    let mut command = Command::new("setpriv");
    command.args(["--bounding-set=-kill", "--inh-caps=-kill", env!("CARGO_BIN_EXE_pilotman")]);
    command.args(["--backend", &scratch.url(), "cron", "crontab"]).current_dir(scratch.path(""));
    let _instance = Process::spawn("pilotman", command, &scratch.path("log")).unwrap();
    let job = written_pid(&scratch).parse().unwrap();

    signal(parent_of(parent_of(job)), Signal::SIGKILL);
    let rival = scratch.run(&["run", "-w", "1s", "job", "true"]);
    signal(job, Signal::SIGKILL);
    assert_eq!(code(&rival), 75, "the lock was free while its job ran: {rival:?}");
    assert_eq!(code(&scratch.run(&["run", "-w", "30", "job", "true"])), 0);
}

#[cfg(all(feature = "postgres", feature = "redis"))]
#[test]
fn loss_that_only_the_release_finds_fails_the_run() {
    let server = pilotman_testkit::servers::redis::Node::start(&[]).unwrap();
    let scratch = with_job("--lease 10m", super::UNTIL_END);
    let mut instance = Instance::start(&scratch, &server.url());
    written_pid(&scratch);
    instance.signal(Signal::SIGTERM);
    instance.wait_for("stopping");
    // Unlike `release --force`, deleting the key doesn't notify the holder.
    server.cli(&["DEL", "job"]).unwrap();
    scratch.write("end", "");
    instance.expect_exit(0);

    assert_eq!(instance.wait_for("ended")["code"], 76, "{}", instance.log());
    assert_eq!(super::outages::recorded_state(&scratch, &server.url()), "failed", "{}", instance.log());
}
