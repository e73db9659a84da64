//! Tests that no process of an interrupted job outlives its lock.

use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::common::*;

/// Starts a job with a worker process in another Unix session (`setsid`). The worker runs `on_term` when it gets
/// `TERM`. The job's main process exits when its stdin closes.
fn start_job(scratch: &Scratch, options: &[&str], on_term: &str) -> Running {
    let worker = format!("trap '{on_term}' TERM; echo worker $$; for i in $(seq 600); do sleep 0.05; done");
    scratch.write("worker", &worker);
    let job = ["--grace", "50ms", "x", "sh", "-c", "echo $$ >command; setsid sh worker & read -r _"];
    let mut command = scratch.pilotman(&[options, &job].concat());
    command.stdin(Stdio::piped()).stderr(std::fs::File::create(scratch.path("errors")).unwrap());
    Running::start(command, "worker ")
}

#[track_caller]
fn assert_dead(pid: i32) {
    assert!(kill(Pid::from_raw(pid), Signal::SIGKILL).is_err(), "the worker outlived the lock");
}

#[track_caller]
fn assert_worker_ends_before_next_holder(options: &[&str], interrupt: impl FnOnce(&Scratch, &mut Running)) {
    let scratch = Scratch::new();
    let mut job = start_job(&scratch, options, "sleep 0.1; echo cleaned >log; exit");
    interrupt(&scratch, &mut job);
    let next = scratch.run(&["run", "x", "cat", "log"]);
    assert_dead(job.child_pid());
    assert_eq!(out(&next), "cleaned\n");
}

#[test]
fn signalled_job_keeps_lock_until_its_workers_end() {
    for stop_signal in [Signal::SIGHUP, Signal::SIGTERM] {
        assert_worker_ends_before_next_holder(&["run", "--close"], |_, job| signal(job.wrapper_pid(), stop_signal));
    }
}

/// `systemctl stop` signals all processes at once, so the command may exit before the guardian sees its own signal.
#[test]
fn job_that_is_signalled_together_with_its_guardian_keeps_lock_until_its_workers_end() {
    let scratch = Scratch::new();
    scratch.write("worker", "trap 'sleep 0.1; echo cleaned >log; exit' TERM; echo worker $$; sleep 30 & wait");
    let script = "trap 'exit 143' TERM; echo $$ >command; echo $PPID >guardian; setsid sh worker & wait";
    let command = scratch.pilotman(&["run", "--close", "--grace", "50ms", "x", "sh", "-c", script]);
    let job = Running::start(command, "worker ");
    let [command, guardian] = ["command", "guardian"].map(|file| scratch.read(file).trim().parse::<i32>().unwrap());
    signal(guardian, Signal::SIGSTOP);
    until("the stop", || is_stopped(guardian));
    signal(guardian, Signal::SIGTERM);
    signal(command, Signal::SIGTERM);
    let status = format!("/proc/{command}/status");
    until("the end of the command", || std::fs::read_to_string(&status).unwrap().contains("State:\tZ"));
    signal(guardian, Signal::SIGCONT);
    let next = scratch.run(&["run", "x", "cat", "log"]);
    assert_dead(job.child_pid());
    assert_eq!(out(&next), "cleaned\n");
}

#[test]
fn crashed_job_keeps_lock_until_its_workers_end() {
    assert_worker_ends_before_next_holder(&["run", "--close"], |scratch, _| {
        signal(scratch.read("command").trim().parse().unwrap(), Signal::SIGKILL);
    });
}

#[test]
fn leader_resigns_after_its_workers_end() {
    assert_worker_ends_before_next_holder(&["elect"], |_, job| drop(job.wrapper.stdin.take()));
}

#[test]
fn second_signal_kills_workers_that_ignore_sigterm() {
    let scratch = Scratch::new();
    let mut job = start_job(&scratch, &["run", "--close"], "");
    signal(job.wrapper_pid(), Signal::SIGTERM);
    until("the warning", || {
        scratch.read("errors").contains("still running") || job.wrapper.try_wait().unwrap().is_some()
    });
    assert_eq!(code(&scratch.run(&["run", "-n", "x", "true"])), 75);
    signal(job.wrapper_pid(), Signal::SIGTERM);
    assert_eq!(code(&scratch.run(&["run", "-w", "20s", "x", "true"])), 0);
    assert_dead(job.child_pid());
    assert_eq!(job.finish().0.code(), Some(143));
}

/// A guardian aborts when it runs out of memory. The test simulates that with `SIGABRT` during `--hold-at-least`, when
/// the job's main process has already exited.
#[test]
fn aborted_guardian_ends_whole_tree() {
    let scratch = Scratch::new();
    let mut job = start_job(&scratch, &["run", "--close", "--hold-at-least", "1h"], "");
    drop(job.wrapper.stdin.take());
    let command = Pid::from_raw(scratch.read("command").trim().parse().unwrap());
    until("the end of the command", || kill(command, None).is_err());
    signal(job.wrapper_pid(), Signal::SIGABRT);
    job.wrapper.wait().unwrap();
    assert_dead(job.child_pid());
}

#[test]
fn guardian_without_free_descriptors_ends_whole_tree() {
    let job_starts_and_is_killed = |limit: u32| {
        let scratch = Scratch::new();
        // By the time of the kill, the guardian has opened descriptors to watch the lock.
        let job = "setsid sleep 30 & echo $!; sleep 0.3; kill -9 $0; wait";
        let script = format!("ulimit -n {limit}; exec $0 run --close x sh -c '{job}' $$");
        let mut shell = Command::new("sh");
        shell.args(["-c", &script, env!("CARGO_BIN_EXE_pilotman")]).env("PILOTMAN_BACKEND", scratch.url());
        shell.stdout(std::fs::File::create(scratch.path("worker")).unwrap()).stderr(Stdio::null()).status().unwrap();
        assert_eq!(code(&scratch.run(&["run", "-w", "20s", "x", "true"])), 0);
        scratch.read("worker").trim().parse().map(assert_dead).is_ok()
    };
    // The guardian runs out of descriptors only under the lowest `ulimit -n` values that still let the job start.
    // Search for the lowest two, because they depend on how many descriptors are inherited.
    assert_eq!((5..200).filter(|limit| job_starts_and_is_killed(*limit)).take(2).count(), 2);
}

/// After `unshare --pid` without `--mount-proc`, the pids in `/proc` belong to other processes.
#[test]
fn procfs_of_another_pid_namespace_is_not_trusted() {
    let script = r#"echo 'setsid sh -c "kill -9 $1; sleep 0.3; echo ended"; true' >job
        echo 'exec $PILOTMAN run --close x sh job $$' >first
        unshare --pid --fork sh -c 'sh first; $PILOTMAN run x echo next'"#;
    let Some(text) = crate::home::run_in_namespace(script) else { return };
    assert_eq!(text, "ended\nnext\n");
}

/// Signals a job that has started a daemon. The job handles the signal by exiting with 0 after `delay` seconds. Returns
/// whether the daemon survives.
fn daemon_survives(sent: Signal, grace: &str, delay: &str) -> bool {
    let scratch = Scratch::new();
    let script = format!("trap 'sleep {delay}; exit 0' HUP TERM; setsid sh -c 'echo daemon $$; exec sleep 30' & wait");
    let command = scratch.pilotman(&["run", "--close", "--grace", grace, "x", "sh", "-c", &script]);
    let mut job = Running::start(command, "daemon ");
    signal(job.wrapper_pid(), sent);
    assert_eq!(job.wrapper.wait().unwrap().code(), Some(0));
    kill(Pid::from_raw(job.child_pid()), Signal::SIGKILL).is_ok()
}

#[test]
fn daemon_survives_if_job_exits_long_after_sighup() {
    assert!(daemon_survives(Signal::SIGHUP, "50ms", "1.5"));
    assert!(!daemon_survives(Signal::SIGTERM, "50ms", "0.2"));
}

#[test]
#[ignore = "long: waits for a grace period of 2 s"]
fn daemon_is_ended_if_job_exits_soon_after_sighup() {
    assert!(!daemon_survives(Signal::SIGHUP, "2s", "0"));
}

/// A *sidecar* is a process that a shell started before it replaced itself with the wrapper (`exec`).
#[test]
fn sidecar_in_another_session_survives_when_guardian_is_killed() {
    let scratch = Scratch::new();
    scratch.write("job", "setsid sleep 30 & echo $! >worker; until [ -s sidecar ]; do sleep 0.01; done; kill -9 $PPID");
    let script = r#"setsid sh -c 'setsid sleep 30 & echo $! >sidecar; wait' & exec "$0" --backend "$1" run x sh job"#;
    let arguments = ["-c", script, env!("CARGO_BIN_EXE_pilotman"), &scratch.url()];
    assert!(!Command::new("sh").args(arguments).current_dir(scratch.path("")).status().unwrap().success());
    let [sidecar, worker] = ["sidecar", "worker"].map(|file| scratch.read(file).trim().parse::<i32>().unwrap());
    assert_dead(worker);
    assert_eq!(kill(Pid::from_raw(sidecar), Signal::SIGKILL), Ok(()), "the sidecar was killed");
}

fn is_stopped(pid: i32) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap().contains("State:\tT")
}

/// Starts a job that prints `pid N`. It gets a new process group, because an orphaned group ignores `TSTP`.
fn start_suspendable(scratch: &Scratch, subcommand: &str, script: &str) -> Running {
    let mut command = scratch.pilotman(&[subcommand, "--grace", "10m", "x", "sh", "-c", script]);
    std::os::unix::process::CommandExt::process_group(&mut command, 0);
    Running::start(command, "pid ")
}

#[test]
fn suspension_after_the_command_has_ended_lets_its_workers_finish() {
    let scratch = Scratch::new();
    let job = start_suspendable(&scratch, "elect", "(until [ -e done ]; do sleep 0.01; done) & echo pid $$");
    let status = format!("/proc/{}/status", job.child_pid());
    until("the end of the command", || std::fs::read_to_string(&status).unwrap().contains("State:\tZ"));
    signal(job.wrapper_pid(), Signal::SIGTSTP);
    until("the stop", || is_stopped(job.wrapper_pid()));
    scratch.write("done", "");
    assert_eq!(code(&scratch.run(&["run", "-w", "20s", "x", "true"])), 0);
    assert_eq!(job.finish().0.code(), Some(0));
}

#[test]
fn command_that_answers_tstp_with_stop_is_suspended_and_continued() {
    let scratch = Scratch::new();
    let job = start_suspendable(&scratch, "run", "trap 'kill -STOP $$; exit 3' TSTP; sleep 60 >&- & echo pid $$; wait");
    signal(job.wrapper_pid(), Signal::SIGTSTP);
    until("the stop", || is_stopped(job.wrapper_pid()));
    let group = Pid::from_raw(job.child_pid());
    signal(job.wrapper_pid(), Signal::SIGCONT);
    assert_eq!(job.finish().0.code(), Some(3));
    let _ = nix::sys::signal::killpg(group, Signal::SIGKILL);
}

#[test]
fn worker_is_continued_even_if_the_command_did_not_stop() {
    let scratch = Scratch::new();
    let job = start_suspendable(&scratch, "run", "sleep 60 & trap '' TSTP; echo pid $!; wait");
    signal(job.wrapper_pid(), Signal::SIGTSTP);
    until("the stop", || is_stopped(job.child_pid()));
    signal(job.wrapper_pid(), Signal::SIGCONT);
    until("the worker to continue", || !is_stopped(job.child_pid()));
}

#[test]
fn term_ends_a_stopped_worker_even_if_the_command_did_not_stop() {
    let scratch = Scratch::new();
    let job = start_suspendable(&scratch, "run", "sleep 600 & trap '' TSTP TERM; echo pid $!; wait; exit 3");
    signal(job.wrapper_pid(), Signal::SIGTSTP);
    until("the stop", || is_stopped(job.child_pid()));
    signal(job.wrapper_pid(), Signal::SIGTERM);
    assert_eq!(code(&scratch.run(&["run", "-w", "20s", "x", "true"])), 0);
    assert_eq!(job.finish().0.code(), Some(3));
}

#[test]
fn suspending_and_resuming_the_caller_does_not_continue_a_command_that_lost_its_lock() {
    let scratch = Scratch::new();
    let script = "echo pid $$; exec sleep 60";
    let command = scratch.pilotman(&["run", "--on-lost", "signal:STOP", "x", "sh", "-c", script]);
    let job = Running::start(command, "pid ");
    let file = String::from_utf8(scratch.run(&["name", "x"]).stdout).unwrap();
    std::fs::remove_file(file.trim_end()).unwrap();
    until("the stop", || is_stopped(job.child_pid()));
    for sent in [Signal::SIGTSTP, Signal::SIGCONT] {
        signal(job.wrapper_pid(), sent);
        // Nothing shows that the signal was handled. A pause that is too short can't make the test fail.
        std::thread::sleep(std::time::Duration::from_millis(300));
    }
    assert!(is_stopped(job.child_pid()));
    signal(job.wrapper_pid(), Signal::SIGTERM);
    assert_eq!(job.finish().0.code(), Some(76));
}
