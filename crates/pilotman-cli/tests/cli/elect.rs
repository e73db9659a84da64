//! Tests `pilotman elect`.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use nix::sys::signal::Signal;

use crate::common::*;

#[test]
fn command_runs_while_its_process_leads() {
    let scratch = Scratch::new();
    let mut observer = scratch.pilotman(&["elect", "--observe", "--json", "x"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(observer.stdout.take().unwrap()).lines();
    let mut next_event = || serde_json::from_str::<serde_json::Value>(&lines.next().unwrap().unwrap()).unwrap();
    assert_eq!(next_event()["value"], serde_json::Value::Null);

    let mut command = scratch.pilotman(&[
        "elect",
        "--value",
        "one",
        "x",
        "--",
        "sh",
        "-c",
        "echo $PILOTMAN_TOKEN; read -r _; exit 7",
    ]);
    command.stdin(Stdio::piped());
    let mut leader = Running::start(command, "");
    let event = next_event();
    assert_eq!((&event["value"], event["token"].to_string()), (&"one".into(), leader.ready_text.trim().to_owned()));
    // An election uses the mutex of the same name, so `run -n` exits with 75 (not acquired).
    assert_eq!(code(&scratch.run(&["run", "-n", "x", "--", "true"])), 75);

    let second = scratch.pilotman(&["elect", "--value", "two", "x", "--", "sh", "-c", "echo leads; sleep 30"]);
    let second = std::thread::spawn(|| Running::start(second, "leads"));
    drop(leader.wrapper.stdin.take());
    assert_eq!(leader.finish().0.code(), Some(7));
    let mut event = next_event();
    while event["value"].is_null() {
        event = next_event();
    }
    assert_eq!(event["value"], "two");
    drop(second.join().unwrap());
    observer.kill().unwrap();
    observer.wait().unwrap();
}

#[test]
fn leader_campaigns_again_until_a_signal() {
    let scratch = Scratch::new();
    let command = scratch.pilotman(&["elect", "--restart", "x", "--", "sh", "-c", "echo leads; false"]);
    let mut leader = Running::start(command, "leads");
    assert_eq!(leader.next_line().as_deref(), Some("leads"), "the candidate must lead again after a failure");
    signal(leader.wrapper_pid(), Signal::SIGTERM);
    let (status, _) = leader.finish();
    assert!(!status.success());
    assert_eq!(code(&scratch.run(&["run", "-n", "x", "--", "true"])), 0);
}

#[test]
fn killed_leader_does_not_campaign_again() {
    let scratch = Scratch::new();
    // A second term kills its guardian, which nothing else would end.
    let script = "echo leads; [ -e led ] && kill -KILL $PPID $$; touch led; echo ready; exec sleep 100";
    let mut leader = Running::start(scratch.pilotman(&["elect", "--restart", "x", "--", "sh", "-c", script]), "ready");
    leader.wrapper.kill().unwrap();
    // The output ends when the guardian exits.
    assert_eq!(leader.next_line(), None);
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn candidate_that_is_suspended_between_terms_does_not_campaign() {
    let scratch = Scratch::new();
    let mut command = scratch.pilotman(&["elect", "--restart", "--json", "x", "--", "true"]);
    // An orphaned process group ignores TSTP, and the test's own group may be one.
    std::os::unix::process::CommandExt::process_group(&mut command, 0);
    command.stderr(std::fs::File::create(scratch.path("events")).unwrap());
    let mut wrapper = command.stdout(Stdio::piped()).spawn().unwrap();
    let candidate = Running { stdout: wrapper.stdout.take().unwrap(), wrapper, ready_text: String::new() };
    let (pid, terms) = (candidate.wrapper_pid(), || scratch.read("events").matches("released").count());
    until("the first term", || terms() > 0);
    signal(pid, Signal::SIGTSTP);
    until("the stop", || std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap().contains("State:\tT"));
    let before = terms();
    // This is longer than the pause between terms.
    std::thread::sleep(std::time::Duration::from_millis(1_500));
    assert_eq!(terms(), before);
    signal(pid, Signal::SIGCONT);
    until("the next term", || terms() > before);
}

#[test]
fn leader_campaigns_again_after_failing_to_publish_its_value() {
    let scratch = Scratch::new();
    assert_eq!(code(&scratch.run(&["elect", "x", "--", "true"])), 0);
    let record = std::fs::File::open(format!("{}.pm-election", out(&scratch.run(&["name", "x"])).trim())).unwrap();
    record.lock().unwrap();
    let mut command = scratch.pilotman(&["elect", "--restart", "x", "--", "echo", "leads"]);
    command.stderr(std::fs::File::create(scratch.path("errors")).unwrap());
    let leader = std::thread::spawn(|| Running::start(command, "leads"));
    until("the failure", || scratch.read("errors").contains("locked"));
    record.unlock().unwrap();
    leader.join().unwrap();
}

#[test]
#[ignore = "long: waits for a restart"]
fn sighup_ends_restarts_only_if_the_job_dies_of_it() {
    let scratch = Scratch::new();
    let script = "[ -e reloaded ] && echo again && exec sleep 30
                  trap ': >reloaded' HUP; echo leads; until [ -e reloaded ]; do sleep 0.01; done; sleep 0.3";
    let command = scratch.pilotman(&["elect", "--restart", "--grace", "50ms", "x", "--", "sh", "-c", script]);
    let mut leader = Running::start(command, "leads");
    signal(leader.wrapper_pid(), Signal::SIGHUP);
    assert_eq!(leader.next_line().as_deref(), Some("again"));
    signal(leader.wrapper_pid(), Signal::SIGHUP);
    assert_eq!(leader.next_line(), None);
}

#[test]
fn candidate_with_an_invalid_value_fails_without_waiting() {
    let scratch = Scratch::new();
    let _holder = scratch.hold("x", &[]);
    // A value must have 1 to 2048 bytes. Exit status 78 means misconfigured.
    for value in [String::new(), "x".repeat(2049)] {
        let mut standby = scratch.pilotman(&["elect", "--value", &value, "x", "--", "true"]).spawn().unwrap();
        until("the refusal", || standby.try_wait().unwrap().is_some());
        assert_eq!(standby.wait().unwrap().code(), Some(78));
    }
}

#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "os"))]
#[test]
fn backend_without_records_is_refused_even_if_the_lock_is_held() {
    let scratch = Scratch::new();
    let directory = tempfile::tempdir_in("/dev/shm").unwrap();
    let backend = format!("--backend=os://?directory={}", directory.path().display());
    let _holder = scratch.hold("x", &[&backend]);
    let output = scratch.run(&["run", &backend, "--skip-if-held", "--at-least", "1m", "x", "--", "true"]);
    assert!(code(&output) == 78 && err(&output).contains("records"), "{output:?}");
    assert_eq!(code(&scratch.run(&["elect", &backend, "x", "--", "true"])), 78);
}

#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "mysql"))]
#[test]
fn candidates_outlast_a_read_only_server() {
    use pilotman_testkit::servers::mysql::{Flavour, LOCKER, MySql};

    let (scratch, server) = (Scratch::new(), MySql::start(Flavour::MariaDb, &[]).unwrap());
    let start = |log: &str| {
        let mut command = scratch.pilotman(&["elect", "--restart", "--json", "x", "--", "sleep", "600"]);
        command.env("PILOTMAN_BACKEND", server.url()).stderr(std::fs::File::create(scratch.path(log)).unwrap());
        let mut wrapper = command.stdout(Stdio::piped()).spawn().unwrap();
        Running { stdout: wrapper.stdout.take().unwrap(), wrapper, ready_text: String::new() }
    };
    let count = |log: &str, event: &str| scratch.read(log).matches(&format!("\"event\":\"{event}\"")).count();
    let leader = start("leader");
    until("the first term", || count("leader", "acquired") == 1);
    let follower = start("follower");
    until("the follower's wait", || count("follower", "waiting") == 1);

    server.sql(&format!("SET GLOBAL read_only=1; KILL USER {LOCKER}")).unwrap();
    for log in ["leader", "follower"] {
        until("the refusal", || scratch.read(log).contains("is read-only, like a replica"));
    }
    // A new candidate can't tell this state from a URL that names a replica.
    let mut newcomer = start("newcomer");
    until("the newcomer's exit", || newcomer.wrapper.try_wait().unwrap().is_some());
    assert_eq!(newcomer.finish().0.code(), Some(78));

    server.sql("SET GLOBAL read_only=0").unwrap();
    let mut candidates = [leader, follower];
    until("a new leader and a new follower", || {
        let has_exited = candidates.iter_mut().any(|candidate| candidate.wrapper.try_wait().unwrap().is_some());
        assert!(!has_exited, "{}{}", scratch.read("leader"), scratch.read("follower"));
        let total = |event| count("leader", event) + count("follower", event);
        total("acquired") >= 2 && total("waiting") >= 2
    });
}

#[test]
fn crashing_service_is_reported_and_restarted_ever_more_slowly() {
    let scratch = Scratch::new();
    let start = |options: &[&str], name: &str| {
        let job = [name, "--", "sh", "-c", "echo leads; exit 3"];
        let mut command = scratch.pilotman(&[&["elect", "--restart"], options, &job].concat());
        command.stderr(std::fs::File::create(scratch.path(name)).unwrap());
        Running::start(command, "leads")
    };
    let _candidates = [start(&[], "text"), start(&["--json"], "json")];
    until("the message", || scratch.read("text").contains("the command exited with status 3; campaigning again in 1"));
    let restarts = || {
        let text = scratch.read("json");
        let mut all = events(text.rsplit_once('\n').map_or("", |(whole_lines, _)| whole_lines));
        all.retain(|event| event["event"] == "restarting");
        all
    };
    until("a longer pause", || restarts().iter().any(|event| event["pause_ms"].as_f64() >= Some(2_000.0)));
    let first = &restarts()[0];
    assert_eq!((&first["code"], &first["source"]), (&3.into(), &"child".into()));
    assert!((1_000.0..1_250.0).contains(&first["pause_ms"].as_f64().unwrap()), "{first}");
}

#[test]
#[ignore = "long: waits for two pauses"]
fn restart_outlasts_a_program_that_is_missing_after_its_first_start() {
    let (scratch, line) = (Scratch::new(), ["elect", "--restart", "x", "./service"]);
    scratch.write_script("service", "#!/no/such/interpreter\n");
    assert_eq!(code(&scratch.run(&line)), 127);
    scratch.write_script("service", "#!/bin/sh\nrm service; echo old\n");
    let mut command = scratch.pilotman(&line);
    command.stderr(std::fs::File::create(scratch.path("log")).unwrap());
    let mut candidate = Running::start(command, "old");
    until("the program is missed", || scratch.read("log").contains("was not found"));
    scratch.write_script("service", "#!/bin/sh\necho new\n");
    assert_eq!(candidate.next_line().as_deref(), Some("new"));
}

#[cfg(feature = "redis")]
#[test]
fn retry_unreachable_waits_for_the_backend_but_does_not_restart_the_command() {
    use pilotman_testkit::Process;
    use pilotman_testkit::proxy::Proxy;

    let (scratch, node) = (Scratch::new(), pilotman_testkit::servers::redis::Node::start(&[]).unwrap());
    let proxy = Proxy::in_front_of(node.port()).unwrap();
    proxy.refuse();
    let elect = |option| {
        let mut command = scratch.pilotman(&["elect", option, "x", "--", "sh", "-c", "exit 7"]);
        command.env("PILOTMAN_BACKEND", format!("redis://127.0.0.1:{}", proxy.port()));
        Process::spawn("pilotman", command, &scratch.path(option)).unwrap()
    };
    assert_eq!(elect("--quiet").wait_exit(TEST_TIMEOUT).unwrap().code(), Some(69));
    let mut candidate = elect("--retry-unreachable");
    candidate.wait_ready(TEST_TIMEOUT, || scratch.read("--retry-unreachable").contains("trying again")).unwrap();
    proxy.accept_again().unwrap();
    assert_eq!(candidate.wait_exit(TEST_TIMEOUT).unwrap().code(), Some(7));
}
