//! Tests session locks on real PostgreSQL and MariaDB servers.

use std::process::{Command, Output, Stdio};
use std::time::Duration;

use crate::common::*;
use pilotman_testkit::Process;
use pilotman_testkit::proxy::{Flow, Proxy};
use pilotman_testkit::servers::mysql::{Flavour, MySql};
use pilotman_testkit::servers::{Shared, shared};
use serde_json::Value;

/// A shared server, with a lock name that only one test uses.
struct Server {
    shared: Shared,
    kind: &'static str,
    name: String,
}

impl Server {
    fn all(test: &str) -> impl Iterator<Item = Self> {
        let name = format!("cli-{}-{test}", std::process::id());
        [("postgres", "postgres"), ("mariadb", "mysql")].into_iter().map(move |(server, kind)| Self {
            shared: shared(server).unwrap(),
            kind,
            name: name.clone(),
        })
    }

    fn url(&self) -> String {
        self.shared.url().to_owned()
    }

    fn pilotman(&self, arguments: &[&str]) -> Command {
        command_for(&self.url(), arguments)
    }

    fn run(&self, arguments: &[&str]) -> Output {
        self.pilotman(arguments).output().unwrap()
    }

    fn status(&self) -> Value {
        let output = self.run(&["status", "--json", &self.name]);
        serde_json::from_str(&out(&output)).unwrap_or_else(|_| panic!("{output:?}"))
    }

    fn start_holder(&self) -> Running {
        let script = "echo held $PILOTMAN_BACKEND_KIND; exec sleep 600";
        Running::start(self.pilotman(&["run", &self.name, "--", "sh", "-c", script]), "held ")
    }
}

fn command_for(url: &str, arguments: &[&str]) -> Command {
    let mut command = pilotman_command(arguments);
    command.env("PILOTMAN_BACKEND", url);
    command
}

#[test]
fn job_runs_under_a_lock_and_others_wait_for_it() {
    for server in Server::all("run") {
        let name = server.name.as_str();
        let holder = server.start_holder();
        assert_eq!(holder.ready_text, server.kind);
        assert_eq!(code(&server.run(&["run", "-n", name, "--", "true"])), 75);
        // Use a long timeout: if the server has not answered by then, the exit status is 69 instead of 75.
        assert_eq!(code(&server.run(&["run", "-w", "6s", name, "--", "true"])), 75);
        let mut waiter = server.pilotman(&["run", name, "--", "echo", "next"]);
        let waiter = waiter.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        match server.kind {
            "postgres" => until("a waiter", || server.status()["waiters"] == 1),
            // The test's MariaDB account can't see waiters.
            _ => std::thread::sleep(std::time::Duration::from_millis(300)),
        }
        let status = server.status();
        assert_eq!((&status["held"], status["holders"].as_array().unwrap().len()), (&true.into(), 1), "{status}");
        // Dropping `holder` kills its process. That ends its session, which frees the lock.
        drop(holder);
        let output = waiter.wait_with_output().unwrap();
        assert_eq!((code(&output), out(&output).as_str()), (0, "next\n"), "{output:?}");
        until("the lock is free", || server.status()["held"] == false);
    }
}

#[test]
fn tokens_are_issued_on_request_and_increase() {
    for server in Server::all("token") {
        let token = || {
            let output = server.run(&["run", "--token", &server.name, "--", "sh", "-c", "echo $PILOTMAN_TOKEN"]);
            assert_eq!(code(&output), 0, "{output:?}");
            out(&output).trim().parse::<u64>().unwrap_or_else(|_| panic!("{output:?}"))
        };
        let tokens = [token(), token(), token()];
        assert!(tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
        let without = server.run(&["run", &server.name, "--", "sh", "-c", "echo ${PILOTMAN_TOKEN-none}"]);
        assert_eq!(out(&without), "none\n", "a token was issued without --token");
    }
}

#[test]
fn force_release_ends_the_command() {
    for server in Server::all("broken") {
        let holder = server.start_holder();
        let unconfirmed = server.run(&["release", "--force", &server.name]);
        assert!(err(&unconfirmed).contains("all other locks of that session"), "{unconfirmed:?}");
        let broken = server.run(&["release", "--force", "--yes", &server.name]);
        assert_eq!(code(&broken), 0, "{broken:?}");
        assert_eq!(holder.finish().0.code(), Some(76), "the holder notices the loss");
        assert_eq!(code(&server.run(&["wait", "-w", "20s", &server.name])), 0);
    }
}

#[test]
fn force_release_fails_if_a_shown_holder_remains() {
    let server = pilotman_testkit::servers::postgres::Postgres::start(&["max_prepared_transactions=1"]).unwrap();
    let pilotman = |arguments: &[&str]| command_for(&server.url(), arguments);
    let key = out(&pilotman(&["name", "-s", "x"]).output().unwrap());
    let sql = format!("begin;select pg_advisory_xact_lock_shared('{}'::int8);prepare transaction 'p'", key.trim());
    server.sql(&sql).unwrap();
    let reader = Running::start(pilotman(&["run", "-s", "x", "sh", "-c", "echo held; exec sleep 600"]), "held");
    let output = pilotman(&["release", "--force", "--yes", "-x", "x"]).output().unwrap();
    assert_eq!(code(&output), 75, "{output:?}");
    assert!(out(&output).starts_with("took 'x' from "), "{output:?}");
    assert!(err(&output).contains("still held by a prepared transaction"), "{output:?}");
    assert_eq!(reader.finish().0.code(), Some(76));
}

#[test]
fn force_release_of_a_physical_name_suggests_no_other_type() {
    let server = shared("postgres").unwrap();
    let key = i64::from(std::process::id()) << 8;
    let (free, neighbour) = (key.to_string(), (key + 1).to_string());
    let holder = command_for(server.url(), &["run", "--physical", &neighbour, "sh", "-c", "echo held; exec sleep 600"]);
    let _holder = Running::start(holder, "held");
    let output = command_for(server.url(), &["release", "--force", "--yes", "--physical", &free]).output().unwrap();
    assert_eq!(out(&output), format!("nobody holds '{free}'\n"), "{output:?}");
}

#[test]
fn printed_name_is_accepted_as_physical() {
    for server in Server::all("physical") {
        let printed = server.run(&["name", &server.name]);
        let physical = out(&printed).trim().to_owned();
        let again = server.run(&["name", "--physical", &physical]);
        assert_eq!(out(&again), out(&printed), "{again:?}");
        let holder = server.start_holder();
        assert_eq!(code(&server.run(&["run", "-n", "--physical", &physical, "--", "true"])), 75);
        assert_eq!(code(&server.run(&["wait", "-n", "--physical", &physical])), 75);
        let status = server.run(&["status", "--json", "--physical", &physical]);
        let status: Value = serde_json::from_str(&out(&status)).unwrap();
        assert_eq!((&status["held"], &status["name"]), (&true.into(), &Value::Null), "{status}");
        if server.kind == "postgres" {
            assert!(out(&server.run(&["list", "--physical"])).lines().any(|line| line.starts_with(&physical)));
            assert_eq!(code(&server.run(&["run", "-n", "--physical", "invoice", "--", "true"])), 64);
        }
        assert_eq!(code(&server.run(&["release", "--force", "--yes", "--physical", &physical])), 0);
        assert_eq!(holder.finish().0.code(), Some(76));
        assert_eq!(code(&server.run(&["run", "--physical", &physical, "--", "true"])), 0);
    }
}

/// Compares the printed names with known physical names.
#[test]
fn name_is_shown_as_the_server_sees_it() {
    for (url, name, physical) in [
        ("postgres://host/db", "漢漢漢漢漢漢漢漢漢漢漢漢漢漢漢漢漢漢", "-5707277204051710361"),
        ("postgres://host/db", "00000000000000ff", "255"),
        ("postgres://host/db", "00000001,ffffffff", "1,-1"),
        ("mysql://host/db", "ABC", "abczj4qr6tvn4a3kmgq4bukhowqyfrlxsb3"),
        ("mariadb://host/db", "plain", "plain"),
    ] {
        let output = command_for(url, &["name", name]).output().unwrap();
        assert_eq!((code(&output), out(&output)), (0, format!("{physical}\n")), "{url} {name}: {output:?}");
    }
}

#[test]
fn outage_exits_with_69_and_wrong_password_with_78() {
    for server in Server::all("down") {
        let unused_port = pilotman_testkit::net::free_ports(1).unwrap()[0];
        let port = server.shared.ports()[0].to_string();
        let down = server.url().replace(&port, &unused_port.to_string());
        for arguments in [&["run", "x", "--", "echo", "ran"][..], &["status", "x"], &["doctor"]] {
            let output = command_for(&down, arguments).output().unwrap();
            assert_eq!((code(&output), out(&output).as_str()), (69, ""), "{arguments:?}: {output:?}");
            assert!(err(&output).contains(&unused_port.to_string()), "{output:?}");
        }
        let wrong = server.url().replace("pw-locker", "hunter2");
        let output = command_for(&wrong, &["run", "x", "--", "echo", "ran"]).output().unwrap();
        assert_eq!((code(&output), out(&output).as_str()), (78, ""), "{output:?}");
        assert!(!err(&output).contains("hunter2") && !err(&output).contains("pw-locker"), "{output:?}");
    }
}

#[test]
fn doctor_finds_nothing_that_endangers_locks() {
    for server in Server::all("doctor") {
        let output = server.run(&["doctor", "--json"]);
        assert_eq!(code(&output), 0, "{output:?}");
        let report: Value = serde_json::from_str(&out(&output)).unwrap();
        assert_eq!(report["backend"], server.kind);
        assert!(!report["findings"].as_array().unwrap().is_empty(), "{report}");
    }
}

/// A force release of the holders that `inspect` returned doesn't affect a later holder.
#[test]
fn force_release_spares_holder_that_was_not_shown() {
    for server in Server::all("shown") {
        let locks = pilotman::blocking::Locks::connect(&server.url()).unwrap();
        let first = server.start_holder();
        let shown = locks.inspect(&server.name, pilotman::Primitive::Mutex).unwrap().holders;
        drop(first);
        let _second = server.start_holder();
        assert_eq!(locks.force_release_of(&server.name, pilotman::Primitive::Mutex, &shown).unwrap(), []);
        assert_eq!(code(&server.run(&["run", "-n", &server.name, "--", "true"])), 75);
    }
}

#[test]
#[ignore = "long: starts its own MariaDB"]
fn wait_ends_in_time_on_account_with_one_connection_under_load_in_real_time() {
    use pilotman_testkit::servers::mysql::{Flavour, MySql};

    let server = MySql::start(Flavour::MariaDb, &["--max-user-connections=1"]).unwrap();
    let _holder = Running::start(
        command_for(&server.admin_url(), &["run", "x", "sh", "-c", "echo held; exec sleep 600"]),
        "held",
    );
    let (output, took) = time_of(|| command_for(&server.url(), &["run", "-w", "2s", "x", "true"]).output().unwrap());
    assert_eq!(code(&output), 75, "{output:?}");
    assert!(took < std::time::Duration::from_secs(3), "{took:?}");
}

#[test]
fn two_names_of_one_lock_are_acquired_once() {
    for server in Server::all("Alias") {
        let name = match server.kind {
            "postgres" => format!("ABCDEF01{:08X}", std::process::id()),
            _ => server.name.clone(),
        };
        let alias = match server.kind {
            "postgres" => name.to_lowercase(),
            _ => out(&server.run(&["name", &name])).trim().to_owned(),
        };
        assert_one_lock(|arguments| server.pilotman(arguments), &name, &alias);
    }
}

/// The server can't see that a waiter's process is stopped, so it still grants that waiter the lock.
#[test]
#[ignore = "long: starts its own MariaDB"]
fn stopped_waiter_is_shown_as_holder_and_can_be_force_released() {
    use nix::sys::signal::Signal;
    use pilotman::Primitive::Mutex;
    use pilotman_testkit::servers::mysql::{Flavour, MySql};

    /// Resumes the process on drop, even if the test fails.
    struct Stopped(i32);
    impl Drop for Stopped {
        fn drop(&mut self) {
            signal(self.0, Signal::SIGCONT);
        }
    }

    let (postgres, mariadb) = (shared("postgres").unwrap(), MySql::start(Flavour::MariaDb, &[]).unwrap());
    let name = format!("cli-{}-stopped", std::process::id());
    for url in [postgres.url().to_owned(), mariadb.url()] {
        let locks = pilotman::blocking::Locks::connect(&url).unwrap();
        let inspect = || locks.inspect(&name, Mutex).unwrap();
        let holder =
            Running::start(command_for(&url, &["run", &name, "sh", "-c", "echo held; exec sleep 600"]), "held");
        let first = inspect().holders;
        let mut waiter = command_for(&url, &["run", "-w", "60s", &name, "true"]).spawn().unwrap();
        until("a waiter", || {
            if url == postgres.url() {
                inspect().waiters == Some(1)
            } else {
                mariadb.sql("SHOW PROCESSLIST").unwrap().contains("User lock")
            }
        });
        // The database session belongs to the guardian, which is the wrapper's only child.
        let guardian = std::fs::read_to_string(format!("/proc/{0}/task/{0}/children", waiter.id())).unwrap();
        let stopped = Stopped(guardian.trim().parse().unwrap());
        signal(stopped.0, Signal::SIGSTOP);
        drop(holder);
        until("the grant", || inspect().holders.iter().any(|holder| !holder.is_among(&first)));
        let run = |arguments: &[&str]| code(&command_for(&url, arguments).output().unwrap());
        assert_eq!(run(&["run", "-n", &name, "true"]), 75);
        assert_eq!(run(&["release", "--force", "--yes", &name]), 0);
        assert_eq!(run(&["run", "-w", "20s", &name, "true"]), 0);
        drop(stopped);
        waiter.wait().unwrap();
    }
}

#[test]
fn waiter_says_once_that_it_waits_for_a_writable_server() {
    let server = MySql::start(Flavour::MariaDb, &[]).unwrap();
    for subcommand in ["run", "elect"] {
        let scratch = Scratch::new();
        let holder = scratch.hold("x", &["--backend", &server.url()]);
        let command = scratch.pilotman(&["--backend", &server.url(), subcommand, "x", "--", "touch", "ran"]);
        let mut waiter = Process::spawn("pilotman", command, &scratch.path("log")).unwrap();
        until("the wait", || server.sql("SHOW PROCESSLIST").unwrap().contains("User lock"));
        server.sql("SET GLOBAL read_only=1").unwrap();
        drop(holder);

        waiter.wait_ready(TEST_TIMEOUT, || scratch.read("log").contains("has become read-only")).unwrap();
        std::thread::sleep(std::time::Duration::from_secs(1));
        assert!(!scratch.path("ran").exists());
        server.sql("SET GLOBAL read_only=0").unwrap();
        assert!(waiter.wait_exit(TEST_TIMEOUT).unwrap().success());
        assert_eq!(scratch.read("log").matches("read-only").count(), 1, "{}", scratch.read("log"));
    }
}

#[test]
fn early_skip_shows_that_an_account_cannot_write() {
    let server = MySql::start(Flavour::MariaDb, &[]).unwrap();
    server.sql("CREATE USER fallback IDENTIFIED BY 'pw-fallback'; GRANT SELECT ON locks.* TO fallback").unwrap();
    let job = ["run", "-q", "--skip-if-held", "--at-least", "20h", "nightly", "echo", "ran"];
    for url in [server.url(), with_option(&server.url(), "scope=lease")] {
        assert_eq!(out(&command_for(&url, &job).output().unwrap()), "ran\n");
        let fallback = command_for(&url.replace("locker", "fallback"), &job).output().unwrap();
        assert!(code(&fallback) == 78 && err(&fallback).contains("UPDATE"), "{fallback:?}");
    }
}

/// The job breaks its own lock just before it ends. On MariaDB, a holder takes up to a second to notice that.
#[test]
fn hold_at_least_fails_a_job_whose_session_was_lost_but_not_one_that_had_ended() {
    for server in Server::all("hold-at-least") {
        let name = server.name.as_str();
        let release = format!(
            "PILOTMAN_BACKEND='{}' '{}' release --force --yes {name}",
            server.url(),
            env!("CARGO_BIN_EXE_pilotman")
        );
        let lost = server.run(&["run", "--hold-at-least", "20s", name, "--", "sh", "-c", &release]);
        assert_eq!(lost.status.code(), Some(76), "{lost:?}");

        let afterwards = format!("(sleep 1; {release}) > /dev/null 2>&1 &");
        let ended = server.run(&["run", "--hold-at-least", "3s", name, "--", "sh", "-c", &afterwards]);
        assert_eq!(ended.status.code(), Some(0), "{ended:?}");
        assert!(err(&ended).contains("session ended"), "{ended:?}");
    }
}

#[test]
fn wait_that_ends_in_silence_skips_nothing_but_a_distant_holder_is_reported_in_real_time() {
    for server in Server::all("silence") {
        let _holder = server.start_holder();
        let port = server.shared.ports()[0];
        let waiters = [("", true), ("", false), ("max-sessions=1", false)].map(|(option, falls_silent)| {
            let proxy = Proxy::in_front_of(port).unwrap();
            let url = server.url().replace(&format!(":{port}"), &format!(":{}", proxy.port()));
            let url = if option.is_empty() { url } else { with_option(&url, option) };
            proxy.delay(Duration::from_millis(50), Duration::from_millis(50));
            let mut command = command_for(&url, &["run", "-w", "12s", &server.name, "--", "true"]);
            (command.stderr(Stdio::piped()).spawn().unwrap(), proxy, falls_silent)
        });
        std::thread::sleep(Duration::from_secs(4));
        for (_, proxy, _) in waiters.iter().filter(|(.., falls_silent)| *falls_silent) {
            proxy.replies(Flow::Hold);
        }
        // A fleet of waiters must not fill the server with second sessions. On MariaDB, a control connection
        // checks the wait.
        let earlier = waiters[1].1.connections();
        std::thread::sleep(Duration::from_secs(7));
        let opened = waiters[1].1.connections() - earlier;
        assert!(opened <= usize::from(server.kind == "mysql"), "{opened} more connections to {}", server.kind);
        for (waiter, _proxy, falls_silent) in waiters {
            let output = waiter.wait_with_output().unwrap();
            assert_eq!(output.status.code(), Some(if falls_silent { 69 } else { 75 }), "{output:?}");
        }
    }
}
