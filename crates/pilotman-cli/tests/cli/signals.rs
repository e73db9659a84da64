//! Tests how signals affect the job, the wrapper and the lock.

use std::os::unix::process::ExitStatusExt;
use std::process::Stdio;
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
use std::time::{Duration, Instant};

use crate::common::*;
use nix::sys::signal::Signal;

#[test]
fn sigterm_to_the_wrapper_ends_the_child_with_status_143() {
    let scratch = Scratch::new();
    let holder = scratch.hold("x", &[]);
    let child = holder.child_pid();
    signal(holder.wrapper_pid(), Signal::SIGTERM);
    let (status, _) = holder.finish();
    assert_eq!(status.code(), Some(143));
    assert!(nix::sys::signal::kill(nix::unistd::Pid::from_raw(child), None).is_err(), "the job survived");
    assert_eq!(code(&scratch.run(&["run", "-n", "x", "--", "true"])), 0, "the lock should be free");
}

#[test]
fn job_that_traps_signal_determines_exit_status() {
    let scratch = Scratch::new();
    for (sent, name) in [
        (Signal::SIGTERM, "TERM"),
        (Signal::SIGINT, "INT"),
        (Signal::SIGHUP, "HUP"),
        (Signal::SIGQUIT, "QUIT"),
        (Signal::SIGUSR1, "USR1"),
        (Signal::SIGUSR2, "USR2"),
    ] {
        let script = format!("trap 'echo got {name}; exit 5' {name}; echo ready; while :; do sleep 0.05; done");
        let holder = Running::start(scratch.pilotman(&["run", "x", "--", "sh", "-c", &script]), "ready");
        signal(holder.wrapper_pid(), sent);
        let (status, stdout) = holder.finish();
        assert_eq!((status.code(), stdout.trim()), (Some(5), format!("got {name}").as_str()));
    }
}

#[test]
fn signals_reach_the_whole_group_of_the_child() {
    let scratch = Scratch::new();
    // The shell doesn't forward signals, so its child must get them directly.
    let script = "trap : TERM; sh -c 'trap \"exit 6\" TERM; echo ready; while :; do sleep 0.05; done'; exit $?";
    let holder = Running::start(scratch.pilotman(&["run", "x", "--", "sh", "-c", script]), "ready");
    signal(holder.wrapper_pid(), Signal::SIGTERM);
    assert_eq!(holder.finish().0.code(), Some(6));
}

#[test]
fn wrapper_dies_of_sigint_if_job_does() {
    // A shell stops its script if a command dies of SIGINT, but not if it exits with 130.
    let scratch = Scratch::new();
    let holder = scratch.hold("x", &[]);
    signal(holder.wrapper_pid(), Signal::SIGINT);
    let (status, _) = holder.finish();
    assert_eq!(status.signal(), Some(Signal::SIGINT as i32));
}

#[test]
fn signal_ends_the_wait_and_leaves_nothing_locked() {
    let scratch = Scratch::new();
    for sent in [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP, Signal::SIGUSR1] {
        let holder = scratch.hold("x", &[]);
        let mut waiter = scratch.pilotman(&["run", "-v", "x", "--", "sh", "-c", "echo ran"]);
        let mut waiter = waiter.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut stderr_reader = std::io::BufReader::new(waiter.stderr.take().unwrap());
        let mut lines = String::new();
        while !lines.contains("waiting for") {
            assert_ne!(std::io::BufRead::read_line(&mut stderr_reader, &mut lines).unwrap(), 0, "{lines}");
        }
        signal(waiter.id() as i32, sent);
        let output = waiter.wait_with_output().unwrap();
        assert_eq!(output.status.signal(), Some(sent as i32));
        assert_eq!(out(&output), "", "the job must not start");
        drop(holder);
        assert_eq!(code(&scratch.run(&["run", "-w", "20s", "x", "--", "true"])), 0);
    }
}

#[test]
fn signal_for_a_loss_that_the_command_would_ignore_gets_a_warning() {
    let scratch = Scratch::new();
    for (ignored, options, warnings) in [
        ("HUP", "--on-lost signal:HUP", 1),
        ("HUP", "-q --on-lost signal:HUP", 0),
        ("HUP", "--on-lost signal:USR1", 0),
        ("USR2", "--on-lost signal:HUP", 0),
        ("PIPE", "--on-lost signal:PIPE", 0),
    ] {
        let script = format!("trap '' {ignored}; exec \"$0\" run {options} x true");
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", &script, env!("CARGO_BIN_EXE_pilotman")]).env("PILOTMAN_BACKEND", scratch.url());
        let output = shell.stdin(Stdio::null()).output().unwrap();
        assert_eq!((code(&output), err(&output).matches("is ignored").count()), (0, warnings), "{options}: {output:?}");
    }
}

#[test]
fn ignored_signal_stays_ignored() {
    let scratch = Scratch::new();
    // Ignore the signal, as nohup does.
    let script = format!(
        "trap '' HUP; exec {} run x -- sh -c 'kill -HUP $$; echo alive $PPID; sleep 600'",
        env!("CARGO_BIN_EXE_pilotman")
    );
    let mut shell = std::process::Command::new("sh");
    shell.args(["-c", &script]).env("PILOTMAN_BACKEND", scratch.url()).stdin(Stdio::null());
    let holder = Running::start(shell, "alive ");
    signal(holder.wrapper_pid(), Signal::SIGHUP);
    signal(holder.wrapper_pid(), Signal::SIGTERM);
    let (status, _) = holder.finish();
    assert_eq!(status.code(), Some(143), "HUP should be ignored, and TERM should end the job");
}

#[test]
fn exit_status_is_passed_on_even_if_sigchld_is_ignored() {
    let scratch = Scratch::new();
    let script = format!("trap '' CHLD; exec {} run x -- sh -c 'exit 9'", env!("CARGO_BIN_EXE_pilotman"));
    let mut shell = std::process::Command::new("sh");
    let status = shell.args(["-c", &script]).env("PILOTMAN_BACKEND", scratch.url()).status().unwrap();
    assert_eq!(status.code(), Some(9));
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn job_inherits_original_signal_state() {
    let scratch = Scratch::new();
    let show = "grep -E '^Sig(Blk|Ign)' /proc/self/status";
    let bare = std::process::Command::new("sh").args(["-c", show]).output().unwrap();
    let under_pilotman = scratch.run(&["run", "x", "--", "sh", "-c", show]);
    assert_eq!(out(&under_pilotman), out(&bare));
}

/// Kills the holder's wrapper while another process waits for the lock. The holder's job must be dead before the
/// waiter's job runs, and the waiter's job must start within a second.
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn job_of_killed_wrapper_dies_before_next_holder_in_real_time() {
    let scratch = Scratch::new();
    for _ in 0..5 {
        std::fs::write(scratch.path("beat"), "").unwrap();
        // The child keeps writing while it lives.
        let script = "echo held $$; while :; do echo x; done >>beat";
        let holder = Running::start(scratch.pilotman(&["run", "x", "--", "sh", "-c", script]), "held ");
        let size = "stat -c %s beat";
        let script = format!("a=$({size}); echo in; sleep 0.1; b=$({size}); [ $a = $b ] && [ $a != 0 ]");
        let mut waiter = scratch.pilotman(&["run", "-v", "x", "--", "sh", "-c", &script]);
        let mut waiter = waiter.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut stderr_reader = std::io::BufReader::new(waiter.stderr.take().unwrap());
        let mut lines = String::new();
        while !lines.contains("waiting for") {
            assert_ne!(std::io::BufRead::read_line(&mut stderr_reader, &mut lines).unwrap(), 0, "{lines}");
        }
        until("the child writes", || !scratch.read("beat").is_empty());

        let killed = Instant::now();
        signal(holder.wrapper_pid(), Signal::SIGKILL);
        let mut stdout = std::io::BufReader::new(waiter.stdout.take().unwrap());
        let mut line = String::new();
        std::io::BufRead::read_line(&mut stdout, &mut line).unwrap();
        let took = killed.elapsed();
        assert_eq!(line, "in\n");
        assert!(took < Duration::from_secs(1), "the waiter got the lock only after {took:?}");
        assert_eq!(waiter.wait().unwrap().code(), Some(0), "the child kept running after the next holder had the lock");
    }
}

#[test]
fn signal_after_job_interrupts_hold_at_least() {
    let scratch = Scratch::new();
    let command = scratch.pilotman(&["run", "--hold-at-least", "600s", "x", "--", "sh", "-c", "echo over $$"]);
    let holder = Running::start(command, "over ");
    // Until the job is reaped, a signal goes to the job.
    let job = nix::unistd::Pid::from_raw(holder.child_pid());
    until("the end of the job", || nix::sys::signal::kill(job, None).is_err());
    assert_eq!(code(&scratch.run(&["run", "-n", "x", "--", "true"])), 75, "the lock is kept");
    signal(holder.wrapper_pid(), Signal::SIGTERM);
    let (status, _) = holder.finish();
    assert_eq!(status.signal(), Some(Signal::SIGTERM as i32));
    assert_eq!(code(&scratch.run(&["run", "-n", "x", "--", "true"])), 0);
}

#[test]
fn sigterm_ends_a_stopped_command() {
    let scratch = Scratch::new();
    let holder = scratch.hold("x", &[]);
    signal(holder.child_pid(), Signal::SIGSTOP);
    let is_stopped = || {
        let state = std::process::Command::new("ps").args(["-o", "stat=", "-p", &holder.ready_text]).output().unwrap();
        out(&state).trim().starts_with('T')
    };
    until("the stop", is_stopped);
    signal(holder.wrapper_pid(), Signal::SIGTERM);
    assert_eq!(holder.finish().0.code(), Some(143));
}

/// Timers send `SIGALRM`, and the CPU time limit sends `SIGXCPU`.
#[test]
fn alarm_and_cpu_limit_end_job() {
    let scratch = Scratch::new();
    for (sent, status) in [(Signal::SIGALRM, 142), (Signal::SIGXCPU, 143)] {
        let holder = scratch.hold("x", &[]);
        signal(holder.wrapper_pid(), sent);
        assert_eq!(holder.finish().0.code(), Some(status));
    }
}

#[test]
fn limit_on_file_size_is_an_error_and_not_a_signal() {
    let scratch = Scratch::new();
    let limited = |arguments: &str| {
        let script = format!("ulimit -f 0; exec {} {arguments}", env!("CARGO_BIN_EXE_pilotman"));
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", &script]).env("PILOTMAN_BACKEND", scratch.url()).stdin(Stdio::null()).output().unwrap()
    };
    // The acquire is allowed to fail, but the wrapper must not die of a signal.
    assert!(limited("run x -- true").status.code().is_some());
}

#[test]
fn output_beyond_file_size_limit_is_an_error() {
    let scratch = Scratch::new();
    let mut shell = std::process::Command::new("sh");
    shell.args(["-c", "ulimit -f 0; exec $0 backends >list", env!("CARGO_BIN_EXE_pilotman")]);
    assert_eq!(code(&shell.current_dir(scratch.path("")).output().unwrap()), 70);
}

/// If Ctrl-Z coincides with the grant, the guardian is stopped while it holds the lock. A stopped guardian can't
/// supervise a job, so it must not start one.
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn suspended_waiter_starts_no_job_without_its_lock() {
    let scratch = Scratch::new();
    let holder = scratch.hold("x", &[]);
    let mut command = scratch.pilotman(&["run", "--status-fd", "1", "x", "sh", "-c", "echo ran >log; sleep 600"]);
    std::os::unix::process::CommandExt::process_group(&mut command, 0);
    let waiter = Running::start(command, r#"{"event":"waiting""#);
    let wrapper = waiter.wrapper_pid();
    let read = |file: &str| std::fs::read_to_string(format!("/proc/{wrapper}/{file}")).unwrap();
    let guardian: i32 = read(&format!("task/{wrapper}/children")).trim().parse().unwrap();
    let is_stopped = || read("status").contains("State:\tT");

    // The guardian asks the wrapper to carry out the stop. Freeze the wrapper, so that the request stays pending.
    signal(wrapper, Signal::SIGSTOP);
    until("the stop", is_stopped);
    signal(guardian, Signal::SIGTSTP);
    until("the request to stop", || !read("status").contains("ShdPnd:\t0000000000000000"));
    drop(holder);
    until("the grant", || out(&scratch.run(&["status", "x"])).contains(&format!("pid {wrapper} ")));
    signal(wrapper, Signal::SIGCONT);
    until("the second stop", is_stopped);

    assert_eq!(code(&scratch.run(&["release", "--force", "--yes", "x"])), 0);
    signal(wrapper, Signal::SIGCONT);
    let (status, events) = waiter.finish();
    assert_eq!(scratch.read("log"), "", "{events}");
    assert!(status.code() == Some(76) && events.contains(r#""event":"error""#), "{events}");
}

#[test]
fn signal_during_job_does_not_shorten_hold_at_least() {
    let scratch = Scratch::new();
    let start = std::time::Instant::now();
    let holder = scratch.hold("x", &["--hold-at-least", "700ms"]);
    signal(holder.wrapper_pid(), Signal::SIGTERM);
    assert_eq!(code(&scratch.run(&["run", "-w", "20s", "x", "true"])), 0);
    assert!(start.elapsed().as_millis() >= 700);
    assert_eq!(holder.finish().0.code(), Some(143));
}
