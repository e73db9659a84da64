//! Tests the supervision that every Unix system has, without `/proc`, `signalfd` or a subreaper.

use crate::common::*;

#[test]
fn killed_guardian_ends_process_group_of_job() {
    let scratch = Scratch::new();
    // The output ends only when both shells have ended.
    let script = "(sleep 10; echo worker survived) & kill -9 $PPID; wait; echo job survived";
    let output = scratch.run(&["run", "--close", "x", "sh", "-c", script]);
    assert_eq!((output.status.code(), out(&output).as_str()), (None, ""));
}

#[test]
fn end_of_job_is_noticed() {
    let scratch = Scratch::new();
    let mut job = Running::start(scratch.pilotman(&["run", "x", "sh", "-c", "echo held; sleep 0.3"]), "held");
    until("the exit", || job.wrapper.try_wait().unwrap().is_some());
    assert_eq!(code(&scratch.run(&["run", "-n", "x", "true"])), 0);
}

#[test]
fn interrupted_job_keeps_lock_until_its_group_has_ended() {
    let scratch = Scratch::new();
    let script = "(trap '' TERM; echo held; sleep 1; echo ended >log) & wait";
    let job = Running::start(scratch.pilotman(&["run", "--close", "x", "sh", "-c", script]), "held");
    signal(job.wrapper_pid(), nix::sys::signal::Signal::SIGTERM);
    assert_eq!(out(&scratch.run(&["run", "-w", "20s", "x", "cat", "log"])), "ended\n");
}
