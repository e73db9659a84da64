//! Tests leases and outages on a real Redis.

use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use crate::common::*;
use nix::sys::signal::kill;
use nix::unistd::Pid;
use pilotman_testkit::servers::redis::Node;
use pilotman_testkit::servers::{Shared, shared};
use serde_json::Value;

/// A shared server, with a key prefix that only one test uses.
struct Redis {
    server: Shared,
    prefix: String,
}

impl Redis {
    fn new(test: &str) -> Self {
        Self { server: shared("redis").unwrap(), prefix: format!("cli-{}-{test}:", std::process::id()) }
    }

    fn url(&self) -> String {
        format!("{}?lease=30s&operation-timeout=20s&prefix={}", self.server.url(), self.prefix)
    }

    fn pilotman(&self, arguments: &[&str]) -> Command {
        command_for(&self.url(), arguments)
    }

    fn run(&self, arguments: &[&str]) -> Output {
        self.pilotman(arguments).output().unwrap()
    }

    fn status(&self, name: &str) -> Value {
        let output = self.run(&["status", "--json", name]);
        serde_json::from_str(&out(&output)).unwrap_or_else(|_| panic!("{output:?}"))
    }
}

fn command_for(url: &str, arguments: &[&str]) -> Command {
    let mut command = pilotman_command(arguments);
    command.env("PILOTMAN_BACKEND", url);
    command
}

/// A `pilotman` process that waits for a lock. Dropping this kills it.
struct Waiter(Option<Child>);

impl Waiter {
    fn start(mut command: Command) -> Self {
        Self(Some(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()))
    }

    fn finish(mut self) -> Output {
        self.0.take().unwrap().wait_with_output().unwrap()
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        if let Some(mut child) = self.0.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Returns a port without a listener.
fn unused_port() -> u16 {
    pilotman_testkit::net::free_ports(1).unwrap()[0]
}

#[test]
fn job_runs_under_a_lock_with_a_token() {
    let redis = Redis::new("run");
    let token = || -> u64 {
        let script = "echo $PILOTMAN_TOKEN $PILOTMAN_NAME $PILOTMAN_BACKEND_KIND; env | grep -c PILOTMAN_BACKEND=";
        let output = redis.run(&["run", "x", "--", "sh", "-c", script]);
        assert_eq!(code(&output), 0, "{output:?}");
        let text = out(&output);
        let parts = text.split_once(' ').unwrap();
        assert_eq!(parts.1, "x redis\n1\n", "a nested call finds the same locks");
        parts.0.parse().unwrap()
    };
    let tokens: Vec<_> = (0..4).map(|_| token()).collect();
    assert!(tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
    let shown = redis.run(&["run", "-v", "x", "--", "sh", "-c", "exit 5"]);
    assert_eq!(code(&shown), 5);
    assert!(err(&shown).contains("acquired 'x'") && err(&shown).contains("released 'x'"), "{shown:?}");
}

#[test]
fn unanswered_release_promises_the_lease_and_not_the_hold_limit() {
    if pilotman_testkit::servers::is_skipped("redis") {
        return;
    }
    let server = Node::start(&[]).unwrap();
    let url = with_option(&server.url(), "lease=5m&hold-at-most=1m");
    let mut command = command_for(&url, &["run", "-v", "x", "--", "sh", "-c", "echo held; read line; exit 0"]);
    command.stdin(Stdio::piped()).stderr(Stdio::piped());
    let mut holder = Running::start(command, "held");
    server.cli(&["CLIENT", "PAUSE", "30000", "WRITE"]).unwrap();
    drop(holder.wrapper.stdin.take());
    let stderr_text = std::io::read_to_string(holder.wrapper.stderr.take().unwrap()).unwrap();
    server.cli(&["CLIENT", "UNPAUSE"]).unwrap();
    assert!(stderr_text.contains("the lock is free within 5 min"), "{stderr_text}");
}

#[test]
fn hold_limit_in_url_is_not_reported_as_an_expired_lease() {
    let url = with_option(&Redis::new("limit").url(), "hold-at-most=900ms");
    let output = command_for(&url, &["run", "--json", "x", "sleep", "30"]).output().unwrap();
    let events = events(&err(&output));
    assert_eq!(code(&output), 76, "{output:?}");
    assert!(!events.iter().any(|event| event["reason"] == "expired"), "{output:?}");
}

#[test]
fn hold_limit_in_url_is_named_although_the_first_lock_is_older_than_the_job() {
    let redis = Redis::new("limit-all");
    let holder = Running::start(redis.pilotman(&["run", "b", "sh", "-c", "echo held; exec sleep 600"]), "held");
    let url = with_option(&redis.url(), "lease=1m&hold-at-most=3s").replace("lease=30s&", "");
    let waiter = Waiter::start(command_for(&url, &["run", "--json", "--all", "a,b", "--", "sleep", "30"]));
    until("the wait for b", || redis.status("b")["waiters"] == 1);
    std::thread::sleep(Duration::from_millis(1_200));
    drop(holder);
    let output = waiter.finish();
    assert_eq!(code(&output), 76, "{output:?}");
    assert!(!events(&err(&output)).iter().any(|event| event["reason"] == "expired"), "{output:?}");
}

/// Regression: a hand-off grants a third of the lease, which was less than the grace period.
#[test]
fn job_that_waited_survives_a_long_grace_period() {
    if pilotman_testkit::servers::is_skipped("redis") {
        return;
    }
    let server = Node::start(&[]).unwrap();
    let mut command = command_for(&server.url(), &["run", "x", "--", "sh", "-c", "echo held; read line; exit 0"]);
    command.stdin(Stdio::piped());
    let mut holder = Running::start(command, "held");
    let waiter = Waiter::start(command_for(&server.url(), &["run", "--grace", "12s", "x", "sleep", "0.5"]));
    let status = || out(&command_for(&server.url(), &["status", "--json", "x"]).output().unwrap());
    until("the waiter is queued", || serde_json::from_str::<Value>(&status()).unwrap()["waiters"] == 1);
    drop(holder.wrapper.stdin.take());
    let output = waiter.finish();
    assert_eq!(code(&output), 0, "{output:?}");
}

#[test]
fn wait_survives_a_short_restart() {
    if pilotman_testkit::servers::is_skipped("redis") {
        return;
    }
    let mut server = Node::start(&[]).unwrap();
    server.cli(&["SET", "x", "fedcba9876543210fedcba9876543210", "EX", "600"]).unwrap();
    let commands = |server: &Node| server.info("total_commands_processed").unwrap().parse::<u64>().unwrap();
    let waiter = Waiter::start(command_for(&server.url(), &["wait", "x"]));
    // Each check adds one command of its own, so require more than that.
    let (before, mut checks) = (commands(&server), 0);
    until("the waiter polls", || {
        checks += 1;
        commands(&server) > before + checks + 40
    });
    server.kill().unwrap();
    std::thread::sleep(std::time::Duration::from_millis(1500));
    server.restart().unwrap();
    let output = waiter.finish();
    assert_eq!(code(&output), 0, "{output:?}");
}

#[test]
fn refused_release_is_not_reported_as_release() {
    if pilotman_testkit::servers::is_skipped("redis") {
        return;
    }
    let server = Node::start(&[]).unwrap();
    let require_replicas = |count: &str| server.cli(&["CONFIG", "SET", "min-replicas-to-write", count]).unwrap();
    for verbosity in ["-v", "--json"] {
        let mut command =
            command_for(&server.url(), &["run", verbosity, "x", "--", "sh", "-c", "echo held; read line; exit 0"]);
        command.stdin(Stdio::piped()).stderr(Stdio::piped());
        let mut holder = Running::start(command, "held");
        require_replicas("1");
        drop(holder.wrapper.stdin.take());
        let mut stderr_text = String::new();
        std::io::Read::read_to_string(&mut holder.wrapper.stderr.take().unwrap(), &mut stderr_text).unwrap();
        assert_eq!(holder.finish().0.code(), Some(0));
        assert!(stderr_text.contains("the lock is free within"), "{stderr_text}");
        if verbosity == "--json" {
            assert_eq!(kinds(&events(&stderr_text)), ["acquired", "unreleased", "exit"]);
        } else {
            assert!(stderr_text.contains("not released") && !stderr_text.contains("released 'x'"), "{stderr_text}");
        }
        require_replicas("0");
        server.cli(&["DEL", "x"]).unwrap();
    }
}

#[test]
fn status_shows_holder_and_waiter_until_force_release() {
    let redis = Redis::new("look");
    assert_eq!(redis.status("x")["held"], false);
    let script = "echo held $PILOTMAN_TOKEN; exec sleep 600";
    let holder = Running::start(redis.pilotman(&["run", "x", "--", "sh", "-c", script]), "held ");

    let waiter = Waiter::start(redis.pilotman(&["run", "x", "--", "sh", "-c", "echo $PILOTMAN_TOKEN"]));
    until("a waiter", || redis.status("x")["waiters"] == 1);
    let status = redis.status("x");
    let first = &status["holders"][0];
    let owner = first["owner"].as_str().unwrap();
    assert!(owner.contains(&format!("pid {}", holder.shown_pid())), "{status}");
    let remaining = first["remaining_ms"].as_f64().unwrap();
    assert!(remaining > 0.0 && remaining <= 30_000.0, "{status}");
    let token: u64 = holder.ready_text.parse().unwrap();
    assert_eq!((&first["token"], &status["held"]), (&token.into(), &true.into()), "{status}");
    let table = out(&redis.run(&["status", "x"]));
    assert!(table.contains(owner) && table.contains(&token.to_string()), "{table}");
    assert!(table.contains(&format!("physical name: {}x", redis.prefix)), "{table}");
    assert_eq!(out(&redis.run(&["name", "x"])), format!("{}x\n", redis.prefix));

    let list: Value = serde_json::from_str(&out(&redis.run(&["list", "--json"]))).unwrap();
    assert_eq!((list.as_array().unwrap().len(), &list[0]["name"]), (1, &"x".into()), "{list}");

    assert_eq!(code(&redis.run(&["run", "-n", "x", "--", "true"])), 75);
    assert_eq!(code(&redis.run(&["wait", "-n", "x"])), 75);
    assert_eq!(redis.status("x")["holders"][0]["token"], token, "the first holder still has the lock");

    let shown = format!("pid {}", holder.shown_pid());
    let forced = redis.run(&["release", "--force", "--yes", "x"]);
    assert_eq!(code(&forced), 0, "{forced:?}");
    assert!(out(&forced).contains(&shown), "{forced:?}");
    let output = waiter.finish();
    assert_eq!(code(&output), 0, "the waiter gets the lock: {output:?}");
    assert!(out(&output).trim().parse::<u64>().unwrap() > token, "{output:?}");
    assert_eq!(holder.finish().0.code(), Some(76), "the holder notices the loss");
    assert_eq!(code(&redis.run(&["wait", "x"])), 0);
    assert_eq!(redis.status("x")["held"], false);
}

#[test]
fn all_primitives_work() {
    let redis = Redis::new("kinds");
    let holder =
        Running::start(redis.pilotman(&["run", "-s", "x", "--", "sh", "-c", "echo held; exec sleep 600"]), "held");
    assert_eq!(code(&redis.run(&["run", "-s", "-n", "x", "--", "true"])), 0);
    assert_eq!(code(&redis.run(&["run", "-x", "-n", "x", "--", "true"])), 75);
    assert_eq!(code(&redis.run(&["run", "--permits", "2", "-n", "x", "--", "true"])), 0);
    assert_eq!(code(&redis.run(&["run", "-n", "--all", "x,y", "--", "true"])), 78, "the mutex x is a separate lock");
    drop(holder);
}

#[test]
fn server_that_is_down_causes_status_69() {
    let url = format!("127.0.0.1:{}", unused_port());
    for arguments in [
        &["run", "x", "--", "echo", "ran"][..],
        &["run", "-n", "x", "--", "echo", "ran"],
        &["run", "-w", "20s", "x", "--", "echo", "ran"],
        &["status", "x"],
        &["list"],
        &["doctor"],
        &["wait", "x"],
        &["release", "--force", "--yes", "x"],
    ] {
        let output = command_for(&url, arguments).output().unwrap();
        assert_eq!(code(&output), 69, "{arguments:?}: {output:?}");
        assert!(err(&output).contains("can't connect to Redis at 127.0.0.1"), "{output:?}");
        assert_eq!(out(&output), "", "{arguments:?}");
    }
    let output = command_for(&url, &["name", "x"]).output().unwrap();
    assert_eq!((code(&output), out(&output).as_str()), (0, "x\n"), "`pilotman name` needs no server");
    let output = command_for(&url, &["run", "--json", "x", "--", "true"]).output().unwrap();
    let events = events(&err(&output));
    assert_eq!(kinds(&events), ["error", "exit"]);
    assert_eq!((&events[0]["code"], &events[1]["source"]), (&69.into(), &"pilotman".into()));
}

/// A hung server renews nothing, so the job must be dead before the lease ends.
#[test]
fn job_is_killed_before_lease_expires_if_server_freezes_in_real_time() {
    if pilotman_testkit::servers::is_skipped("redis") {
        return;
    }
    const LEASE: Duration = Duration::from_secs(6);
    let mut server = Node::start(&[]).unwrap();
    let script_that_survives_term = "trap 'echo term' TERM; echo held $$; while :; do sleep 0.02; done";
    let mut command = command_for(
        &server.url(),
        &["run", "--json", "--lease", "6s", "x", "--", "sh", "-c", script_that_survives_term],
    );
    command.stderr(Stdio::piped());
    let mut holder = Running::start(command, "held ");
    let child = Pid::from_raw(holder.child_pid());
    server.freeze().unwrap();
    // No renewal succeeds from here on.
    let frozen_at = Instant::now();
    until("the end of the job", || kill(child, None).is_err());
    assert!(frozen_at.elapsed() < LEASE, "the job outlived its lease: {:?}", frozen_at.elapsed());
    assert_eq!(holder.next_line().as_deref(), Some("term"), "the job gets TERM before KILL");
    let stderr = holder.wrapper.stderr.take().unwrap();
    assert_eq!(holder.finish().0.code(), Some(76), "a hung server does not keep pilotman from exiting");
    let events = events(&std::io::read_to_string(stderr).unwrap());
    let kinds = kinds(&events);
    assert_eq!(kinds, ["acquired", "at-risk", "lost", "unreleased", "exit"]);
    assert_eq!(events[2]["reason"], "expired");
    server.thaw().unwrap();
    let next = command_for(&server.url(), &["run", "-w", "20s", "x", "--", "true"]).output().unwrap();
    assert_eq!(code(&next), 0, "{next:?}");
}

#[test]
fn server_that_goes_away_ends_the_wait_with_69() {
    if pilotman_testkit::servers::is_skipped("redis") {
        return;
    }
    let mut server = Node::start(&[]).unwrap();
    let url = server.url();
    let _holder =
        Running::start(command_for(&url, &["run", "x", "--", "sh", "-c", "echo held; exec sleep 600"]), "held");
    let waiter = Waiter::start(command_for(&url, &["run", "x", "--", "true"]));
    until("a waiter", || {
        out(&command_for(&url, &["status", "--json", "x"]).output().unwrap()).contains("\"waiters\": 1")
    });
    server.kill().unwrap();
    let ended = waiter.finish();
    assert_eq!(code(&ended), 69, "{ended:?}");
}

#[test]
fn secrets_are_used_and_never_shown() {
    if pilotman_testkit::servers::is_skipped("redis") {
        return;
    }
    let server = Node::start(&[]).unwrap();
    let port = server.port();
    server.cli(&["ACL", "SETUSER", "job", "on", ">hunter2", "~*", "&*", "+@all"]).unwrap();
    server.cli(&["ACL", "SETUSER", "default", "resetpass"]).unwrap();
    let show = "env | sort";
    for url in [
        format!("redis://job:hunter2@127.0.0.1:{port}"),
        format!("redis://job@127.0.0.1:{port}?password=hunter2"),
        format!("redis://job:hunter2@127.0.0.1:{port},127.0.0.1:{}?connect-timeout=5s", unused_port()),
        format!("127.0.0.1:{port},user=job,password=hunter2,abortConnect=False"),
    ] {
        let from_environment = command_for(&url, &["run", "-v", "x", "--", "sh", "-c", show]).output().unwrap();
        let with_argument =
            pilotman_command(&["--backend", &url, "run", "-v", "x", "--", "sh", "-c", show]).output().unwrap();
        for output in [&from_environment, &with_argument] {
            assert_eq!(code(output), 0, "{url}: {output:?}");
            assert!(!err(output).contains("hunter2") && !out(output).contains("hunter2"), "{url}: {output:?}");
            assert!(err(output).contains("***"), "{url}: {output:?}");
        }
        assert!(!err(&from_environment).contains("warning"), "{url}");
        assert!(err(&with_argument).contains("warning: the URL contains a password"), "{url}: {with_argument:?}");
    }
    let url = format!("redis://job@127.0.0.1:{port}?password-env=SECRET_OF_REDIS");
    let mut command = pilotman_command(&["--backend", &url, "run", "-v", "x", "--", "true"]);
    let output = command.env("SECRET_OF_REDIS", "hunter2").output().unwrap();
    assert_eq!(code(&output), 0, "{output:?}");
    assert!(!err(&output).contains("warning") && err(&output).contains(&url), "{output:?}");

    for wrong in ["redis://job:hunter3@127.0.0.1", "redis://127.0.0.1"] {
        let output = command_for(&format!("{wrong}:{port}"), &["run", "x", "--", "true"]).output().unwrap();
        assert_eq!(code(&output), 78, "{output:?}");
        assert!(!err(&output).contains("hunter3"), "{output:?}");
    }
}

#[test]
fn doctor_reports_problems_with_advice() {
    if pilotman_testkit::servers::is_skipped("redis") {
        return;
    }
    let server = Node::start(&["--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru"]).unwrap();
    let doctor = |arguments: &[&str]| command_for(&server.url(), &[&["doctor"], arguments].concat()).output().unwrap();
    let address = format!("127.0.0.1:{}", server.port());
    let output = doctor(&[]);
    assert_eq!(code(&output), 78, "{output:?}");
    let text = out(&output);
    assert!(
        text.contains(&format!("\nproblem  {address}  eviction\n         maxmemory-policy is allkeys-lru")),
        "{text}"
    );
    assert!(text.contains("\n         -> set maxmemory-policy noeviction"), "{text}");
    assert!(text.contains("\nfine     ") && text.contains("\n1 problem, 1 warning"), "{text}");
    let quiet = out(&doctor(&["-q"]));
    assert!(quiet.contains("problem ") && !quiet.contains("fine "), "{quiet}");

    server.cli(&["CONFIG", "SET", "maxmemory-policy", "noeviction"]).unwrap();
    let output = doctor(&["--json"]);
    assert_eq!(code(&output), 0, "a warning must not change the exit status: {output:?}");
    let report: Value = serde_json::from_str(&out(&output)).unwrap();
    assert_eq!((&report["backend"], &report["worst"]), (&"redis".into(), &"warning".into()), "{report}");
    let first = &report["findings"][0];
    assert_eq!((&first["severity"], &first["about"]), (&"warning".into(), &"persistence".into()), "{report}");
    assert_eq!(first["node"], address.as_str());
    assert!(first["advice"].as_str().unwrap().contains("append"), "{report}");
}

#[test]
fn failure_to_acquire_all_locks_releases_the_acquired_ones_before_exit() {
    if pilotman_testkit::servers::is_skipped("redis") {
        return;
    }
    let server = Node::start(&[]).unwrap();
    server.cli(&["RPUSH", "c", "not a lock"]).unwrap();
    for _ in 0..10 {
        assert_eq!(code(&command_for(&server.url(), &["run", "--all", "a,c", "--", "true"]).output().unwrap()), 78);
        assert_eq!(code(&command_for(&server.url(), &["run", "-n", "a", "--", "true"]).output().unwrap()), 0);
    }
}

#[test]
fn job_is_retried_after_loss_noticed_at_release() {
    let redis = Redis::new("late-loss");
    let job = ["run", "--lease", "5m", "--at-least", "1h", "--retry-failed", "x", "--"];
    // Unlike `release --force`, deleting the key doesn't notify the holder.
    let key = out(&redis.run(&["name", "x"]));
    let output = redis.run(&[&job[..], &["redis-cli", "-u", redis.server.url(), "DEL", key.trim()]].concat());
    assert_eq!(code(&output), 76, "{output:?}");
    for status in [0, 75] {
        let output = redis.run(&[&job[..], &["true"]].concat());
        assert_eq!(code(&output), status, "{output:?}");
    }
}

/// Runs a job that exits with 3 and leaves a daemon. Deletes the lock's key during or after the job. Unless
/// `options` shorten the lease, no renewal can reveal the loss.
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
fn assert_late_loss(url_options: &str, options: &[&str], deletes_during_job: bool) {
    if pilotman_testkit::servers::is_skipped("redis") {
        return;
    }
    let (scratch, server) = (Scratch::new(), Node::start(&[]).unwrap());
    let job = ["x", "sh", "-c", "setsid sleep 30 & echo daemon $!; read -r _; exit 3"];
    let url = format!("{}?lease=5m{url_options}", server.url());
    let mut command = command_for(&url, &[&["run", "--json"], options, &job].concat());
    command.stdin(Stdio::piped()).stderr(std::fs::File::create(scratch.path("events")).unwrap());
    let mut job = Running::start(command, "daemon ");
    if !deletes_during_job {
        drop(job.wrapper.stdin.take());
        std::thread::sleep(Duration::from_secs(1));
    }
    server.cli(&["DEL", "x"]).unwrap();
    drop(job.wrapper.stdin.take());
    let status = job.wrapper.wait().unwrap().code().unwrap();
    let daemon_survived = kill(Pid::from_raw(job.child_pid()), nix::sys::signal::Signal::SIGKILL).is_ok();
    assert_eq!(
        (status, daemon_survived),
        if deletes_during_job { (76, false) } else { (3, true) },
        "{url} {options:?}"
    );
    assert_eq!(kinds(&events(&scratch.read("events"))), ["acquired", "lost", "exit"]);
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn loss_noticed_at_release_is_reported_and_kills_leftovers() {
    assert_late_loss("", &[], true);
    assert_late_loss("", &["--hold-at-least", "2s"], true);
}

/// The server has only a moment to say that the lock was gone when the job ended.
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn loss_during_the_job_fails_it_even_if_only_a_later_renewal_notices_in_real_time() {
    assert_late_loss("", &["--lease", "6s", "--hold-at-least", "4s"], true);
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
#[ignore = "long: starts servers, and waits for --hold-at-least"]
fn key_deleted_after_job_does_not_change_exit_status() {
    for url_options in ["", "&tokens=false"] {
        assert_late_loss(url_options, &["--hold-at-least", "4s"], false);
    }
}

#[test]
fn redaction_does_not_reveal_a_password_that_matches_other_text() {
    let message = |password: &str| {
        err(&command_for(&format!("127.0.0.1:1,password={password},x"), &["name", "x"]).output().unwrap())
    };
    for password in ["a", "v", "the"] {
        assert_eq!(message(password), message("hunter2"));
    }
    let unknown_option = |password: &str| {
        err(&command_for(&format!("redis://u:{password}@127.0.0.1:1?x=1"), &["name", "x"]).output().unwrap())
    };
    for password in ["tion", "password"] {
        assert_eq!(unknown_option(password), unknown_option("hunter2"));
    }
    for password in ["e", "redis"] {
        let url = format!("redis://redis:{password}@127.0.0.1:1");
        let output = command_for(&url, &["run", "-v", "-n", "x", "true"]).output().unwrap();
        assert!(err(&output).contains("redis://redis:***@127.0.0.1:1"), "{output:?}");
    }
}

#[test]
fn at_sign_in_an_option_is_not_taken_for_a_password() {
    let redis = Redis::new("at-sign");
    let url = with_option(&redis.url(), "client-name=backup@web-1");
    let output = command_for(&url, &["run", "-v", "x", "printenv", "PILOTMAN_BACKEND"]).output().unwrap();
    assert!(out(&output).trim() == url && err(&output).contains(&url), "{output:?}");
}

/// The guardian is forked, and then loads the system's certificates. On macOS, these come from the keychain.
#[test]
fn guardian_begins_a_tls_handshake() {
    use std::io::Read;

    let listener = std::net::TcpListener::bind(pilotman_testkit::net::free_address()).unwrap();
    let url = format!("rediss://{}?operation-timeout=20s", listener.local_addr().unwrap());
    let (sender, first_bytes) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let mut first = [0];
            if client.read_exact(&mut first).is_ok() && sender.send(first[0]).is_err() {
                break;
            }
        }
    });
    let output = command_for(&url, &["run", "-n", "job", "--", "true"]).output().unwrap();
    const HANDSHAKE: u8 = 22;
    assert_eq!((code(&output), first_bytes.try_recv()), (69, Ok(HANDSHAKE)), "{output:?}");
}
