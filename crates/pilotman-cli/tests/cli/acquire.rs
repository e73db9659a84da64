//! Tests `acquire`, `acquire --lease-id` and `release --lease-id`.

use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::servers::shared;
use pilotman_testkit::unique;

use crate::common::*;

struct Lock {
    url: String,
    name: String,
}

impl Lock {
    fn at(url: &str) -> Self {
        Self { url: url.into(), name: format!("deploy-{}", unique()) }
    }

    fn on_redis_and_table(options: &str) -> [Self; 2] {
        let url = |server| with_option(shared(server).unwrap().url(), options);
        [Self::at(&url("redis")), Self::at(&with_option(&url("postgres"), "scope=lease"))]
    }

    fn command(&self, line: &str) -> Command {
        let mut command = pilotman_command(&Vec::from_iter(line.split_whitespace()));
        command.arg(&self.name).env("PILOTMAN_BACKEND", &self.url);
        command
    }

    #[track_caller]
    fn expect(&self, line: &str, status: i32) -> String {
        let output = self.command(line).output().unwrap();
        assert_eq!(code(&output), status, "{line}: {output:?}");
        out(&output)
    }
}

#[test]
fn lease_id_ends_its_own_hold_and_no_other() {
    for lock in Lock::on_redis_and_table("operation-timeout=30s") {
        lock.expect("acquire --for 7d1s", 78);
        let first = lock.expect("acquire -v --for 7d --label reason=freeze", 0);
        assert!(first.strip_suffix('\n').unwrap().chars().all(|c| c.is_ascii_alphanumeric() || c == '-'), "{first}");
        let status = lock.expect("status", 0);
        assert!(status.contains("reason=freeze") && status.contains("6 d 23 h"), "{status}");
        assert_eq!(lock.expect("acquire -n --for 1h", 75), "");
        lock.expect(&format!("release --lease-id {first}"), 0);
        let second = lock.expect("acquire -n --for 1h", 0);
        lock.expect(&format!("release --lease-id {first}"), 76);
        lock.expect(&format!("release --lease-id {}", &second[..20]), 64);
        lock.expect(&format!("release --lease-id {second}"), 0);
    }
}

#[test]
fn lease_id_sets_the_time_of_its_own_hold_and_no_other() {
    for lock in Lock::on_redis_and_table("operation-timeout=30s") {
        let status = || serde_json::from_str::<serde_json::Value>(&lock.expect("status --json", 0)).unwrap();
        let id = lock.expect("acquire --for 1h --label reason=freeze", 0);
        let token = status()["holders"][0]["token"].as_u64().unwrap();
        for (time, shown) in [("7d", "6 d 23 h"), ("3d --no-wait", "2 d 23 h")] {
            assert_eq!(lock.expect(&format!("acquire --lease-id {id} --for {time}"), 0), id);
            let text = lock.expect("status", 0);
            assert!(text.contains("reason=freeze") && text.contains(shown), "{text}");
        }
        assert_eq!(status()["holders"][0]["token"], token);
        lock.expect(&format!("acquire --lease-id {id} --for 7d1s"), 78);
        lock.expect(&format!("acquire --lease-id {id} --for 1h --label a=b"), 64);
        lock.expect(&format!("release --lease-id {id}"), 0);
        assert_eq!(lock.expect(&format!("acquire --lease-id {id} --for 1h"), 76), "");
        let next = lock.expect("acquire -n --for 1h", 0);
        lock.expect(&format!("acquire --lease-id {id} --for 1h"), 76);
        lock.expect(&format!("release --lease-id {next}"), 0);
    }
}

#[test]
fn silent_backend_is_not_reported_as_an_ended_hold() {
    let silent = std::net::TcpListener::bind(pilotman_testkit::net::free_address()).unwrap();
    let lock = Lock::at(&format!("redis://{}", silent.local_addr().unwrap()));
    assert_eq!(lock.expect(&format!("acquire -w 100ms --for 1h --lease-id pm1-{:032x}", 1), 69), "");
}

#[test]
fn duration_without_a_unit_gets_a_warning() {
    for (time, is_bare) in [("30", true), ("30s", false)] {
        let lock = Lock::at(&with_option(shared("redis").unwrap().url(), "operation-timeout=30s"));
        let output = lock.command(&format!("acquire --for {time}")).output().unwrap();
        assert_eq!((code(&output), err(&output).contains("--for 30 means 30 seconds")), (0, is_bare), "{output:?}");
    }
}

#[test]
fn lock_is_released_if_its_id_cannot_be_printed() {
    let lock = Lock::at(shared("redis").unwrap().url());
    let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
    // Unlike a pipe, this stays closed even if a child of another test has a copy of the reading end.
    let (closed, _reader) = std::os::unix::net::UnixStream::pair().unwrap();
    closed.shutdown(std::net::Shutdown::Write).unwrap();
    for output in [Stdio::from(full), std::os::fd::OwnedFd::from(closed).into()] {
        assert_eq!(code(&lock.command("acquire --for 1h").stdout(output).output().unwrap()), 70);
        lock.expect("wait -n", 0);
    }
}

#[test]
fn backend_without_long_leases_is_refused_before_it_locks() {
    let scratch = Scratch::new();
    for url in [&scratch.url(), "memory://", shared("postgres").unwrap().url()] {
        let output = Lock::at(url).command("acquire --for 1h").output().unwrap();
        assert!(
            code(&output) == 78 && err(&output).contains("`run`") && err(&output).contains("scope=lease"),
            "{output:?}"
        );
    }
    assert_eq!(count_lock_files(&scratch.path("locks")), 0);
}

#[test]
#[ignore = "long: waits for a timeout"]
fn lost_reply_to_the_extension_costs_nothing() {
    let proxy = Proxy::in_front_of(shared("redis").unwrap().ports()[0]).unwrap();
    let lock = Lock::at(&format!("redis://127.0.0.1:{}", proxy.port()));
    // The first call loads the script.
    lock.expect(&format!("release --lease-id {}", lock.expect("acquire --for 1h", 0)), 0);
    proxy.lose_reply("\r\n3600000\r\n", 0);
    lock.expect(&format!("release --lease-id {}", lock.expect("acquire --for 1h", 0)), 0);
    assert_eq!(proxy.lost_replies(), 1);
}

#[test]
#[ignore = "long: waits for the end of a lease"]
fn waiter_holds_for_its_whole_time_in_real_time() {
    let check = |lock: Lock| {
        let first = lock.expect("acquire --for 1h", 0);
        let scratch = Scratch::new();
        let mut waiter = lock.command("acquire --json --for 12s");
        waiter.stdout(Stdio::piped()).stderr(std::fs::File::create(scratch.path("events")).unwrap());
        let waiter = waiter.spawn().unwrap();
        until("the wait begins", || scratch.read("events").contains("waiting"));
        sleep(Duration::from_secs(2));
        let released = Instant::now();
        lock.expect(&format!("release --lease-id {first}"), 0);
        let (second, printed) = (out(&waiter.wait_with_output().unwrap()), Instant::now());
        sleep(Duration::from_secs(11).saturating_sub(released.elapsed()));
        lock.expect("acquire -n --for 1h", 75);
        sleep(Duration::from_millis(12_100).saturating_sub(printed.elapsed()));
        lock.expect(&format!("release --lease-id {second}"), 76);
        lock.expect("wait -n", 0);
    };
    std::thread::scope(|scope| Lock::on_redis_and_table("lease=6s").map(|lock| drop(scope.spawn(move || check(lock)))));
}
