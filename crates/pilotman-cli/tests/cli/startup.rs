//! Tests that signals and the wait limit (`-w`) work while `pilotman` opens the backend, acquires the lock, and records
//! the start of a scheduled job or of a leader's term.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Output, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use nix::sys::signal::Signal;
use pilotman_testkit::proxy::{Proxy, Traffic, unframed};

use crate::common::*;

fn start(url: &str, arguments: &str) -> Child {
    let mut command = pilotman_command(&["--backend", url]);
    command.args(arguments.split(' ')).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Waits until both the wrapper and the guardian have closed their output.
fn finish(child: Child) -> Output {
    let (sender, output) = mpsc::channel();
    thread::spawn(move || sender.send(child.wait_with_output().unwrap()));
    output.recv_timeout(Duration::from_secs(8)).expect("pilotman hangs")
}

/// Starts the command with a FIFO as its password file. The command's read of the FIFO hangs until the returned file is
/// dropped.
fn start_with_hung_password(arguments: &str) -> (Child, Option<File>) {
    let scratch = Scratch::new();
    let fifo = scratch.path("password");
    nix::unistd::mkfifo(&fifo, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let url = format!("redis+unix://{}?password-file={}", scratch.path("socket").display(), fifo.display());
    let (mut child, mut writer) = (start(&url, arguments), None);
    until("the read of the password file", || {
        writer = File::options().write(true).custom_flags(nix::libc::O_NONBLOCK).open(&fifo).ok();
        writer.is_some() || child.try_wait().unwrap().is_some()
    });
    (child, writer)
}

/// Expects exit status 69, which means that the backend is unavailable.
fn assert_open_times_out(arguments: &str) {
    let (child, _writer) = start_with_hung_password(arguments);
    let output = finish(child);
    assert!(code(&output) == 69 && err(&output).contains("timed out opening"), "{output:?}");
}

#[test]
fn wait_limit_covers_hung_password_file() {
    assert_open_times_out("run -w 100ms x true");
    assert_open_times_out("wait -w 100ms x");
}

#[test]
#[ignore = "long: waits for a timeout of 5 s"]
fn single_attempt_gives_up_on_hung_password_file() {
    assert_open_times_out("run -n x true");
}

#[test]
fn signal_interrupts_hung_password_file() {
    for (arguments, fatal_signal) in
        [("run x true", Signal::SIGKILL), ("wait x", Signal::SIGTERM), ("elect x true", Signal::SIGTERM)]
    {
        let (child, _writer) = start_with_hung_password(arguments);
        signal(child.id() as i32, fatal_signal);
        assert_eq!(finish(child).status.signal(), Some(fatal_signal as i32), "{arguments}");
    }
}

/// Returns a URL whose lease outlasts the test, so that only a release frees a lock.
fn redis_url(port: u16) -> String {
    format!("redis://127.0.0.1:{port}?lease=10m&prefix=startup-{}:", std::process::id())
}

fn assert_becomes_free(redis_port: u16, name: &str) {
    let output = finish(start(&redis_url(redis_port), &format!("wait -w 5s {name}")));
    assert_eq!(code(&output), 0, "{output:?}");
}

/// Starts the command behind a proxy that drops all replies from the first request that contains `needle`. Returns
/// after that request.
fn start_with_hung_request(redis_port: u16, needle: &'static str, arguments: &str) -> (Child, Proxy) {
    // Load the scripts: behind the proxy, the command wouldn't learn that the server lacks them.
    assert_eq!(code(&finish(start(&redis_url(redis_port), "run scripts true"))), 0);
    let (sender, dropped) = mpsc::channel();
    let proxy = Proxy::rewriting(redis_port, unframed, move || {
        let (sender, mut is_hung) = (sender.clone(), false);
        move |traffic, _| match traffic {
            Traffic::Request(request) if String::from_utf8_lossy(request).contains(needle) => {
                is_hung = true;
                let _ = sender.send(());
            }
            Traffic::Reply(reply) if is_hung => reply.clear(),
            _ => {}
        }
    })
    .unwrap();
    let child = start(&redis_url(proxy.port()), arguments);
    dropped.recv_timeout(TEST_TIMEOUT).unwrap();
    (child, proxy)
}

fn start_with_hung_record_request(redis_port: u16, arguments: &str) -> (Child, Proxy) {
    start_with_hung_request(redis_port, ":pilotman:record:", arguments)
}

#[test]
fn signal_frees_a_lock_whose_grant_is_not_answered() {
    let server = pilotman_testkit::servers::shared("redis").unwrap();
    let port = server.ports()[0];
    for arguments in ["run unanswered echo ran", "run --all unanswered,unused -- echo ran"] {
        let (child, _proxy) = start_with_hung_request(port, "unanswered", arguments);
        signal(child.id() as i32, Signal::SIGTERM);
        let output = finish(child);
        assert_eq!(out(&output), "", "{output:?}");
        assert_becomes_free(port, "unanswered");
    }
}

#[test]
fn signal_interrupts_hung_record_request() {
    let server = pilotman_testkit::servers::shared("redis").unwrap();
    for (arguments, name) in [("run --at-least 1m job echo ran", "job"), ("elect leader echo ran", "leader")] {
        let (child, _proxy) = start_with_hung_record_request(server.ports()[0], arguments);
        signal(child.id() as i32, Signal::SIGTERM);
        let output = finish(child);
        assert_eq!((output.status.signal(), out(&output).as_str()), (Some(Signal::SIGTERM as i32), ""), "{output:?}");
        assert_becomes_free(server.ports()[0], name);
    }
}

#[test]
#[ignore = "long: waits for a timeout of 1 s"]
fn wait_limit_covers_hung_record_request() {
    let server = pilotman_testkit::servers::shared("redis").unwrap();
    let (child, _proxy) = start_with_hung_record_request(server.ports()[0], "run -w 1s --at-least 1m late echo ran");
    let output = finish(child);
    assert_eq!((code(&output), out(&output).as_str()), (69, ""), "{output:?}");
    assert!(err(&output).contains("timed out recording"), "{output:?}");
    assert!(err(&output).contains("the lock is not released yet"), "{output:?}");
    assert_becomes_free(server.ports()[0], "late");
}
