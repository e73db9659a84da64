//! Checks that each example behaves as its doc comment describes.

#![cfg(unix)]

#[path = "programs/alerts.rs"]
mod alerts;
#[path = "programs/payments.rs"]
mod payments;
#[path = "programs/service.rs"]
mod service;

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;
use std::time::Duration;

use pilotman_testkit::Process;
use tempfile::TempDir;

/// Starts an example that keeps its files in `temp_dir`.
fn start(program: &str, arguments: &[&str], temp_dir: &TempDir) -> Process {
    let mut command = Command::new(program);
    command.args(arguments).env("TMPDIR", temp_dir.path()).env_remove("PILOTMAN_BACKEND");
    Process::spawn(program, command, &temp_dir.path().join(pilotman_testkit::unique())).unwrap()
}

/// Runs an example to completion and returns its output lines.
fn run(program: &str, arguments: &[&str]) -> Vec<String> {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut program = start(program, arguments, &temp_dir);
    let status = program.wait_exit(Duration::from_secs(120)).unwrap();
    let output = fs::read_to_string(program.log()).unwrap();
    assert!(status.success(), "{status}: {output}");
    output.lines().map(str::to_owned).collect()
}

#[test]
fn tour_uses_every_kind_of_lock() {
    let output = run(env!("CARGO_BIN_EXE_tour"), &[]);
    assert_eq!(output[0], "the work returned 42");
    assert!(output[4].starts_with("write to the storage with token "), "{output:?}");
    assert_eq!(output.len(), 9, "{output:?}");
}

#[test]
fn everything_works_without_a_server() {
    assert_eq!(run(env!("CARGO_BIN_EXE_everything"), &[]).len(), 7);
}

#[test]
fn invoice_is_sent_and_archived() {
    assert_eq!(run(env!("CARGO_BIN_EXE_invoice"), &[]), ["sending invoice 42", "archiving invoice 42"]);
}

#[test]
fn threads_get_the_lock() {
    assert_eq!(run(env!("CARGO_BIN_EXE_threads"), &[]), ["sending invoice 42"]);
}

#[test]
fn workers_share_three_permits_across_processes() {
    let program = env!("CARGO_BIN_EXE_workers");
    let output = run("sh", &["-c", "\"$0\" & \"$0\" && wait $!", program]);
    let (mut sending, mut max_sending) = (0, 0);
    for line in &output {
        sending += if line.ends_with(": sending") { 1 } else { -1 };
        max_sending = max_sending.max(sending);
    }
    assert_eq!((output.len(), sending, max_sending), (32, 0, 3), "{output:?}");
}

#[test]
fn set_nx_and_pilotman_exclude_each_other() {
    let expected = [
        "plain client: SET send-invoice:42 … NX PX 30000 -> Some(\"OK\")",
        "pilotman:     the lock is free: false",
        "plain client: releases the lock",
        "pilotman:     has the lock",
        "plain client: SET send-invoice:42 … NX PX 30000 -> None",
    ];
    assert_eq!(run(env!("CARGO_BIN_EXE_set_nx"), &[]), expected);
}

#[test]
fn quorum_survives_losing_two_of_five_nodes() {
    let output = run(env!("CARGO_BIN_EXE_quorum"), &[]);
    let expected = [
        "killed two nodes",
        "two leases later, the lock is still held",
        "three nodes are enough to acquire it again",
        "killed a third node",
    ];
    assert_eq!(output[1..5], expected);
    assert!(output[0].starts_with("the lock is held on ") && output[5].starts_with("NoQuorum: "), "{output:?}");
}

#[test]
fn migration_runs_once_and_all_instances_start() {
    let output = run(env!("CARGO_BIN_EXE_migration"), &[]);
    let count = |end: &str| output.iter().filter(|line| line.ends_with(end)).count();
    assert_eq!((count(": 2 migrations applied"), count(": 0 migrations applied"), count(": started")), (1, 2, 3));
}

#[test]
fn nightly_job_runs_on_one_of_three_machines() {
    let output = run(env!("CARGO_BIN_EXE_nightly"), &[]);
    let ran = output.iter().filter(|line| line.ends_with(": the job ran")).count();
    let skipped = output.iter().filter(|line| line.contains(": skipped: ")).count();
    assert_eq!((ran, skipped), (1, 2), "{output:?}");
}

#[test]
fn new_leader_is_elected_after_each_kill() {
    let output = run(env!("CARGO_BIN_EXE_leader"), &[]);
    let leaders: Vec<&str> = output.iter().filter_map(|line| line.strip_suffix(" leads")).collect();
    assert_eq!(leaders.iter().collect::<BTreeSet<_>>().len(), 3, "{output:?}");
    assert_eq!(output.iter().filter(|line| line.ends_with(" is killed")).count(), 3, "{output:?}");
}

#[test]
fn late_write_from_paused_writer_is_rejected() {
    let output = run(env!("CARGO_BIN_EXE_fenced"), &[]);
    let expected =
        ["first: has the lock", "second: has the lock", "second: has written the report", "first: continues"];
    assert_eq!(output[..4], expected);
    assert!(output[4].contains("the write was rejected"), "{output:?}");
    assert_eq!(output[5], "the report was written by the second writer");
}

#[test]
fn fenced_refuses_a_backend_without_leases() {
    let output = run("sh", &["-c", "! PILOTMAN_BACKEND=file://$TMPDIR \"$0\"", env!("CARGO_BIN_EXE_fenced")]);
    assert!(output[0].contains("needs a backend with leases"), "{output:?}");
}
