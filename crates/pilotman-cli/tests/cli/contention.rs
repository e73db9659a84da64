//! Tests several processes that compete for one lock.

use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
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
fn wait_ends_at_its_timeout_in_real_time() {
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
    let mut waiter = scratch.pilotman(&["run", "--json", "x", "--", "sh", "-c", "echo ran"]);
    waiter.stdout(Stdio::piped()).stderr(std::fs::File::create(scratch.path("events")).unwrap());
    let waiter = waiter.spawn().unwrap();
    until("the wait", || scratch.read("events").contains("waiting"));
    drop(holder);
    let output = waiter.wait_with_output().unwrap();
    assert_eq!((code(&output), out(&output).as_str()), (0, "ran\n"));
    let events = events(&scratch.read("events"));
    assert_eq!(kinds(&events), ["waiting", "acquired", "released", "exit"]);
    let owner = events[0]["holders"][0]["owner"].as_str().unwrap();
    assert!(owner.contains("pid") && owner.contains("sh"), "{owner}");
}

/// Three loops of jobs keep the lock busy, and must leave its free turns to a program that polls. Luck could give that
/// poller one attempt, but not five in a row.
fn assert_poller_gets_a_turn(url: &str) {
    let (job_url, is_done) = (with_option(url, "leave-free=50%"), AtomicBool::new(false));
    let mutex = pilotman::blocking::Locks::connect(url).unwrap().mutex("n");
    let scratch = Scratch::new();
    let run_jobs = |log: &str| {
        while !is_done.load(Ordering::Relaxed) {
            let mut run = scratch.pilotman(&["--backend", &job_url, "run"]);
            // Only on Linux can the command know that no process shares an inherited lock, and unlock it.
            run.args((!IS_LINUX).then_some("--close"));
            let output = run.args(["n", "sh", "-c", "sleep 0.2; echo >>$0", log]).output().unwrap();
            assert_eq!(code(&output), 0, "{output:?}");
        }
    };
    let successes = thread::scope(|scope| {
        let loops = ["a", "b", "c"];
        for log in loops {
            scope.spawn(move || run_jobs(log));
        }
        let (start, mut in_a_row) = (Instant::now(), 0);
        while in_a_row < 5 && start.elapsed() < TEST_TIMEOUT {
            thread::sleep(Duration::from_millis(100));
            let has_lock = loops.iter().all(|log| scratch.path(log).exists())
                && matches!(mutex.try_acquire().map(|guard| guard.map(|guard| guard.release())), Ok(Some(Ok(_))));
            in_a_row = if has_lock { in_a_row + 1 } else { 0 };
        }
        is_done.store(true, Ordering::Relaxed);
        in_a_row
    });
    assert_eq!(successes, 5, "the poller starved");
}

#[test]
fn poller_gets_a_turn_on_files() {
    let locks = Scratch::new();
    assert_poller_gets_a_turn(&locks.url());
}

#[cfg(feature = "redis")]
#[test]
fn poller_gets_a_turn_on_redis() {
    let server = pilotman_testkit::servers::shared("redis").unwrap();
    assert_poller_gets_a_turn(&format!("{}?prefix=poller-{}:", server.url(), std::process::id()));
}

/// A job that took the free turn would run before the one that has waited.
#[cfg(feature = "redis")]
#[test]
fn new_job_leaves_the_free_turn_alone_on_a_quorum() {
    let nodes = [(); 3].map(|()| pilotman_testkit::servers::redis::Node::start(&[]).unwrap());
    let hosts = nodes.each_ref().map(|node| format!("127.0.0.1:{}", node.port())).join(",");
    let (scratch, url) = (Scratch::new(), format!("redlock://{hosts}?leave-free=90%"));
    let job = |script| scratch.pilotman(&["--backend", &url, "run", "n", "sh", "-c", script]);
    let mut holder = job("echo held; read -r _");
    holder.stdin(Stdio::piped());
    let mut holder = Running::start(holder, "held");
    let mut waiter = job("echo waiter >>order").spawn().unwrap();
    until("the wait", || out(&scratch.run(&["--backend", &url, "status", "--json", "n"])).contains(r#""waiters": 1"#));
    // The release begins a turn if the hold has lasted longer than a period.
    thread::sleep(Duration::from_millis(1_300));
    drop(holder.wrapper.stdin.take());
    holder.finish();
    assert!(job("echo newcomer >>order").status().unwrap().success() && waiter.wait().unwrap().success());
    assert_eq!(scratch.read("order"), "waiter\nnewcomer\n");
}
