//! Interrupts a scheduled job at each step. A step is a system call that changes a file, sends a request, or starts or
//! ends a process.

use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use nix::errno::Errno;
use nix::libc::{self, c_long};
use nix::sys::signal::Signal;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use pilotman_testkit::proxy::{Cut, Proxy};
use pilotman_testkit::servers::shared;

use crate::common::*;

const STEP_SYSCALLS: [c_long; 8] = [
    libc::SYS_flock,
    libc::SYS_pwrite64,
    libc::SYS_renameat2,
    libc::SYS_sendto,
    libc::SYS_writev,
    libc::SYS_clone,
    libc::SYS_waitid,
    libc::SYS_exit_group,
];

#[expect(unsafe_code, reason = "a system call without a safe wrapper")]
fn ptrace(request: impl Into<i64>, thread: Pid, data: i32) -> Result<(), Errno> {
    // SAFETY: the ptrace requests in this file pass no pointers.
    let result = unsafe { libc::ptrace(request.into() as _, thread.as_raw(), 0 as c_long, c_long::from(data)) };
    match Errno::result(result) {
        // The thread was just killed.
        Ok(_) | Err(Errno::ESRCH) => Ok(()),
        Err(errno) => Err(errno),
    }
}

/// Runs the command, and calls `interrupt` while its guardian is stopped before step number `step`. Returns whether the
/// command succeeded, or `None` if it ended before that step.
fn run_interrupted(command: Command, step: usize, interrupt: impl Fn(Pid) + Send) -> Option<bool> {
    let (steps, succeeded) = run_traced(command, libc::PTRACE_O_TRACECLONE, move |number, thread| {
        if number == step {
            interrupt(thread);
        }
    });
    (steps > step).then_some(succeeded)
}

/// Runs the command, and calls `before_step` while its guardian is stopped before each step. Only the main thread is
/// traced, unless `options` has `PTRACE_O_TRACECLONE`. Returns the number of steps, and whether the command succeeded.
pub(crate) fn run_traced(mut command: Command, options: i32, before_step: impl Fn(usize, Pid) + Send) -> (usize, bool) {
    #[expect(unsafe_code, reason = "tracing must begin before exec")]
    // SAFETY: the closure makes one system call.
    unsafe {
        command.pre_exec(|| Ok(ptrace(libc::PTRACE_TRACEME, Pid::from_raw(0), 0)?));
    }
    let trace = move || {
        let wrapper = Pid::from_raw(command.stderr(Stdio::null()).spawn().map(|child| child.id() as i32).unwrap());
        let options = options | libc::PTRACE_O_TRACESYSGOOD | libc::PTRACE_O_TRACEFORK;
        let (mut steps, mut succeeded, mut in_step) = (0, false, std::collections::HashSet::new());
        // Wait only for the children of this thread: other tests have their own.
        while let Ok(status) = waitpid(None, Some(WaitPidFlag::__WALL | WaitPidFlag::__WNOTHREAD)) {
            let (thread, mut signal_to_forward) = (status.pid().unwrap(), 0);
            match status {
                WaitStatus::Exited(_, code) => succeeded |= thread == wrapper && code == 0,
                WaitStatus::Stopped(_, Signal::SIGTRAP) => {
                    ptrace(libc::PTRACE_SETOPTIONS, thread, options | libc::PTRACE_O_EXITKILL).unwrap();
                }
                WaitStatus::Stopped(_, signal) if signal != Signal::SIGSTOP => signal_to_forward = signal as i32,
                // A thread stops both before and after a system call. Count only the first stop.
                WaitStatus::PtraceSyscall(_) if thread != wrapper && !in_step.remove(&thread) && is_at_step(thread) => {
                    in_step.insert(thread);
                    before_step(steps, thread);
                    steps += 1;
                }
                _ => {}
            }
            ptrace(libc::PTRACE_SYSCALL, thread, signal_to_forward).unwrap();
        }
        (steps, succeeded)
    };
    std::thread::scope(|scope| scope.spawn(trace).join().unwrap())
}

fn is_at_step(thread: Pid) -> bool {
    syscall_of(thread).is_some_and(|number| STEP_SYSCALLS.contains(&number))
}

fn syscall_of(thread: Pid) -> Option<c_long> {
    let call = std::fs::read_to_string(format!("/proc/{thread}/syscall")).unwrap_or_default();
    call.split(' ').next()?.parse().ok()
}

/// For each step, runs a separate job, interrupts it at that step, and calls `recover`. Then starts each job again
/// within its `--at-least` interval, and checks that no job runs twice.
fn check_each_step(test: &str, url: &str, interrupt: impl Fn(Pid) + Sync, recover: impl Fn()) {
    let scratch = Scratch::new();
    let job = |step: usize, option: &str| {
        let (name, script) = (format!("{test}-{}-{step}", std::process::id()), format!("echo ran >>{step}"));
        let mut command = scratch.pilotman(&["run", "--json", "--at-least", "1h", option, &name, "sh", "-c", &script]);
        command.env("PILOTMAN_BACKEND", url);
        command
    };
    let runs = |step: usize| scratch.read(&step.to_string()).lines().count();
    let mut run_counts = Vec::new();
    for step in 0.. {
        let Some(succeeded) = run_interrupted(job(step, "--skip-if-held"), step, &interrupt) else { break };
        assert!(!succeeded || runs(step) == 1, "step {step}: the job was skipped silently");
        run_counts.push(runs(step));
        recover();
    }
    println!("{test}: number of runs for each interrupted step: {run_counts:?}");
    assert!(
        run_counts.contains(&0) && run_counts.contains(&1),
        "some steps must come before the job runs, and some after: {run_counts:?}"
    );
    for step in 0..run_counts.len() {
        let output = job(step, "--wait=30s").output().unwrap();
        match events(&err(&output)).iter().find(|event| event["event"] == "skipped") {
            // A job that was interrupted just after recording its start never ran, and must not count as a success.
            Some(skipped) if runs(step) == 0 => assert_ne!(skipped["succeeded"], true, "step {step}"),
            Some(_) => assert_eq!((code(&output), runs(step)), (75, 1), "step {step}: {output:?}"),
            None => assert_eq!((code(&output), runs(step)), (0, 1), "step {step}: {output:?}"),
        }
    }
}

fn kill(thread: Pid) {
    signal(thread.as_raw(), Signal::SIGKILL);
}

fn check_on_server(server: &str, options: &str) {
    let server = shared(server).unwrap();
    let (url, port) = (with_option(server.url(), options), server.ports()[0]);
    check_each_step("kill", &url, kill, || {});
    let proxy = Proxy::in_front_of(port).unwrap();
    let cut = |_| {
        proxy.refuse();
        proxy.cut(Cut::Reset);
    };
    let url = url.replace(&format!(":{port}"), &format!(":{}", proxy.port()));
    check_each_step("outage", &url, cut, || proxy.pass().unwrap());
}

#[test]
fn interrupted_job_runs_at_most_once_on_files() {
    let locks = Scratch::new();
    check_each_step("kill", &locks.url(), kill, || {});
}

#[test]
#[ignore = "long: starts four jobs for each step"]
fn interrupted_job_runs_at_most_once_on_redis() {
    check_on_server("redis", "lease=5s");
}

#[test]
#[ignore = "long: starts four jobs for each step"]
fn interrupted_job_runs_at_most_once_on_postgres() {
    check_on_server("postgres", "connect-timeout=10s");
}

/// A busy machine can delay any step of a short wait until after its limit.
#[test]
fn delayed_waiter_names_the_holder() {
    let scratch = Scratch::new();
    let _holder = scratch.hold("x", &[]);
    for delayed in 0..8 {
        let mut waiter = scratch.pilotman(&["run", "--status-fd", "1", "-w", "1ms", "x", "true"]);
        waiter.stdout(std::fs::File::create(scratch.path("events")).unwrap());
        run_traced(waiter, 0, |step, thread| {
            if step == delayed {
                std::thread::sleep(std::time::Duration::from_millis(55));
            }
            // The guardian waits only briefly for the thread that writes its events, so hold back its exit.
            if syscall_of(thread) == Some(libc::SYS_exit_group) {
                until("the last event", || scratch.read("events").contains(r#""event":"exit""#));
            }
        });
        let events = events(&scratch.read("events"));
        assert_eq!(kinds(&events), ["waiting", "not-acquired", "exit"], "step {delayed}");
        assert!(events[1]["holders"][0]["owner"].is_string(), "step {delayed}: {events:?}");
    }
}
