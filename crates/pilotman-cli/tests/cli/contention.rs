//! Tests several processes that compete for one lock.

use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use crate::common::*;

const PROCESSES: usize = 8;
const ROUNDS: usize = 200;

/// A script that reads a counter, pauses, and writes it back incremented, so concurrent runs lose updates.
const INCREMENT: &str = "read n <counter; i=0; while [ $i -lt 300 ]; do i=$((i + 1)); done; echo $((n + 1)) >counter";

fn count_concurrently(scratch: &Scratch, one_round: impl Fn() -> Command + Sync) -> usize {
    scratch.write("counter", "0\n");
    thread::scope(|scope| {
        for _ in 0..PROCESSES {
            scope.spawn(|| {
                for _ in 0..ROUNDS {
                    let round = one_round().current_dir(scratch.path("")).stdin(Stdio::null()).output().unwrap();
                    assert!(round.status.success(), "{round:?}");
                }
            });
        }
    });
    scratch.read("counter").trim().parse().unwrap()
}

#[test]
fn no_increment_of_a_counter_file_is_lost() {
    let scratch = Scratch::new();
    let counted = count_concurrently(&scratch, || scratch.pilotman(&["run", "counter", "--", "sh", "-c", INCREMENT]));
    assert_eq!(counted, PROCESSES * ROUNDS);
}

#[test]
fn without_the_lock_some_increments_are_lost() {
    let scratch = Scratch::new();
    let counted = count_concurrently(&scratch, || {
        let mut command = Command::new("sh");
        command.args(["-c", INCREMENT]);
        command
    });
    assert!(counted < PROCESSES * ROUNDS, "no update was lost, so the test with a lock proves nothing: {counted}");
}

#[test]
fn readers_share_lock_and_writer_excludes_all() {
    let scratch = Scratch::new();
    let code_of = |arguments: &[&str]| code(&scratch.run(arguments));
    let reader = scratch.hold("x", &["-s"]);
    let other = scratch.hold("x", &["-s"]);
    assert_eq!(code_of(&["run", "-n", "-x", "x", "--", "true"]), 75);
    drop((reader, other));
    let _writer = scratch.hold("x", &["-x"]);
    assert_eq!(code_of(&["run", "-n", "-s", "x", "--", "true"]), 75);
    assert_eq!(code_of(&["run", "-n", "-x", "x", "--", "true"]), 75);
}

#[test]
fn semaphore_admits_one_holder_per_permit() {
    let scratch = Scratch::new();
    let first = scratch.hold("x", &["--permits", "2"]);
    let _second = scratch.hold("x", &["--permits", "2"]);
    assert_eq!(code(&scratch.run(&["run", "-n", "--permits", "2", "x", "--", "true"])), 75);
    drop(first);
    assert_eq!(code(&scratch.run(&["run", "-w", "20s", "--permits", "2", "x", "--", "true"])), 0);
}

#[test]
fn all_locks_are_acquired_or_none() {
    let scratch = Scratch::new();
    let print_name = ["--", "sh", "-c", "echo $PILOTMAN_NAME"];
    let output = scratch.run(&[&["run", "--all", "c,a,b,a"], &print_name[..]].concat());
    assert_eq!(out(&output), "a,b,c\n");

    let _holder = scratch.hold("b", &[]);
    let output = scratch.run(&["run", "-n", "--all", "c,a,b", "--", "true"]);
    assert_eq!(code(&output), 75);
    for free in ["a", "c"] {
        assert_eq!(code(&scratch.run(&["run", "-n", free, "--", "true"])), 0, "{free} was left locked");
    }
    let _both = scratch.hold_all("a,c");
    for held in ["a", "c"] {
        assert_eq!(code(&scratch.run(&["run", "-n", held, "--", "true"])), 75);
    }
}

#[test]
fn wait_ends_at_its_timeout() {
    let scratch = Scratch::new();
    let _holder = scratch.hold("x", &[]);
    let start = Instant::now();
    assert_eq!(code(&scratch.run(&["run", "-w", "300ms", "x", "--", "true"])), 75);
    let took = start.elapsed();
    assert!(took >= Duration::from_millis(300), "gave up after {took:?}");
    assert!(took < Duration::from_secs(10), "gave up only after {took:?}");
}

#[test]
fn second_job_waits_and_then_runs() {
    let scratch = Scratch::new();
    let holder = scratch.hold("x", &[]);
    let output = thread::scope(|scope| {
        let waiter = scope.spawn(|| scratch.run(&["run", "--json", "x", "--", "sh", "-c", "echo ran"]));
        thread::sleep(Duration::from_millis(200));
        drop(holder);
        waiter.join().unwrap()
    });
    assert_eq!((code(&output), out(&output).as_str()), (0, "ran\n"));
    let events = events(&err(&output));
    assert_eq!(kinds(&events), ["waiting", "acquired", "released", "exit"]);
    let owner = events[0]["holders"][0]["owner"].as_str().unwrap();
    assert!(owner.contains("pid") && owner.contains("sh"), "{owner}");
}
