//! Tests locks that are lost or reach their hold limit while the command runs.

use std::time::{Duration, Instant};

use crate::common::*;

/// A job that reports TERM and keeps running.
const SURVIVES_TERM: &str = "trap 'echo term' TERM; echo held $$; while :; do sleep 0.02; done";

#[test]
fn command_is_ended_before_its_hold_limit() {
    let scratch = Scratch::new();
    let start = Instant::now();
    let output = scratch.run(&["run", "--hold-at-most", "600ms", "x", "--", "sleep", "600"]);
    assert_eq!(code(&output), 76);
    assert!(start.elapsed() >= Duration::from_millis(450), "the grace period is only a sixth of the limit");
    assert!(err(&output).contains("reached its time limit"), "{output:?}");
}

#[test]
fn job_that_ignores_sigterm_is_killed_in_time() {
    let scratch = Scratch::new();
    let arguments = ["run", "--json", "--hold-at-most", "6s", "--grace", "2s", "x", "--", "sh", "-c", SURVIVES_TERM];
    let output = scratch.run(&arguments);
    assert_eq!((code(&output), out(&output).contains("term")), (76, true));
    let events = events(&err(&output));
    assert_eq!(kinds(&events), ["acquired", "lost", "exit"]);
    assert_eq!(events[1]["reason"], "hold_limit");
    assert_eq!((&events[2]["source"], &events[2]["code"]), (&"pilotman".into(), &76.into()));
    let next = scratch.run(&["run", "-n", "x", "--", "true"]);
    assert_eq!(code(&next), 0, "the lock is free: {next:?}");
}

#[test]
fn hold_limit_in_url_starts_when_first_lock_is_granted() {
    let scratch = Scratch::new();
    check_hold_limit_of_first_lock(&scratch, &scratch.url());
}

#[test]
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "redis"))]
fn hold_limit_in_url_starts_when_first_lease_is_granted() {
    let server = pilotman_testkit::servers::redis::Node::start(&[]).unwrap();
    check_hold_limit_of_first_lock(&Scratch::new(), &server.url());
}

fn check_hold_limit_of_first_lock(scratch: &Scratch, url: &str) {
    let holder_of_b = scratch.hold("b", &["--backend", url]);
    let mut command = scratch.pilotman(&["run", "--grace", "3s", "--all", "a,b", "--", "sh", "-c", SURVIVES_TERM]);
    command.env("PILOTMAN_BACKEND", with_option(url, "hold-at-most=10s"));
    let job = std::thread::spawn(move || Running::start(command, "held "));
    let is_first_held = || code(&scratch.run(&["--backend", url, "wait", "-n", "a"])) == 75;
    until("the first grant", is_first_held);
    // The wait for the second lock must be longer than the grace period.
    std::thread::sleep(Duration::from_millis(3_300));
    drop(holder_of_b);
    let mut job = job.join().unwrap();
    assert_eq!(job.next_line().as_deref(), Some("term"));
    assert!(is_first_held(), "the first lock must still be held when the job gets TERM");
    assert_eq!(job.finish().0.code(), Some(76));
}

#[test]
fn loss_exits_with_76_even_if_job_succeeds() {
    let scratch = Scratch::new();
    let exits_on_term = "trap 'exit 0' TERM; while :; do sleep 0.02; done";
    let output = scratch.run(&["run", "--hold-at-most", "600ms", "x", "--", "sh", "-c", exits_on_term]);
    assert_eq!(code(&output), 76);
}

#[test]
fn on_lost_option_sends_signal_instead_of_killing_job() {
    let scratch = Scratch::new();
    let script = "trap 'echo told; sleep 1; echo still here; exit 0' USR1; echo held; while :; do sleep 0.02; done";
    let arguments = ["run", "--grace", "100ms", "--on-lost", "signal:USR1", "x", "--", "sh", "-c", script];
    let job = Running::start(scratch.pilotman(&arguments), "held");
    std::fs::remove_file(out(&scratch.run(&["name", "x"])).trim()).unwrap();
    let (status, printed) = job.finish();
    assert_eq!((status.code(), printed.as_str()), (Some(76), "told\nstill here\n"));
}

#[test]
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
fn stop_signal_on_loss_leaves_job_stopped() {
    for action in ["signal:STOP", "signal:TSTP", "signal:TTIN", "signal:TTOU"] {
        let scratch = Scratch::new();
        let arguments = ["run", "--on-lost", action, "x", "--", "sh", "-c", "echo held $$; exec sleep 60"];
        let job = Running::start(scratch.pilotman(&arguments), "held ");
        std::fs::remove_file(out(&scratch.run(&["name", "x"])).trim()).unwrap();
        let stat = format!("/proc/{}/stat", job.child_pid());
        let is_stopped = || std::fs::read_to_string(&stat).unwrap().contains(") T ");
        until("the stop", is_stopped);
        std::thread::sleep(Duration::from_millis(100));
        assert!(is_stopped(), "{action}");
        signal(job.wrapper_pid(), nix::sys::signal::Signal::SIGTERM);
        assert_eq!(job.finish().0.code(), Some(76), "{action}");
    }
}

#[test]
fn ignored_loss_still_releases_lock() {
    let scratch = Scratch::new();
    let arguments =
        ["run", "--hold-at-most", "4s", "--on-lost", "ignore", "x", "--", "sh", "-c", "echo held; read end"];
    let mut command = scratch.pilotman(&arguments);
    let holder = Running::start(
        {
            command.stdin(std::process::Stdio::piped());
            command
        },
        "held",
    );
    assert_eq!(code(&scratch.run(&["run", "-w", "20s", "x", "--", "true"])), 0, "the lock was released at the limit");
    let mut holder = holder;
    drop(holder.wrapper.stdin.take());
    assert_eq!(holder.finish().0.code(), Some(76));
}

#[test]
fn replaced_lock_file_is_a_lost_lock() {
    let scratch = Scratch::new();
    let arguments = ["run", "--json", "x", "--", "sh", "-c", SURVIVES_TERM];
    let mut command = scratch.pilotman(&arguments);
    command.stderr(std::process::Stdio::piped());
    let mut holder = Running::start(command, "held ");
    // Wait until the thread that watches for a lost lock has started.
    std::thread::sleep(Duration::from_millis(300));
    let file = out(&scratch.run(&["name", "x"]));
    std::fs::remove_file(file.trim()).unwrap();
    assert_eq!(holder.next_line().as_deref(), Some("term"), "the signal comes at once");
    let stderr = holder.wrapper.stderr.take().unwrap();
    assert_eq!(holder.finish().0.code(), Some(76), "the job is killed after the grace period");
    let events = events(&std::io::read_to_string(stderr).unwrap());
    assert_eq!(kinds(&events), ["acquired", "lost", "exit"]);
    assert_eq!(events[1]["reason"], "replaced");
}

#[test]
fn loss_after_job_exit_is_reported_without_changing_status() {
    check_loss_after_job_exit(&["--close"]);
}

#[test]
fn inherited_lock_is_not_reported_as_released_after_its_loss() {
    check_loss_after_job_exit(&[]);
}

fn check_loss_after_job_exit(options: &[&str]) {
    let scratch = Scratch::new();
    let file = out(&scratch.run(&["name", "x"]));
    // `kill -0` succeeds until the guardian has reaped the job.
    let script = format!("(while kill -0 $$; do sleep 0.01; done; rm {}) >/dev/null 2>&1 & exit 3", file.trim());
    let arguments = [&["run", "--json"], options, &["--hold-at-least", "4s", "x", "--", "sh", "-c", &script]].concat();
    let output = scratch.run(&arguments);
    assert_eq!(code(&output), 3, "{output:?}");
    assert_eq!(kinds(&events(&err(&output))), ["acquired", "lost", "exit"]);
}

#[test]
fn loss_just_before_job_ends_exits_with_76() {
    let scratch = Scratch::new();
    let file = out(&scratch.run(&["name", "x"]));
    let script = format!("rm {}", file.trim());
    assert_eq!(code(&scratch.run(&["run", "x", "--", "sh", "-c", &script])), 76);
}

#[test]
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
fn loss_just_before_job_ends_kills_its_leftovers() {
    let scratch = Scratch::new();
    let file = out(&scratch.run(&["name", "x"]));
    // The guardian is suspended, so that it learns of the end before the loss.
    let script = format!("sleep 100 >/dev/null & kill -STOP $PPID; rm {}; echo held $$ $PPID $!", file.trim());
    let run = Running::start(scratch.pilotman(&["run", "x", "--", "sh", "-c", &script]), "held ");
    let pids: Vec<i32> = run.ready_text.split(' ').map(|pid| pid.parse().unwrap()).collect();
    let [job, guardian, leftover] = pids[..] else { panic!("{pids:?}") };
    let is_running =
        |pid| std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "));
    until("the end of the job", || !is_running(job));
    signal(guardian, nix::sys::signal::Signal::SIGCONT);

    assert_eq!(run.finish().0.code(), Some(76));
    assert!(!is_running(leftover), "a process of the job goes on without the lock");
}

#[test]
fn loss_of_any_of_several_locks_ends_the_job() {
    for name in ["a", "b"] {
        let scratch = Scratch::new();
        let mut command = scratch.pilotman(&["run", "--all", "a,b", "--", "sh", "-c", "echo held; exec sleep 600"]);
        // After a failure, a late message could land in the middle of the harness's summary.
        command.stderr(std::process::Stdio::null());
        let mut job = Running::start(command, "held");
        std::fs::remove_file(out(&scratch.run(&["name", name])).trim()).unwrap();
        until("the end of the job", || job.wrapper.try_wait().unwrap().is_some());
        assert_eq!(job.finish().0.code(), Some(76), "{name}");
    }
}

#[test]
fn hold_limit_also_ends_a_stopped_job() {
    let scratch = Scratch::new();
    let output = scratch.run(&["run", "--hold-at-most", "600ms", "x", "--", "sh", "-c", "kill -STOP $$"]);
    assert_eq!(code(&output), 76);
}

#[test]
fn descendants_end_with_job() {
    let scratch = Scratch::new();
    let script =
        "(trap '' TERM; echo x >beat; echo held; while :; do echo x >>beat; sleep 0.01; done) & exec sleep 600";
    let mut job = Running::start(scratch.pilotman(&["run", "x", "--", "sh", "-c", script]), "held");
    std::fs::remove_file(out(&scratch.run(&["name", "x"])).trim()).unwrap();
    assert_eq!(job.wrapper.wait().unwrap().code(), Some(76));
    let beat_file_size = || scratch.read("beat").len();
    let before = beat_file_size();
    assert!(before > 0);
    std::thread::sleep(Duration::from_millis(200));
    assert_eq!(beat_file_size(), before, "a grandchild kept running without the lock");
}

#[test]
fn lock_is_kept_at_least_as_long_as_asked() {
    let scratch = Scratch::new();
    let start = Instant::now();
    assert_eq!(code(&scratch.run(&["run", "--hold-at-least", "500ms", "x", "--", "sh", "-c", "exit 3"])), 3);
    assert!(start.elapsed() >= Duration::from_millis(500));
}

/// Removes the lock file of `a` while `run --all a,b` holds `a` and waits up to `limit` for `b`. Returns the exit
/// status.
fn lose_first_of_two(limit: &str, should_release_second: bool) -> Option<i32> {
    let scratch = Scratch::new();
    let holder = scratch.hold("b", &[]);
    let mut command = scratch.pilotman(&["run", "-v", "-w", limit, "--all", "a,b", "--", "true"]);
    let mut waiter = command.stderr(std::fs::File::create(scratch.path("errors")).unwrap()).spawn().unwrap();
    until("the wait", || scratch.read("errors").contains("waiting"));
    until("the first lock", || out(&scratch.run(&["status", "--json", "a"])).contains(r#""held": true"#));
    std::fs::remove_file(out(&scratch.run(&["name", "a"])).trim()).unwrap();
    if should_release_second {
        drop(holder);
    }
    waiter.wait().unwrap().code()
}

#[test]
fn waiting_for_several_locks_starts_over_after_loss() {
    assert_eq!(lose_first_of_two("30s", true), Some(0));
}

#[test]
#[ignore = "long: waits for the limit"]
fn waiting_for_several_locks_times_out_after_loss() {
    assert_eq!(lose_first_of_two("4s", false), Some(75));
}
