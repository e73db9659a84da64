//! Measures how soon a loss is reported. The documentation quotes the times that these tests print (`--no-capture`).

use std::time::{Duration, Instant};

use pilotman_core::{Guard, LossReason, Release};
use pilotman_mysql::{MySql, SessionOptions, TlsMode};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::{Flow, Proxy};
use pilotman_testkit::servers::mysql::{Flavour, MySql as Server};
use pilotman_testkit::timing::mostly_within;

use crate::common::{SqlSession, locks, locks_with, mariadb, options, server_ports, unique, until, with_timeout};

const SECOND: Duration = Duration::from_secs(1);
const HEARTBEAT: Duration = Duration::from_secs(2);
/// A heartbeat that is longer than [`LOAD_ALLOWANCE`], so that the allowance can't hide a further heartbeat.
const LONG_HEARTBEAT: Duration = Duration::from_secs(6);
/// The time that a busy machine may add to a limit.
const LOAD_ALLOWANCE: Duration = Duration::from_secs(3);

/// Returns the time from `start` until the loss is reported.
async fn time_to_loss(guard: &Guard, start: Instant) -> Duration {
    assert_eq!(with_timeout("the loss is reported", guard.lost()).await, LossReason::SessionEnded);
    start.elapsed()
}

fn with_short_heartbeat(mysql: MySql) -> MySql {
    let mut sessions = SessionOptions::default();
    sessions.heartbeat = HEARTBEAT;
    mysql.sessions(sessions)
}

#[tokio::test]
async fn killed_session_is_reported_within_a_second_in_real_time() {
    for (port, flavour) in server_ports().into_iter().zip(["MariaDB", "MySQL"]) {
        let (locks, name) = (locks(port), unique("killed"));
        let mut admin = SqlSession::admin(port).await;
        let mut times = Vec::new();
        for _ in 0..5 {
            let guard = locks.mutex(&name).acquire().await.unwrap();
            let start = Instant::now();
            admin.kill_holder(&name).await;
            times.push(time_to_loss(&guard, start).await);
        }
        mostly_within(&format!("KILL, {flavour}"), SECOND, &times);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_server_is_reported_within_a_second_in_real_time() {
    let mut server = Server::start(Flavour::MariaDb, &[]).unwrap();
    let locks = locks(server.port());
    for (signal, stop_server) in [("SIGTERM", Server::terminate as fn(&mut Server) -> _), ("SIGKILL", Server::kill)] {
        let mut times = Vec::new();
        for _ in 0..3 {
            let guard = with_timeout("the server is up", locks.mutex("m").acquire()).await.unwrap();
            let start = Instant::now();
            let time_to_loss = tokio::spawn(async move { time_to_loss(&guard, start).await });
            // This blocks until the server has stopped, which may be after the loss is reported.
            tokio::task::block_in_place(|| stop_server(&mut server)).unwrap();
            times.push(time_to_loss.await.unwrap());
            server.restart().unwrap();
        }
        mostly_within(signal, SECOND, &times);
    }
}

#[tokio::test]
#[ignore = "long: it measures several losses"]
async fn frozen_server_is_reported_within_two_heartbeats_in_real_time() {
    keep_defaults();
    let mut server = Server::start(Flavour::MariaDb, &[]).unwrap();
    let locks = locks_with(with_short_heartbeat(options(server.port())));
    let mut times = Vec::new();
    for _ in 0..3 {
        let guard = with_timeout("the lock is free", locks.mutex("m").acquire()).await.unwrap();
        let start = Instant::now();
        server.freeze().unwrap();
        times.push(time_to_loss(&guard, start).await);
        server.thaw().unwrap();
    }
    mostly_within("a frozen server, with a heartbeat of 2 s", HEARTBEAT * 2, &times);
}

#[tokio::test]
async fn silent_network_is_reported_within_two_heartbeats_in_real_time() {
    keep_defaults();
    let port = mariadb();
    let mut times = Vec::new();
    for (requests, replies) in [(Flow::Drop, Flow::Drop), (Flow::Pass, Flow::Drop), (Flow::Hold, Flow::Pass)] {
        let proxy = Proxy::in_front_of(port).unwrap();
        let locks = locks_with(with_short_heartbeat(options(proxy.port())).tls(TlsMode::Disable));
        let guard = locks.mutex(unique("cut")).acquire().await.unwrap();
        let start = Instant::now();
        proxy.requests(requests);
        proxy.replies(replies);
        times.push(time_to_loss(&guard, start).await);
    }
    mostly_within("a network that is cut, with a heartbeat of 2 s", HEARTBEAT * 2, &times);
}

/// The server grants the lock to a waiter whose connection delivers nothing. Within two heartbeats, the next waiter has
/// had the lock, and so has the silent one, over a new connection.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it waits for a heartbeat of 6 s on each server"]
async fn lock_granted_to_a_disconnected_waiter_is_released() {
    keep_defaults();
    for (port, flavour) in server_ports().into_iter().zip(["MariaDB", "MySQL"]) {
        let (name, mut admin) = (unique("silent"), SqlSession::admin(port).await);
        let (proxy, mut sessions) = (Proxy::in_front_of(port).unwrap(), SessionOptions::default());
        sessions.heartbeat = LONG_HEARTBEAT;
        let (silent_client, others) = (locks_with(options(proxy.port()).sessions(sessions)), locks(port));
        let held = others.mutex(&name).acquire().await.unwrap();
        let wait = |locks: &pilotman_core::Locks| {
            let mutex = locks.mutex(&name);
            tokio::spawn(async move { mutex.acquire().await.unwrap().release().await.unwrap() })
        };
        let waiting = wait(&silent_client);
        until("the waiter queues", async || admin.count_lock_rows(&name, "PENDING").await == 1).await;
        proxy.stall_existing();
        held.release().await.unwrap();
        let (next, start) = (wait(&locks(port)), Instant::now());
        for waiter in [waiting, next] {
            assert_eq!(with_timeout("the waiter gets the lock", waiter).await.unwrap(), Release::Released);
        }
        let time = start.elapsed();
        println!("{flavour}: both waiters had the lock after {time:?}");
        assert!(time < LONG_HEARTBEAT * 2 + LOAD_ALLOWANCE, "{flavour}: {time:?}");
    }
}
