//! Tests the command's time limits while all processors are busy. Measured times exclude the time spent waiting
//! for a processor.

use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::common::*;
use crate::diagnostics::{duplicate_as_stdio, full_pipe};
use crate::limits::SilentServer;
use nix::sys::signal::Signal;

const ROUNDS: usize = 50;

/// How long after a time limit the command may still be running: the documented 250 ms, plus the startup time of
/// an unoptimized build.
const MAX_OVERRUN: Duration = Duration::from_millis(250 + 250);
/// How long the command may take to exit after `TERM`, or after its job has ended.
const MAX_EXIT_DELAY: Duration = Duration::from_millis(500);

/// Two busy processes for each processor.
struct Load(Vec<Child>);

impl Load {
    fn new() -> Self {
        let count = 2 * std::thread::available_parallelism().map_or(2, usize::from);
        let busy = || Command::new("sh").args(["-c", "while :; do :; done"]).spawn().unwrap();
        Self((0..count).map(|_| busy()).collect())
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        for process in &mut self.0 {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// The checks mostly wait, so they share one load.
#[test]
#[ignore = "long: fifty rounds while all processors are busy"]
fn limits_are_kept_under_load_in_real_time() {
    let _load = Load::new();
    std::thread::scope(|scope| {
        scope.spawn(time_limits_are_kept);
        scope.spawn(full_stderr_does_not_delay_time_limit);
        scope.spawn(killed_wrapper_ends_whole_tree);
        scope.spawn(full_stderr_does_not_delay_loss);
        scope.spawn(outage_is_not_contention);
        scope.spawn(frozen_server_does_not_delay_exit);
    });
}

fn time_limits_are_kept() {
    let server = SilentServer::new();
    for round in 0..ROUNDS {
        let (output, took) = time_of(|| server.pilotman(&["run", "-w", "300ms", "x", "--", "true"]).output().unwrap());
        assert_eq!(code(&output), 69, "{output:?}");
        assert!(took < Duration::from_millis(300) + MAX_OVERRUN, "round {round}: {took:?} until the wait timed out");

        let mut waiter = server.pilotman(&["run", "x", "--", "true"]).spawn().unwrap();
        std::thread::sleep(Duration::from_millis(200));
        signal(waiter.id() as i32, Signal::SIGTERM);
        let (status, took) = time_of(|| waiter.wait().unwrap());
        assert_eq!(status.signal(), Some(Signal::SIGTERM as i32));
        assert!(took < MAX_EXIT_DELAY, "round {round}: {took:?} after TERM");
    }
}

fn full_stderr_does_not_delay_time_limit() {
    let scratch = Scratch::new();
    let (_reader, writer) = full_pipe();
    for round in 0..ROUNDS {
        let mut command = scratch.pilotman(&["run", "-v", "--hold-at-most", "500ms", "x", "--", "sleep", "600"]);
        command.stderr(duplicate_as_stdio(&writer)).stdout(Stdio::null());
        let (status, took) = time_of(|| command.status().unwrap());
        assert_eq!(status.code(), Some(76));
        assert!(took < Duration::from_millis(500) + MAX_OVERRUN, "round {round}: {took:?}");
    }
}

fn killed_wrapper_ends_whole_tree() {
    for _ in 0..ROUNDS {
        crate::guardian::killed_wrapper_ends_whole_tree_before_next_holder();
        crate::guardian::killed_wrapper_ends_whole_tree_before_its_lease_ends_in_real_time();
    }
}

fn full_stderr_does_not_delay_loss() {
    (0..ROUNDS).for_each(|_| crate::diagnostics::full_stderr_does_not_delay_loss_under_load_in_real_time());
}

fn outage_is_not_contention() {
    (0..ROUNDS).for_each(|_| crate::limits::check_outages(MAX_OVERRUN));
}

fn frozen_server_does_not_delay_exit() {
    for _ in 0..ROUNDS {
        crate::limits::check_exit_after_job("run", MAX_EXIT_DELAY);
        crate::limits::check_wait_behind_holder(Duration::from_millis(250));
    }
}

/// An exiting leader makes two requests: it withdraws its value, then releases the lock.
#[test]
#[ignore = "long: freezes its own server"]
fn frozen_server_does_not_delay_exit_of_leader_under_load_in_real_time() {
    crate::limits::check_exit_after_job("elect", MAX_EXIT_DELAY);
}
