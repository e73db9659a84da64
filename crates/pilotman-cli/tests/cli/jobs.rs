//! Tests scheduled jobs.

use nix::sys::signal::Signal;

use crate::common::*;

#[test]
fn job_is_skipped_while_held() {
    let scratch = Scratch::new();
    let holder = scratch.hold("x", &[]);
    let output = scratch.run(&["run", "--skip-if-held", "x", "--", "false"]);
    assert_eq!(code(&output), 0);
    assert!(err(&output).contains(&format!("skipped 'x': {HELD_BY_PID}")), "{output:?}");
    let output = scratch.run(&["run", "-n", "-E", "0", "x", "--", "false"]);
    assert!(err(&output).contains("could not acquire 'x'"), "{output:?}");
    let output = scratch.run(&["run", "--skip-if-held", "-w", "50ms", "x", "--", "false"]);
    assert_eq!(code(&output), 0);
    drop(holder);
    assert_eq!(code(&scratch.run(&["run", "--skip-if-held", "-w", "20s", "x", "--", "false"])), 1);
}

#[test]
fn outage_does_not_skip_a_job() {
    let output =
        pilotman_command(&["--backend", "redis://127.0.0.1:1", "run", "--skip-if-held", "x", "--", "true"]).output();
    let expected = if cfg!(feature = "redis") { 69 } else { 78 };
    assert_eq!(code(&output.unwrap()), expected);
}

#[test]
fn job_runs_once_in_its_interval() {
    let scratch = Scratch::new();
    let job = |options: &[&str], command: &str| {
        scratch.run(&[&["run", "--at-least", "1h"], options, &["x", "--", "sh", "-c", command]].concat())
    };
    assert_eq!(code(&job(&[], "exit 3")), 3);
    let output = job(&[], "exit 4");
    assert_eq!(code(&output), 75);
    assert!(err(&output).contains("the job failed") && err(&output).contains("pid "), "{output:?}");
    assert_eq!(code(&job(&["--skip-if-held"], "exit 4")), 0);
    assert_eq!(code(&job(&["-E", "9"], "exit 4")), 9);
    assert_eq!(code(&job(&["--retry-failed"], "exit 0")), 0);
    let output = job(&["--retry-failed", "--json"], "exit 4");
    assert_eq!(code(&output), 75);
    let events = events(&err(&output));
    let skipped = events.iter().find(|event| event["event"] == "skipped").expect("the skip is reported");
    assert_eq!(skipped["succeeded"], true);
    // The lock itself is free: only runs with --at-least are skipped.
    assert_eq!(code(&scratch.run(&["run", "-n", "x", "--", "true"])), 0);
}

#[test]
fn command_that_never_started_does_not_use_up_the_interval() {
    let scratch = Scratch::new();
    let script = scratch.write_script("job", "#!/no/such/interpreter\n");
    let job = |command: &[&str]| code(&scratch.run(&[&["run", "--at-least", "1h", "x", "--"], command].concat()));
    assert_eq!(job(&[script.to_str().unwrap()]), 127);
    assert_eq!(job(&["sh", "-c", "exit 3"]), 3);
    assert_eq!(job(&["true"]), 75);
}

#[test]
fn last_run_is_shown_with_pid_of_wrapper() {
    let scratch = Scratch::new();
    let job = ["run", "--at-least", "1h", "x", "--", "true"];
    let mut first = scratch.pilotman(&job).spawn().unwrap();
    assert!(first.wait().unwrap().success());
    let output = scratch.run(&job);
    assert!(err(&output).contains(&format!("(pid {} on ", first.id())), "{output:?}");
}

#[test]
fn interval_may_be_longer_than_the_time_limit() {
    let scratch = Scratch::new();
    let job = ["run", "--at-least", "24h", "--at-most", "1h", "x", "--", "true"];
    assert_eq!([code(&scratch.run(&job)), code(&scratch.run(&job))], [0, 75]);
}

#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "redis"))]
#[test]
fn last_run_in_the_future_is_ignored_with_a_warning() {
    let node = pilotman_testkit::servers::redis::Node::start_with_clock(&[]).unwrap();
    let job = || Scratch::new().run(&["--backend", &node.url(), "run", "--at-least", "1h", "x", "--", "true"]);
    assert_eq!(err(&job()), "");
    node.step_clock(-8 * 3600).unwrap();
    let output = job();
    assert!(code(&output) == 0 && err(&output).contains("dated in the future"), "{output:?}");
    assert_eq!(code(&job()), 75);
}

/// A job that is killed at any moment of its run must not run twice in its `--at-least` interval.
#[test]
fn killed_job_does_not_run_twice() {
    for pause in [0, 1, 2, 5, 10, 20, 50] {
        let scratch = Scratch::new();
        let log = scratch.path("log");
        let job = ["run", "--at-least", "1h", "x", "--", "sh", "-c", "echo ran >> log; sleep 30"];
        let mut first = scratch.pilotman(&job).current_dir(scratch.path("")).spawn().unwrap();
        std::thread::sleep(std::time::Duration::from_millis(pause));
        signal(first.id() as i32, Signal::SIGKILL);
        first.wait().unwrap();
        let again = ["run", "--at-least", "1h", "x", "--", "sh", "-c", "echo ran >> log"];
        let output = scratch.pilotman(&again).current_dir(scratch.path("")).output().unwrap();
        let runs = std::fs::read_to_string(&log).unwrap_or_default().lines().count();
        match code(&output) {
            0 => assert_eq!(runs, 1, "after {pause} ms"),
            75 => assert!(runs <= 1, "after {pause} ms"),
            other => panic!("{other} after {pause} ms: {output:?}"),
        }
    }
}

#[test]
fn invalid_durations_and_backends_without_records_are_refused() {
    let scratch = Scratch::new();
    for options in [["--at-least", "0"], ["--at-most", "0"]] {
        let output = scratch.run(&[&["run"], &options[..], &["x", "--", "true"]].concat());
        assert_eq!(code(&output), 64, "{output:?}");
    }
    let output = scratch.run(&["--backend", "memory://", "run", "--at-least", "1h", "x", "--", "true"]);
    assert_eq!(code(&output), 0, "{output:?}");
    if cfg!(all(target_os = "linux", not(pilotman_portable))) {
        let output = scratch.run(&["--backend", "os://", "run", "--at-least", "1h", "x", "--", "true"]);
        assert_eq!(code(&output), 78, "{output:?}");
        assert!(err(&output).contains("records"), "{output:?}");
    }
}

#[test]
fn skip_if_held_with_retry_unreachable_waits_for_backend_but_not_for_holder() {
    let scratch = Scratch::new();
    assert_eq!(code(&scratch.run(&["run", "--token", "x", "true"])), 0);
    let counter = std::fs::File::open(format!("{}.token", out(&scratch.run(&["name", "x"])).trim())).unwrap();
    // The backend counts as unreachable while the file with the token counter is locked.
    counter.lock().unwrap();
    let job = ["run", "--skip-if-held", "--retry-unreachable", "--token", "--status-fd=1", "x", "false"];
    let waiter = Running::start(scratch.pilotman(&job), r#"{"event":"unreachable""#);
    counter.unlock().unwrap();
    assert_eq!(waiter.finish().0.code(), Some(1));
    let _holder = scratch.hold("x", &[]);
    assert_eq!(code(&scratch.run(&job)), 0, "the job must not wait for a held lock");
}

#[test]
fn holder_is_reported_after_an_outage() {
    let scratch = Scratch::new();
    assert_eq!(code(&scratch.run(&["run", "--token", "x", "true"])), 0);
    let counter = std::fs::File::open(format!("{}.token", out(&scratch.run(&["name", "x"])).trim())).unwrap();
    counter.lock().unwrap();
    let job = ["run", "-w", "20s", "--retry-unreachable", "--token", "--status-fd=1", "x", "true"];
    let mut waiter = Running::start(scratch.pilotman(&job), r#"{"event":"unreachable""#);
    let holder = scratch.hold("x", &[]);
    counter.unlock().unwrap();
    assert_eq!(kinds(&events(&waiter.next_line().unwrap())), ["waiting"]);
    drop(holder);
    assert_eq!(waiter.finish().0.code(), Some(0));
}

#[test]
fn name_and_physical_name_share_the_last_run() {
    let scratch = Scratch::new();
    let job = |lock: &[&str]| code(&scratch.run(&[&["run", "--at-least", "1h"], lock, &["true"]].concat()));
    let [x, y, z] = ["x", "y", "z"].map(|name| out(&scratch.run(&["name", name])).trim().to_owned());
    assert_eq!([job(&["x"]), job(&["--physical", &x])], [0, 75]);
    assert_eq!([job(&["--physical", &y]), job(&["y"])], [0, 75]);
    // As an ordinary name, the path is another lock.
    assert_eq!([job(&[&y]), job(&[&z]), job(&["--physical", &z])], [0, 0, 0]);

    let with_fallback =
        format!("file://{}?fallback={}", scratch.path("home").display(), scratch.path("locks").display());
    let in_home = out(&scratch.run(&["--backend", &with_fallback, "name", "x"]));
    assert_eq!(job(&["--backend", &with_fallback, "--physical", in_home.trim()]), 75);
}

#[test]
fn physical_name_shares_no_tick_with_the_ordinary_name_of_the_same_text() {
    let scratch = Scratch::new();
    // The first job's earliest ticks go into pages. The second job reads pages only once its own record is full, so it
    // runs those ticks last.
    let (rising, falling) = (Vec::from_iter(0..18), Vec::from_iter((0..18).rev()));
    for (lock, ticks) in [(&["--physical", "backup"][..], rising), (&["backup"], falling)] {
        for tick in ticks {
            let output = scratch.run(&[&["run", "--tick", &tick.to_string()], lock, &["echo", "ran"]].concat());
            assert_eq!(out(&output), "ran\n", "{lock:?} {tick}: {output:?}");
        }
    }
}

#[test]
fn job_whose_lock_file_is_elsewhere_is_listed_until_it_is_retired() {
    let scratch = Scratch::new();
    let path = scratch.write("elsewhere", "");
    let path = path.to_str().unwrap();
    let status = |arguments: &[&str]| code(&scratch.run(arguments));
    assert_eq!(status(&["run", "--tick", "a", "x", "true"]), 0);
    assert_eq!(status(&["run", "--tick", "a", "--physical", path, "false"]), 1);
    assert_eq!(status(&["jobs", "--check"]), 1);
    assert!(out(&scratch.run(&["jobs", "--physical", path])).contains("failed"));
    assert_eq!([status(&["jobs", "--physical", "--forget", path]), status(&["jobs", "--check"])], [0, 0]);
}

/// Each reply takes 300 ms, and recording the start needs two: one for the read and one for the write.
#[cfg(feature = "redis")]
#[test]
fn hold_limit_counts_the_time_to_record_the_start() {
    use std::time::Duration;

    let server = pilotman_testkit::servers::shared("redis").unwrap();
    let proxy = pilotman_testkit::proxy::Proxy::in_front_of(server.ports()[0]).unwrap();
    proxy.delay(Duration::ZERO, Duration::from_millis(300));
    let url = format!("redis://127.0.0.1:{}?prefix=slow-start-{}:", proxy.port(), std::process::id());
    let run = |limit| {
        Scratch::new().run(&["--backend", &url, "run", "--at-least", "1ms", "--at-most", limit, limit, "echo", "ran"])
    };
    assert_eq!(out(&run("1m")), "ran\n");
    let output = run("500ms");
    assert_eq!(out(&output), "", "{output:?}");
    // On a busy machine, recording the start can time out.
    assert!([76, 69].contains(&code(&output)) && err(&output).contains("not started"), "{output:?}");
}

#[test]
fn due_job_runs_if_the_holder_dies_before_its_start() {
    for options in [&[][..], &["-n"], &["-w", "0"], &["-w", "1m"]] {
        let scratch = Scratch::new();
        let holder = scratch.hold("x", &[]);
        let job = [&["run", "--at-least", "1h", "--skip-if-held", "--status-fd=1"], options, &["x", "false"]].concat();
        let waiter = Running::start(scratch.pilotman(&job), r#"{"event":"waiting""#);
        drop(holder);
        assert_eq!(waiter.finish().0.code(), Some(1), "{options:?}");
    }
}

#[test]
fn running_job_is_skipped_without_a_wait() {
    let scratch = Scratch::new();
    let _running = scratch.hold("x", &["--at-least", "1h"]);
    for interval in ["1h", "1ms"] {
        let output = scratch.run(&["run", "--json", "--at-least", interval, "--skip-if-held", "x", "false"]);
        let events = events(&err(&output));
        assert!(code(&output) == 0 && events[0]["waited_ms"] == 0.0 && events.len() == 2, "{output:?}");
    }
}

#[test]
#[cfg(feature = "redis")]
fn due_job_reports_a_wait_that_is_too_short_to_outlast_a_dead_holder() {
    let (scratch, name) = (Scratch::new(), pilotman_testkit::unique());
    let backend = format!("--backend={}", pilotman_testkit::servers::shared("redis").unwrap().url());
    let _holder = scratch.hold(&name, &[&backend]);
    let output =
        scratch.run(&["run", &backend, "-q", "-w", "1s", "--at-least", "1h", "--skip-if-held", &name, "false"]);
    assert!(code(&output) == 0 && err(&output).contains("if that holder has died"), "{output:?}");
}
