//! Tests what becomes of the locks that a failed `--all` had acquired.

use std::fs::File;
use std::time::Duration;

use nix::sys::signal::Signal;
use pilotman::Primitive;
use pilotman::blocking::Locks;
use pilotman_testkit::proxy::{Flow, Proxy};
use pilotman_testkit::servers::shared;

use crate::common::*;

/// Terminates `run --all` while it holds one lock and waits for another. `disturb` runs just before. Returns the
/// message of the `unreleased` event if there is one, and whether the first lock became free.
fn terminate_waiter(url: &str, name: &str, disturb: impl FnOnce(&Proxy)) -> (Option<String>, bool) {
    let scratch = Scratch::new();
    let port = url.split("127.0.0.1:").nth(1).unwrap().split(['/', '?', '&']).next().unwrap();
    let proxy = Proxy::in_front_of(port.parse().unwrap()).unwrap();
    let [first, second] = ["a", "b"].map(|suffix| format!("{name}-{}-{suffix}", std::process::id()));
    let locks = Locks::connect(url).unwrap();
    let _guard = locks.mutex(&second).acquire().unwrap();
    let mut waiter = pilotman_command(&["run", "--json", "--all", &format!("{first},{second}"), "--", "true"]);
    waiter.env("PILOTMAN_BACKEND", url.replace(&format!(":{port}"), &format!(":{}", proxy.port())));
    let mut waiter = waiter.stderr(File::create(scratch.path("events")).unwrap()).spawn().unwrap();
    let is_held = || !locks.inspect(&first, Primitive::Mutex).unwrap().holders.is_empty();
    until("the wait", || scratch.read("events").contains("waiting") && is_held());
    // Once the server has answered, the waiter knows of its hold and sends further requests.
    let sent = proxy.request_bytes();
    std::thread::sleep(Duration::from_millis(500));
    until("the next request", || proxy.request_bytes() > sent);
    disturb(&proxy);
    signal(waiter.id() as i32, Signal::SIGTERM);
    waiter.wait().unwrap();
    std::thread::sleep(Duration::from_millis(500));
    let unreleased = events(&scratch.read("events")).into_iter().find(|event| event["event"] == "unreleased");
    (unreleased.map(|event| event["message"].to_string()), !is_held())
}

#[test]
fn unconfirmed_rollback_is_reported() {
    let (zookeeper, azurite) = (shared("zookeeper").unwrap(), shared("azurite").unwrap());
    let infinite = with_option(azurite.url(), "infinite-lease=true");
    for (url, advice) in [(zookeeper.url(), "free within 10"), (&infinite, "release --force")] {
        let (message, _) = terminate_waiter(url, "unconfirmed", |proxy| proxy.requests(Flow::Hold));
        assert!(message.as_ref().is_some_and(|message| message.contains(advice)), "{message:?}");
    }
}

#[test]
fn rollback_on_a_distant_zookeeper_frees_the_lock_in_real_time() {
    let (server, delay) = (shared("zookeeper").unwrap(), Duration::from_millis(75));
    let (message, is_free) = terminate_waiter(server.url(), "distant", |proxy| proxy.delay(delay, delay));
    assert!(is_free, "{message:?}");
}

#[test]
fn confirmed_rollback_is_not_reported_in_real_time() {
    let server = shared("zookeeper").unwrap();
    assert_eq!(terminate_waiter(server.url(), "near", |_| {}), (None, true));
}
