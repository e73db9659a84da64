//! Measures how soon a loss is reported. The backend's page quotes the times that these tests print with
//! `--no-capture`.

use std::time::{Duration, Instant};

use pilotman_core::{Guard, LossReason, Release};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::{Flow, Proxy};
use pilotman_testkit::servers::postgres::Postgres as Cluster;
use pilotman_testkit::timing::mostly_within;

use crate::common::{
    Server, TIMEOUT, client, eventually, locks, options_for_port, session_options, terminate_sessions, unique, value,
    within,
};

const SECOND: Duration = Duration::from_secs(1);
const HEARTBEAT: Duration = Duration::from_secs(2);
/// A heartbeat that is longer than [`LOAD_ALLOWANCE`], so that the allowance can't hide a further heartbeat.
const LONG_HEARTBEAT: Duration = Duration::from_secs(6);
/// The time that a busy machine may add to a limit.
const LOAD_ALLOWANCE: Duration = Duration::from_secs(3);

/// Returns the time from `start` until the guard reports its loss.
async fn time_to_loss(guard: &Guard, start: Instant) -> Duration {
    assert_eq!(within("the loss is reported", TIMEOUT, guard.lost()).await, LossReason::SessionEnded);
    start.elapsed()
}

fn with_short_heartbeat(postgres: pilotman_postgres::Postgres) -> pilotman_postgres::Postgres {
    postgres.sessions(session_options(|options| options.heartbeat = HEARTBEAT))
}

#[tokio::test(flavor = "multi_thread")]
async fn terminated_session_is_reported_within_a_second_in_real_time() {
    let (server, name) = (Server::get(), unique("terminated"));
    let (admin, locks) = (server.admin().await, locks(server.options(&name)));
    let mut times = Vec::new();
    for _ in 0..5 {
        let guard = locks.mutex(&name).acquire().await.unwrap();
        let start = Instant::now();
        terminate_sessions(&admin, &name).await;
        times.push(time_to_loss(&guard, start).await);
    }
    mostly_within("pg_terminate_backend", SECOND, &times);
}

#[tokio::test(flavor = "multi_thread")]
async fn server_exit_is_reported_within_a_second_in_real_time() {
    let mut server = Cluster::start(&[]).unwrap();
    let locks = locks(options_for_port(server.port()));
    for (signal, stop_server) in
        [("SIGINT, a fast shutdown", Cluster::terminate as fn(&mut Cluster) -> _), ("SIGKILL", Cluster::kill)]
    {
        let mut times = Vec::new();
        for _ in 0..3 {
            let guard = within("it is up", TIMEOUT, locks.mutex("m").acquire()).await.unwrap();
            let start = Instant::now();
            let time_to_loss = tokio::spawn(async move { time_to_loss(&guard, start).await });
            // A separate task times the loss, because this call blocks until the server has exited, which may be after
            // the loss is reported.
            tokio::task::block_in_place(|| stop_server(&mut server)).unwrap();
            times.push(time_to_loss.await.unwrap());
            server.restart().unwrap();
        }
        mostly_within(signal, SECOND, &times);
    }
}

#[ignore = "long: measures the delay; a test in `faults` checks its limit"]
#[tokio::test(flavor = "multi_thread")]
async fn server_that_is_frozen_is_reported_within_two_heartbeats_in_real_time() {
    keep_defaults();
    let mut server = Cluster::start(&[]).unwrap();
    let locks = locks(with_short_heartbeat(options_for_port(server.port())));
    let mut times = Vec::new();
    for _ in 0..3 {
        let guard = within("it is free", TIMEOUT, locks.mutex("m").acquire()).await.unwrap();
        let start = Instant::now();
        server.freeze().unwrap();
        times.push(time_to_loss(&guard, start).await);
        server.thaw().unwrap();
    }
    mostly_within("a frozen server, with a heartbeat of 2 s", HEARTBEAT * 2, &times);
}

#[ignore = "long: measures the delay; a test in `faults` checks its limit"]
#[tokio::test(flavor = "multi_thread")]
async fn silent_network_is_reported_within_two_heartbeats_in_real_time() {
    keep_defaults();
    let server = Server::get();
    let mut times = Vec::new();
    for (requests, replies) in [(Flow::Drop, Flow::Drop), (Flow::Pass, Flow::Drop), (Flow::Hold, Flow::Pass)] {
        let proxy = Proxy::in_front_of(server.port()).unwrap();
        let locks = locks(with_short_heartbeat(options_for_port(proxy.port())));
        let guard = locks.mutex(unique("cut")).acquire().await.unwrap();
        let start = Instant::now();
        proxy.requests(requests);
        proxy.replies(replies);
        times.push(time_to_loss(&guard, start).await);
    }
    mostly_within("a network that is cut, with a heartbeat of 2 s", HEARTBEAT * 2, &times);
}

/// The server grants the lock to a waiter whose connection is open but silent. Within two heartbeats, the next waiter
/// has had the lock, and so has the silent one, over a new connection.
#[ignore = "long: waits for a heartbeat of 6 s"]
#[tokio::test(flavor = "multi_thread")]
async fn lock_granted_to_a_disconnected_waiter_is_released() {
    keep_defaults();
    let times = times_after_a_silent_grant("select 1").await;
    assert!(times.iter().all(|time| *time < LONG_HEARTBEAT * 2 + LOAD_ALLOWANCE), "{times:?}");
}

/// The client can't end the session here, so this shows that the server frees the lock by itself. The limit for other
/// waiters therefore doesn't depend on how far apart the notices are.
#[ignore = "long: waits for a heartbeat of 6 s"]
#[tokio::test(flavor = "multi_thread")]
async fn lock_granted_to_a_disconnected_waiter_is_released_without_the_right_to_end_sessions() {
    keep_defaults();
    let [next, _] = times_after_a_silent_grant("revoke execute on function pg_terminate_backend from public").await;
    assert!(next < LONG_HEARTBEAT * 2 + LOAD_ALLOWANCE, "{next:?}");
}

/// Runs `setup` on a new server, and releases a lock whose first waiter has a silent connection. Returns the times
/// until the next waiter, and then the silent one too, have had the lock.
async fn times_after_a_silent_grant(setup: &str) -> [Duration; 2] {
    let (server, name) = (Cluster::start(&[]).unwrap(), "silent");
    let (proxy, admin) = (Proxy::in_front_of(server.port()).unwrap(), client(server.port()).await);
    admin.batch_execute(&format!("create role plain login password 'x';{setup}")).await.unwrap();
    let sessions = session_options(|options| options.heartbeat = LONG_HEARTBEAT);
    let silent = locks(options_for_port(proxy.port()).user("plain").password("x").sessions(sessions));
    let others = locks(options_for_port(server.port()));
    let held = others.mutex(name).acquire().await.unwrap();
    let spawn_waiter = |locks: &pilotman_core::Locks| {
        let mutex = locks.mutex(name);
        tokio::spawn(async move { mutex.acquire().await.unwrap().release().await.unwrap() })
    };
    let waiting = spawn_waiter(&silent);
    let is_queued = || async { value(&admin, "select pid from pg_locks where not granted").await.is_some() };
    eventually("the waiter queues", is_queued).await;
    // Let the first slice of the wait end, so that the waiter has a place.
    tokio::time::sleep(SECOND).await;
    proxy.stall_existing();
    held.release().await.unwrap();
    let (next, start) = (spawn_waiter(&locks(options_for_port(server.port()))), Instant::now());
    let mut times = [Duration::ZERO; 2];
    for (waiter, time) in [next, waiting].into_iter().zip(&mut times) {
        assert_eq!(within("the waiter gets the lock", TIMEOUT, waiter).await.unwrap(), Release::Released);
        *time = start.elapsed();
    }
    println!("free again after {:?}; the silent waiter had it after {:?}", times[0], times[1]);
    times
}
