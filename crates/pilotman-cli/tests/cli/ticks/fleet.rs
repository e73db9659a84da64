//! Takes three callers through many ticks on real backends, and kills two winners in three.

use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread;

use nix::sys::signal::Signal;
use pilotman::blocking::Locks;
use pilotman::{JobState, Primitive};
use pilotman_testkit::servers::kubernetes::Cluster;
use pilotman_testkit::servers::{shared, shared_or_skip};

use super::CRASH;
use crate::common::*;
use crate::job_steps::run_traced;

const WORK: &str = "echo start >>$PILOTMAN_TICK; sleep 0.05; echo end >>$PILOTMAN_TICK";
const SHORT_LEASE: &str = "lease=3s&operation-timeout=10s";

/// Stops the winner at its first step with the lock, calls `meanwhile`, and kills the winner.
fn kill_before_start<T>(winner: Command, is_held: impl Fn() -> bool + Send, meanwhile: impl FnOnce() -> T) -> T {
    thread::scope(|scope| {
        let ((stop, stopped), (resume, resumed)) = (mpsc::channel(), mpsc::channel::<()>());
        let before_step = move |_, thread: nix::unistd::Pid| {
            if is_held() && stop.send(()).is_ok() && resumed.recv().is_ok() {
                signal(thread.as_raw(), Signal::SIGKILL);
            }
        };
        scope.spawn(|| run_traced(winner, nix::libc::PTRACE_O_TRACECLONE, before_step));
        stopped.recv().expect("the winner gets the lock");
        let result = meanwhile();
        resume.send(()).unwrap();
        result
    })
}

fn check(url: &str) {
    let (scratch, locks) = (Scratch::new(), Locks::connect(url).unwrap());
    let name = format!("fleet-{}", pilotman_testkit::unique());
    let last_run = || locks.mutex(&name).job().last_run().unwrap().map(|run| (run.tick.unwrap(), run.state));
    let is_held = || !locks.inspect(&name, Primitive::Mutex).unwrap().holders.is_empty();
    for number in 0..30 {
        let tick = format!("t{number}");
        let caller = |option: &str, script: &str| {
            let mut command =
                scratch.pilotman(&["run", "-q", "--status-fd=1", "--retry-failed", "--tick", &tick, option]);
            command.args([&name, "--", "sh", "-c", script]).env("PILOTMAN_BACKEND", url).stdout(Stdio::null());
            command
        };
        let rivals = |option| [(); 2].map(|()| Running::start(caller(option, WORK), "{"));
        let finish = |rivals: [Running; 2]| {
            rivals.map(Running::finish).map(|(status, rest)| assert!(status.success(), "{rest}"))
        };
        until("the lock is free", || !is_held());
        let mut expected = "start\nend\n";
        match number % 3 {
            0 => {
                let callers = ["-w1m", "-w1m", "--skip-if-held"].map(|option| caller(option, WORK).spawn().unwrap());
                assert_eq!(callers.map(|mut caller| caller.wait().unwrap().code()), [Some(0); 3], "{tick}");
            }
            1 => {
                finish(kill_before_start(caller("-w1m", WORK), is_held, || {
                    assert_ne!(last_run().unwrap().0, tick, "the winner has recorded its start");
                    rivals("--skip-if-held")
                }));
            }
            _ => {
                let script = format!("echo start >>{tick}; echo working; cat; echo killed >>{tick}; {CRASH}");
                let mut winner = caller("-w1m", &script);
                winner.stdin(Stdio::piped()).stderr(Stdio::null());
                let mut winner = Running::start(winner, "working");
                let rivals = rivals("-w1m");
                winner.wrapper.stdin = None;
                finish(rivals);
                expected = "start\nkilled\nstart\nend\n";
            }
        }
        assert_eq!((&*scratch.read(&tick), last_run()), (expected, Some((tick, JobState::Succeeded))));
    }
}

#[test]
#[ignore = "long: thirty ticks"]
fn each_tick_succeeds_once_on_files() {
    check(&Scratch::new().url());
}

#[test]
#[ignore = "long: waits for twenty leases"]
fn each_tick_succeeds_once_on_redis() {
    check(&with_option(shared("redis").unwrap().url(), SHORT_LEASE));
}

#[test]
#[ignore = "long: thirty ticks"]
fn each_tick_succeeds_once_on_postgres() {
    check(shared("postgres").unwrap().url());
}

#[test]
#[ignore = "long: thirty ticks"]
fn each_tick_succeeds_once_on_mariadb() {
    check(shared("mariadb").unwrap().url());
}

#[test]
#[ignore = "long: waits for twenty leases"]
fn each_tick_succeeds_once_on_kubernetes() {
    let Some(server) = shared_or_skip("kubernetes") else { return };
    let cluster = Cluster::of(&server).unwrap();
    check(&with_option(&cluster.url(&cluster.create_namespace().unwrap()), SHORT_LEASE));
}
