//! Tests that the command keeps its time limits no matter what a server does.

use std::net::TcpListener;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::common::*;
use nix::sys::signal::Signal;

/// The tolerated overrun of a time limit: enough for an unoptimized build, and less than any backend timeout.
const SLACK: Duration = Duration::from_millis(1_500);

/// A server that accepts connections and never answers.
pub(crate) struct SilentServer(TcpListener);

impl SilentServer {
    pub(crate) fn new() -> Self {
        Self(TcpListener::bind(pilotman_testkit::net::free_address()).unwrap())
    }

    pub(crate) fn pilotman(&self, arguments: &[&str]) -> Command {
        let mut command = pilotman_command(arguments);
        let address = self.0.local_addr().unwrap();
        command.env("PILOTMAN_BACKEND", format!("redis://{address}?connect-timeout=20s"));
        command.stdout(Stdio::null()).stderr(Stdio::piped());
        command
    }
}

#[cfg(feature = "redis")]
#[test]
fn wait_exits_with_69_at_its_limit_if_server_is_silent_under_load_in_real_time() {
    let server = SilentServer::new();
    for command in [&["run", "-w", "300ms", "x", "--", "true"][..], &["wait", "-w", "300ms", "x"]] {
        let (output, took) = time_of(|| server.pilotman(command).output().unwrap());
        assert_eq!(code(&output), 69, "{output:?}");
        assert!(took < Duration::from_millis(300) + SLACK, "{took:?}");
    }
}

#[cfg(feature = "redis")]
#[test]
fn waiter_exits_soon_after_sigterm_if_server_is_silent_under_load_in_real_time() {
    use std::os::unix::process::ExitStatusExt;

    let server = SilentServer::new();
    let mut waiter = server.pilotman(&["run", "x", "--", "true"]).spawn().unwrap();
    let _connection = server.0.accept().unwrap();
    signal(waiter.id() as i32, Signal::SIGTERM);
    let (status, took) = time_of(|| waiter.wait().unwrap());
    assert_eq!(status.signal(), Some(Signal::SIGTERM as i32));
    assert!(took < SLACK, "{took:?}");
}

#[cfg(feature = "redis")]
#[test]
fn frozen_server_does_not_delay_exit_after_job_under_load_in_real_time() {
    check_exit_after_job("run -q", SLACK);
}

/// The end gets two operation timeouts and one login.
#[cfg(feature = "redis")]
#[test]
fn frozen_server_delays_exit_after_job_with_a_record_by_its_lease_in_real_time() {
    if pilotman_testkit::servers::is_skipped("redis") {
        return;
    }
    let (_server, holder) = end_job_on_frozen_server("run --at-least 1m --lease 6s");
    // `time_of` would subtract so much on a busy machine that the lease seems cut short.
    let start = std::time::Instant::now();
    let (status, messages) = status_and_messages(holder);
    let took = start.elapsed();
    assert_eq!(status, Some(0), "{messages}");
    assert!(messages.contains("waiting for the backend to record the end"), "{messages}");
    // The request that is under way at the lease's end and the one after it may each spend 5 s on a login.
    assert!((Duration::from_secs(6)..Duration::from_secs(6 + 2 * 5) + SLACK).contains(&took), "{took:?}");
}

/// Checks that the command exits within `limit` after its job ends, although the server is frozen.
#[cfg(feature = "redis")]
pub(crate) fn check_exit_after_job(subcommand: &str, limit: Duration) {
    if pilotman_testkit::servers::is_skipped("redis") {
        return;
    }
    let (_server, holder) = end_job_on_frozen_server(subcommand);
    let ((status, messages), took) = time_of(|| status_and_messages(holder));
    assert_eq!(status, Some(0));
    assert!(messages.contains("not released yet") && messages.contains("free within"), "{messages}");
    assert!(took < limit, "{took:?}");
}

/// Returns the frozen server, and the command whose job is just ending.
#[cfg(feature = "redis")]
fn end_job_on_frozen_server(subcommand: &str) -> (pilotman_testkit::servers::redis::Node, Running) {
    let mut server = pilotman_testkit::servers::redis::Node::start(&[]).unwrap();
    let mut command = pilotman_command(&[]);
    command.args(subcommand.split(' ')).args(["x", "--", "sh", "-c", "echo held; read line; exit 0"]);
    command.env("PILOTMAN_BACKEND", server.url()).stdin(Stdio::piped()).stderr(Stdio::piped());
    let mut holder = Running::start(command, "held");
    server.freeze().unwrap();
    drop(holder.wrapper.stdin.take());
    (server, holder)
}

/// Waits for the command to exit.
#[cfg(feature = "redis")]
fn status_and_messages(mut holder: Running) -> (Option<i32>, String) {
    let mut messages = holder.wrapper.stderr.take().unwrap();
    let (status, _) = holder.finish();
    let mut stderr_text = String::new();
    std::io::Read::read_to_string(&mut messages, &mut stderr_text).unwrap();
    (status.code(), stderr_text)
}

#[cfg(feature = "redis")]
#[test]
fn unreachable_backend_is_retried_only_with_retry_unreachable() {
    if pilotman_testkit::servers::is_skipped("redis") {
        return;
    }
    let scratch = Scratch::new();
    let socket = scratch.path("redis.sock");
    let url = format!("redis+unix://{}", socket.display());
    let run = |options: &[&str]| {
        let mut command = pilotman_command(&[&["run", "--json"], options, &["x", "--", "true"]].concat());
        command.env("PILOTMAN_BACKEND", &url).stderr(Stdio::piped());
        command
    };
    // If the command retried by default, this call would never return.
    assert_eq!(code(&run(&[]).output().unwrap()), 69, "the command must not retry by default");

    let output = run(&["-w", "2s", "--retry-unreachable"]).output().unwrap();
    assert_eq!(code(&output), 69);
    let events = events(&err(&output));
    assert_eq!(kinds(&events), ["unreachable", "error", "exit"]);
    assert_eq!(events[0]["message"], events[1]["message"], "the error names the outage, not just the timeout");

    let mut waiter = run(&["--retry-unreachable"]).spawn().unwrap();
    let mut lines = std::io::BufReader::new(waiter.stderr.take().unwrap());
    let mut line = String::new();
    std::io::BufRead::read_line(&mut lines, &mut line).unwrap();
    assert!(line.contains("unreachable"), "{line}");
    let mut server = Command::new("redis-server");
    server.args(["--port", "0", "--save", "", "--dir"]).arg(scratch.path("")).arg("--unixsocket").arg(&socket);
    let mut server = server.stdout(Stdio::null()).spawn().unwrap();
    let status = waiter.wait().unwrap();
    server.kill().unwrap();
    server.wait().unwrap();
    assert_eq!(status.code(), Some(0));
}

#[cfg(feature = "redis")]
#[test]
fn waiter_exits_with_75_if_server_hangs_after_reporting_a_holder_under_load_in_real_time() {
    check_wait_behind_holder(SLACK);
}

/// Checks that a waiter that has seen a holder exits with 75 at its time limit, although the server is frozen by then.
#[cfg(feature = "redis")]
pub(crate) fn check_wait_behind_holder(slack: Duration) {
    if pilotman_testkit::servers::is_skipped("redis") {
        return;
    }
    let mut server = pilotman_testkit::servers::redis::Node::start(&[]).unwrap();
    let run = |arguments: &[&str]| {
        let mut command = pilotman_command(&[&["run"], arguments].concat());
        command.env("PILOTMAN_BACKEND", server.url());
        command
    };
    let _holder = Running::start(run(&["x", "--", "sh", "-c", "echo held; exec sleep 600"]), "held");
    let mut waiter = run(&["-v", "-w", "2s", "x", "--", "true"]).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = std::io::BufReader::new(waiter.stderr.take().unwrap());
    let mut line = String::new();
    while !line.contains("waiting for") {
        line.clear();
        assert_ne!(std::io::BufRead::read_line(&mut lines, &mut line).unwrap(), 0);
    }
    server.freeze().unwrap();
    let (status, took) = time_of(|| waiter.wait().unwrap());
    assert_eq!(status.code(), Some(75));
    assert!(took < Duration::from_secs(2) + slack, "{took:?}");
}

/// A hand-off grants a third of the lease, which is less than this grace period. So the job has to wait for a renewal.
#[cfg(feature = "redis")]
#[test]
fn wait_ends_at_its_limit_if_server_hangs_after_hand_off_under_load_in_real_time() {
    use pilotman_testkit::proxy::{Flow, Proxy};

    if pilotman_testkit::servers::is_skipped("redis") {
        return;
    }
    let server = pilotman_testkit::servers::redis::Node::start(&[]).unwrap();
    let locks = pilotman::blocking::Locks::connect(&server.url()).unwrap();
    let name = "a";
    let proxy = Proxy::in_front_of(server.port()).unwrap();
    let guard = locks.mutex(name).acquire().unwrap();
    let url = format!("redis://127.0.0.1:{}", proxy.port());
    let mut waiter = pilotman_command(&["--backend", &url, "run", "-w", "1.5s", "--grace", "12s", name, "echo"]);
    let mut waiter = waiter.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let is_queued = || locks.inspect(name, pilotman::Primitive::Mutex).unwrap().waiters == Some(1);
    until("the waiter is queued", || is_queued() || waiter.try_wait().unwrap().is_some());
    // The server can still push the grant, but it gets no renewal.
    proxy.requests(Flow::Hold);
    guard.release().unwrap();
    let (output, took) = time_of(|| waiter.wait_with_output().unwrap());
    assert!(took < Duration::from_millis(1_500) + SLACK, "{took:?}: {output:?}");
    assert_eq!(out(&output), "", "the job must not start");
    assert!(err(&output).contains("first renewal"), "{output:?}");
    assert_eq!(code(&output), 69, "{output:?}");
    proxy.pass().unwrap();
    assert!(locks.mutex(name).try_acquire_for(Duration::from_secs(3)).unwrap().is_some());
}

/// The second lock is granted after 3.1 s, and the wait ends before the first lock's renewal is due after 4 s.
#[cfg(feature = "redis")]
#[test]
fn several_locks_with_full_leases_do_not_wait_for_a_renewal_in_real_time() {
    if pilotman_testkit::servers::is_skipped("redis") {
        return;
    }
    let server = pilotman_testkit::servers::redis::Node::start(&[]).unwrap();
    server.cli(&["SET", "b", "fedcba9876543210fedcba9876543210", "PX", "3100"]).unwrap();
    let url = format!("{}?lease=12s", server.url());
    let arguments = ["--backend", &url, "run", "-w", "3.6s", "--grace", "6s", "--all", "a,b", "--", "true"];
    let output = pilotman_command(&arguments).output().unwrap();
    assert_eq!(code(&output), 0, "{output:?}");
}

/// The first lock has 2.9 s of its hold limit left, which is less than one and a half grace periods.
#[cfg(feature = "redis")]
#[test]
fn first_lock_near_its_hold_limit_does_not_wait_for_a_renewal() {
    if pilotman_testkit::servers::is_skipped("redis") {
        return;
    }
    let server = pilotman_testkit::servers::redis::Node::start(&[]).unwrap();
    let url = format!("{}?lease=10m&hold-at-most=6s", server.url());
    let locks = pilotman::blocking::Locks::connect(&server.url()).unwrap();
    let guard = locks.mutex("b").acquire().unwrap();
    let mut waiter = pilotman_command(&["--backend", &url, "run", "--grace", "2s", "--on-lost", "signal:CONT"]);
    let waiter = waiter.args(["--all", "a,b", "--", "echo", "ran"]).stdout(Stdio::piped()).spawn().unwrap();
    let inspect = |name| locks.inspect(name, pilotman::Primitive::Mutex).unwrap();
    until("the wait for b", || inspect("b").waiters == Some(1) && !inspect("a").holders.is_empty());
    std::thread::sleep(Duration::from_millis(3_100));
    guard.release().unwrap();
    assert_eq!(out(&waiter.wait_with_output().unwrap()), "ran\n");
}

/// A lack of descriptors must not cause a hang or a panic.
#[test]
fn too_few_descriptors_are_an_error() {
    let scratch = Scratch::new();
    let mut urls = vec![scratch.url()];
    if cfg!(feature = "redis") {
        urls.push("redis://127.0.0.1:1".into());
        urls.push(format!("redis://127.0.0.1:1?password-file={}", scratch.write("password", "hunter2").display()));
    }
    for url in urls {
        for descriptors in 3..16 {
            let script = format!("ulimit -n {descriptors}; exec {} run -n x -- true", env!("CARGO_BIN_EXE_pilotman"));
            let mut shell = Command::new("sh");
            shell.args(["-c", &script]).env("PILOTMAN_BACKEND", &url).stdin(Stdio::null()).stderr(Stdio::piped());
            let mut shell = shell.spawn().unwrap();
            until("the shell exits", || shell.try_wait().unwrap().is_some());
            let output = shell.wait_with_output().unwrap();
            // The dynamic loader needs descriptors too, and exits with 127.
            assert!([0, 69, 127].contains(&code(&output)), "{descriptors}: {output:?}");
            assert!(!err(&output).contains("panic"), "{descriptors}: {output:?}");
        }
    }
}

#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "os"))]
#[test]
fn wait_exits_with_69_at_its_limit_while_another_process_resets_the_lock_table_under_load_in_real_time() {
    let scratch = Scratch::new();
    let url = format!("os://?directory={}", scratch.path("").display());
    assert_eq!(code(&scratch.run(&["--backend", &url, "run", "x", "true"])), 0);
    let table = std::fs::read_dir(scratch.path("")).unwrap().next().unwrap().unwrap().path();
    let table = std::fs::File::open(table).unwrap();
    table.lock().unwrap();
    for command in [&["run", "-w", "100ms", "x", "true"][..], &["wait", "-w", "100ms", "x"]] {
        let (output, took) = time_of(|| scratch.run(&[&["--backend", &url], command].concat()));
        assert_eq!(code(&output), 69, "{output:?}");
        assert!(took < Duration::from_millis(100) + SLACK, "{took:?}");
    }
}

#[test]
fn end_of_hold_is_reported_without_free_descriptors() {
    let scratch = Scratch::new();
    let run = |limit: u32| {
        let script = format!("ulimit -n {limit}; exec $0 run --at-most 1.5s x sleep 30");
        let mut shell = Command::new("sh");
        shell.args(["-c", &script, env!("CARGO_BIN_EXE_pilotman")]).env("PILOTMAN_BACKEND", scratch.url());
        shell.output().unwrap()
    };
    // The lowest limit that lets the job start depends on how many descriptors are inherited.
    let output = (5..200).map(run).find(|output| code(output) == 76).unwrap();
    assert!(err(&output).contains("reached its time limit"), "{output:?}");
}

#[test]
fn outage_is_not_contention_under_load_in_real_time() {
    check_outages(SLACK);
}

/// Checks that `--skip-if-held` fails, instead of skipping the job, if the server is silent or refuses connections.
pub(crate) fn check_outages(slack: Duration) {
    let silent = SilentServer::new();
    let ports = [silent.0.local_addr().unwrap().port(), pilotman_testkit::net::free_ports(1).unwrap()[0]];
    let urls = [
        cfg!(feature = "redis").then_some("redis://HOST"),
        cfg!(feature = "redis").then_some("redis-sentinel://HOST/primary"),
        cfg!(feature = "postgres").then_some("postgres://user@HOST/db"),
        cfg!(feature = "mysql").then_some("mysql://user@HOST/db"),
    ];
    for url in urls.iter().flatten().flat_map(|url| ports.map(|port| url.replace("HOST", &format!("127.0.0.1:{port}"))))
    {
        let mut job = pilotman_command(&["--backend", &url, "run", "--skip-if-held", "-w", "100ms", "x", "--", "true"]);
        let (output, took) = time_of(|| job.output().unwrap());
        assert_eq!(code(&output), 69, "{url}: {output:?}");
        assert!(took < Duration::from_millis(100) + slack, "{url}: {took:?}");
    }
}

#[test]
fn suspended_wrapper_exits_when_job_reaches_its_hold_limit() {
    use std::os::unix::process::CommandExt;

    let scratch = Scratch::new();
    let mut command = scratch.pilotman(&["run", "--at-most", "700ms", "x", "sh", "-c", "kill -TSTP $$; sleep 30"]);
    // Use a new process group: the test's own group may be orphaned, and an orphaned group ignores TSTP.
    let mut wrapper = command.process_group(0).stderr(Stdio::null()).spawn().unwrap();
    until("the exit", || wrapper.try_wait().unwrap().is_some());
    assert_eq!(wrapper.wait().unwrap().code(), Some(76));
}

#[test]
fn options_that_exceed_hold_limit_in_url_are_refused() {
    let scratch = Scratch::new();
    let url = with_option(&scratch.url(), "hold-at-most=1m");
    for option in ["--hold-at-least", "--grace"] {
        let run = |time| scratch.run(&["--backend", &url, "run", option, time, "x", "echo", "ran"]);
        let output = run("61s");
        assert_eq!((code(&output), out(&output).as_str()), (64, ""), "{output:?}");
        assert!(err(&output).contains(option) && err(&output).contains("the URL's hold-at-most"), "{output:?}");

        let output = run("100ms");
        assert_eq!((code(&output), out(&output).as_str(), err(&output).as_str()), (0, "ran\n", ""));
    }
}

#[cfg(feature = "redis")]
#[test]
fn timeout_after_long_wait_does_not_report_outdated_holder() {
    if pilotman_testkit::servers::is_skipped("redis") {
        return;
    }
    let scratch = Scratch::new();
    let server = pilotman_testkit::servers::redis::Node::start(&[]).unwrap();
    let proxy = pilotman_testkit::proxy::Proxy::in_front_of(server.port()).unwrap();
    let _holder = scratch.hold("x", &["--backend", &server.url()]);
    let url = format!("redis://127.0.0.1:{}", proxy.port());
    let mut waiter = scratch.pilotman(&["--backend", &url, "run", "--json", "-w", "5s", "x", "true"]);
    let mut waiter = waiter.stderr(std::fs::File::create(scratch.path("events")).unwrap()).spawn().unwrap();
    until("the wait", || scratch.read("events").contains("waiting"));
    // The last query for the holders takes too long, so the waiter can't know whether they have changed.
    proxy.delay(Duration::ZERO, Duration::from_millis(200));
    assert_eq!(waiter.wait().unwrap().code(), Some(75));
    let events = events(&scratch.read("events"));
    assert_eq!(kinds(&events), ["waiting", "not-acquired", "exit"]);
    assert_eq!(events[1].get("holders"), Some(&serde_json::Value::Null));
}

#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "redis"))]
#[test]
fn lock_is_released_if_no_thread_can_start() {
    use std::os::fd::AsRawFd;
    use std::os::unix::process::CommandExt;

    if pilotman_testkit::servers::is_skipped("redis") {
        return;
    }
    let scratch = Scratch::new();
    let server = pilotman_testkit::servers::redis::Node::start(&[]).unwrap();
    let url = format!("{}?lease=5m", server.url());
    // The limit on processes doesn't apply to root, so switch to another user if the test runs as root. That user may
    // lack permission for the binary's directory, so run the binary through an open descriptor.
    let binary = std::fs::File::open(env!("CARGO_BIN_EXE_pilotman")).unwrap();
    let mut command = Command::new(format!("/proc/self/fd/{}", binary.as_raw_fd()));
    if nix::unistd::geteuid().is_root() {
        command.uid(65534).gid(65534);
    }
    // The job lowers the process limit of its parent, the guardian. The job sleeps first, because the guardian still
    // starts threads just after the job has begun.
    command.args(["--backend", &url, "run", "x", "sh", "-c", "sleep 0.3; prlimit --pid $PPID --nproc=0"]);
    let output = command.current_dir("/").env("PATH", "/usr/bin:/bin").output().unwrap();
    assert_eq!(code(&output), 0, "{output:?}");
    assert!(!err(&output).contains("the backend did not answer"), "{output:?}");
    assert_eq!(code(&scratch.run(&["--backend", &url, "run", "-w", "10s", "x", "true"])), 0);
}
