//! Tests that one broken exchange costs neither a run, nor its record, nor a campaign, and leaves no lock.

use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread;
use std::time::Duration;

use nix::sys::signal::Signal;
use pilotman_testkit::proxy::{Client, Proxy, Traffic, unframed};
use pilotman_testkit::servers::redis::Node;
use pilotman_testkit::servers::{Shared, shared};

use crate::common::*;

const JOB: &str = "run --skip-if-held --at-least 1m --retry-failed";
// The SQL backends send the text of a record in hexadecimal.
const RUNNING: &str = "72756e6e696e67";
const SUCCEEDED: &str = "737563636565646564";

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    /// The client's end closes instead of the reply, and the server's end a second later.
    Reset,
    /// The server gets the request, and then the connection is silent.
    ReplyLost,
    RequestLost,
    /// Like [`Self::ReplyLost`], and new connections fail.
    Outage,
}

/// A proxy that breaks the first request that contains a text.
struct Relay {
    /// The server's own URL, and that of the proxy.
    urls: [String; 2],
    name: String,
    has_fired: Arc<AtomicBool>,
    _proxy: Proxy,
    _server: Shared,
}

impl Relay {
    fn new(server: &str, needle: &'static str, fault: Fault) -> Self {
        let option = match server {
            "pgbouncer" => Some("scope=transaction"),
            "mariadb" => Some("ssl-mode=disabled"),
            _ => None,
        };
        let server = shared(server).unwrap();
        let target = server.ports()[0];
        let url = option.map_or(server.url().to_owned(), |option| with_option(server.url(), option));
        let has_fired = Arc::new(AtomicBool::new(false));
        let fired = has_fired.clone();
        let proxy = Proxy::rewriting(target, unframed, move || new_hook(needle, fault, fired.clone())).unwrap();
        let port = proxy.port();
        let urls = [url.clone(), url.replace(&format!(":{target}"), &format!(":{port}"))];
        Self { urls, name: format!("relayed-{}-{port}", std::process::id()), has_fired, _proxy: proxy, _server: server }
    }

    fn command(&self, is_relayed: bool, options: &str) -> Command {
        let mut command = pilotman_command(&["--backend", &self.urls[usize::from(is_relayed)]]);
        command.args(options.split(' ')).args([&self.name, "--", "echo", "ran"]);
        command
    }

    #[track_caller]
    fn assert_runs(&self, options: &str) {
        let output = self.command(true, options).output().unwrap();
        assert!(self.has_fired.load(SeqCst), "no request was broken: {output:?}");
        assert_eq!((code(&output), out(&output).as_str()), (0, "ran\n"), "{output:?}");
    }

    /// Checks that the job runs, that its success is recorded, and that its lock is free long before a lease ends.
    #[track_caller]
    fn assert_job_succeeds(&self) {
        self.assert_runs(JOB);
        let again = self.command(false, &format!("{JOB} --json -w 10s")).output().unwrap();
        assert!(kinds(&events(&err(&again))).contains(&"skipped"), "{again:?}");
    }
}

fn new_hook(needle: &'static str, fault: Fault, fired: Arc<AtomicBool>) -> impl FnMut(Traffic<'_>, Client<'_>) {
    let is_refused = fault == Fault::Outage && fired.load(SeqCst);
    let mut is_broken = false;
    move |traffic, client| match traffic {
        Traffic::Request(request) if is_refused => {
            request.clear();
            client.close();
        }
        Traffic::Request(request) if is_broken => request.clear(),
        Traffic::Request(request) => {
            is_broken = String::from_utf8_lossy(request).to_lowercase().contains(needle) && !fired.swap(true, SeqCst);
            if is_broken && fault == Fault::RequestLost {
                request.clear();
            }
        }
        Traffic::Reply(reply) if is_broken => {
            reply.clear();
            if fault == Fault::Reset {
                client.close();
            }
        }
        Traffic::EndOfRequests if is_broken => thread::sleep(Duration::from_secs(1)),
        _ => {}
    }
}

#[test]
fn job_succeeds_if_redis_falls_silent_instead_of_the_grant() {
    Relay::new("redis", "relayed-", Fault::ReplyLost).assert_job_succeeds();
}

#[test]
fn job_succeeds_if_redis_falls_silent_after_the_grant() {
    Relay::new("redis", "pilotman:record:", Fault::RequestLost).assert_job_succeeds();
}

#[test]
fn job_without_a_record_runs_if_its_grant_is_lost() {
    Relay::new("redis", "relayed-", Fault::ReplyLost).assert_runs("run --skip-if-held");
}

#[test]
fn success_is_recorded_if_redis_pauses_as_the_job_ends() {
    let node = Node::start(&[]).unwrap();
    let job = || {
        let mut command = pilotman_command(&["--backend", &node.url()]);
        command.args(JOB.split(' ')).args(["x", "--", "redis-cli", "-u", &node.url(), "CLIENT", "PAUSE", "500"]);
        command.output().unwrap()
    };
    let (first, second) = (job(), job());
    assert_eq!((code(&first), out(&first).as_str(), err(&first).as_str()), (0, "OK\n", ""));
    assert!(err(&second).contains("the job ran"), "{second:?}");
}

#[test]
fn success_is_recorded_on_a_new_redis_connection() {
    Relay::new("redis", "succeeded", Fault::RequestLost).assert_job_succeeds();
}

#[test]
fn success_is_recorded_on_a_new_session() {
    for server in ["postgres", "mariadb"] {
        Relay::new(server, SUCCEEDED, Fault::RequestLost).assert_job_succeeds();
    }
}

#[test]
fn job_succeeds_after_a_reset_instead_of_the_grant_on_postgres() {
    // The retry races the end of the old session.
    for _ in 0..8 {
        Relay::new("postgres", "pg_try_advisory_lock(", Fault::Reset).assert_job_succeeds();
    }
}

#[test]
#[ignore = "long: starts a pooler"]
fn job_succeeds_after_a_reset_instead_of_the_grant_on_pgbouncer() {
    Relay::new("pgbouncer", "pg_try_advisory_xact_lock(", Fault::Reset).assert_job_succeeds();
}

#[test]
fn job_succeeds_after_a_reset_instead_of_the_grant_on_mariadb() {
    for _ in 0..8 {
        // The login also takes locks, to mark its database.
        Relay::new("mariadb", "else get_lock(", Fault::Reset).assert_job_succeeds();
    }
}

#[test]
fn job_succeeds_if_its_session_is_reset_as_it_records_the_start() {
    for server in ["postgres", "mariadb"] {
        Relay::new(server, RUNNING, Fault::Reset).assert_job_succeeds();
    }
}

#[test]
#[ignore = "long: waits for a heartbeat"]
fn job_succeeds_if_its_session_falls_silent_as_it_records_the_start() {
    for server in ["postgres", "mariadb"] {
        Relay::new(server, RUNNING, Fault::ReplyLost).assert_job_succeeds();
    }
}

#[test]
fn candidate_leads_after_a_lost_reply() {
    for needle in ["relayed-", "pilotman:record:"] {
        Relay::new("redis", needle, Fault::ReplyLost).assert_runs("elect");
    }
}

#[test]
fn signal_ends_the_wait_for_the_record_of_the_end_under_load_in_real_time() {
    let mut relay = Relay::new("redis", "succeeded", Fault::RequestLost);
    relay.urls[1] = with_option(&relay.urls[1], "operation-timeout=60s");
    let job = relay.command(true, JOB).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    until("the end of the job", || relay.has_fired.load(SeqCst));
    signal(job.id() as i32, Signal::SIGTERM);
    let (output, took) = time_of(|| job.wait_with_output().unwrap());
    assert!(code(&output) == 0 && err(&output).contains("can't record the end"), "{output:?}");
    assert!(took < Duration::from_millis(1_500), "{took:?}");
}

#[test]
fn unanswered_attempt_is_reported_even_if_quiet() {
    let output = Relay::new("redis", "relayed-", Fault::Outage).command(true, "run -q").output().unwrap();
    assert!(code(&output) == 69 && err(&output).contains("not released yet"), "{output:?}");
}

#[test]
fn old_refusal_does_not_hide_the_errors_of_a_wait() {
    let (node, scratch) = (Node::start(&[]).unwrap(), Scratch::new());
    let _holder = scratch.hold("x", &["--backend", &node.url()]);
    let mut waiter = scratch.pilotman(&["--backend", &node.url(), "wait", "--json", "-w", "3s", "x"]);
    let mut waiter = waiter.stderr(std::fs::File::create(scratch.path("events")).unwrap()).spawn().unwrap();
    until("the wait", || scratch.read("events").contains("waiting"));
    drop(node);
    assert_eq!(waiter.wait().unwrap().code(), Some(69), "{}", scratch.read("events"));
}

#[test]
fn job_fails_at_once_if_its_server_is_down_under_load_in_real_time() {
    let ports = pilotman_testkit::net::free_ports(3).unwrap();
    let hosts: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let urls = ["redis://HOST", "postgres://me@HOST/db", "postgres://me@HOST/db?scope=lease", "mysql://me@HOST/db"];
    let quorum = format!("redlock://{}", hosts.join(","));
    for url in urls.map(|url| url.replace("HOST", &hosts[0])).into_iter().chain([quorum]) {
        let mut job = pilotman_command(&["--backend", &url]);
        let (output, took) = time_of(|| job.args(JOB.split(' ')).args(["x", "true"]).output().unwrap());
        assert_eq!((code(&output), err(&output).lines().count()), (69, 1), "{url}: {output:?}");
        assert!(took < Duration::from_millis(1_500), "{url}: {took:?}");
    }
}
