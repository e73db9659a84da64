//! Tests that holds and hand-offs continue on a server that is out of memory or can't save.

use pilotman_core::{ErrorKind, Guard, HoldState, Release};
use pilotman_testkit::servers::redis::{Node, ServerVersion};

use crate::common::{
    LONG, SAFE_LEASE, SHORT_TIMEOUT, assert_error, at, eventually, granted, keys, listening, locks, locks_at, ms,
    nothing_left, queued, waiter,
};

fn exhaust_memory(node: &Node) {
    node.cli(&["CONFIG", "SET", "maxmemory", "1"]).unwrap();
    let refusal = node.cli(&["SET", "anything", "x"]).unwrap_err().to_string();
    assert!(refusal.contains("OOM"), "{refusal}");
}

fn lift_memory_limit(node: &Node) {
    node.cli(&["CONFIG", "SET", "maxmemory", "0"]).unwrap();
}

/// Waits until each guard is renewed once more.
async fn wait_for_renewals(guards: [&Guard; 3]) {
    let before = guards.map(Guard::renewals);
    eventually("all are renewed", LONG, || {
        for guard in guards.iter() {
            guard.ensure_held().unwrap();
        }
        guards.iter().zip(before).all(|(guard, before)| guard.renewals() > before)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn full_server_keeps_holds_and_waiters_and_hands_off() {
    let node = Node::start(&[]).unwrap();
    // The waiters keep retrying, because the server refuses their requests for only a second.
    let (ours, others) = (locks_at(node.port()), locks(at(node.port()).connect_timeout(ms(1000))));
    let mutex = ours.mutex("m").lease(SAFE_LEASE).acquire().await.unwrap();
    let read = ours.rw_lock("rw").lease(SAFE_LEASE).read().await.unwrap();
    let permit = ours.semaphore("s", 1).lease(SAFE_LEASE).acquire().await.unwrap();
    let waits = [
        waiter(&others.mutex("m").lease(SAFE_LEASE)),
        waiter(others.rw_lock("rw").lease(SAFE_LEASE).writer()),
        waiter(&others.semaphore("s", 1).lease(SAFE_LEASE)),
    ];
    eventually("all wait", LONG, || keys(&node).iter().filter(|key| key.contains(":queue:")).count() == 3).await;
    exhaust_memory(&node);
    wait_for_renewals([&mutex, &read, &permit]).await;
    assert!(waits.iter().all(|waiter| !waiter.is_finished()));
    assert_eq!(mutex.release().await.unwrap(), Release::Released);
    let [for_mutex, for_write, for_permit] = waits;
    let next = granted("the mutex is handed off by a full server", SHORT_TIMEOUT, for_mutex).await;
    assert_eq!(read.release().await.unwrap(), Release::Released);
    let write = granted("the write lock is granted by a full server", SHORT_TIMEOUT, for_write).await;
    lift_memory_limit(&node);
    wait_for_renewals([&next, &write, &permit]).await;
    exhaust_memory(&node);
    assert_eq!(permit.release().await.unwrap(), Release::Released);
    let permit = granted("the permit is handed off by a full server", SHORT_TIMEOUT, for_permit).await;
    for guard in [next, write, permit] {
        assert_eq!(guard.release().await.unwrap(), Release::Released);
    }
    nothing_left(&node, SHORT_TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn full_server_refuses_new_locks_without_leftovers() {
    let node = Node::start(&[]).unwrap();
    exhaust_memory(&node);
    let locks = locks(at(node.port()).connect_timeout(ms(1000)));
    let (rw, semaphore, mutex) = (locks.rw_lock("rw"), locks.semaphore("s", 1), locks.mutex("m"));
    for lock in [&*mutex, rw.reader(), rw.writer(), &*semaphore] {
        let error = lock.try_acquire().await.unwrap_err();
        assert_error(&error, ErrorKind::Unavailable, &["no memory left", "maxmemory"]);
        assert!(error.is_retryable() && error.has_no_effect(), "{error:?}");
    }
    // A waiter eventually gets the error too.
    let error = locks.mutex("m").acquire_timeout(LONG).await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &["no memory left", "maxmemory"]);
    assert_eq!(keys(&node), [""; 0]);
    lift_memory_limit(&node);
    assert!(locks.mutex("m").try_acquire().await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_save_puts_hold_at_risk_without_losing_it() {
    let node = Node::start(&["--save", "3600 1"]).unwrap();
    let locks = locks_at(node.port());
    let guard = locks.mutex("held").lease(SAFE_LEASE).acquire().await.unwrap();
    // Removing the directory makes saving fail, even for root.
    std::fs::remove_dir_all(node.directory()).unwrap();
    node.cli(&["BGSAVE"]).unwrap();
    let refuses = || node.cli(&["SET", "x", "1"]).is_err_and(|error| error.to_string().contains("MISCONF"));
    eventually("the server refuses writes", LONG, refuses).await;
    let error = locks.mutex("wanted").try_acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &["can't save", "disk"]);
    assert!(error.has_no_effect());
    eventually("a renewal is refused", LONG, || guard.state() == HoldState::AtRisk).await;
    node.cli(&["CONFIG", "SET", "stop-writes-on-bgsave-error", "no"]).unwrap();
    eventually("a renewal succeeds", LONG, || guard.state() == HoldState::Held).await;
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    node.cli(&["DEL", "x"]).unwrap();
    nothing_left(&node, SHORT_TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn flushed_scripts_are_reloaded() {
    let node = Node::start(&[]).unwrap();
    let (ours, others) = (locks_at(node.port()), locks_at(node.port()));
    let guard = ours.mutex("m").lease(SAFE_LEASE).acquire().await.unwrap();
    let next = waiter(&others.mutex("m"));
    queued(&node, "m", 1).await;
    while guard.renewals() == 0 {
        node.cli(&["SCRIPT", "FLUSH"]).unwrap();
        tokio::time::sleep(ms(100)).await;
        guard.ensure_held().unwrap();
    }
    node.cli(&["SCRIPT", "FLUSH"]).unwrap();
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    let next = granted("a reloaded script hands off the lock", SHORT_TIMEOUT, next).await;
    node.cli(&["SCRIPT", "FLUSH"]).unwrap();
    assert_eq!(next.release().await.unwrap(), Release::Released);
    nothing_left(&node, SHORT_TIMEOUT).await;
}

/// A full Redis 8 refuses `SUBSCRIBE`.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it starts the newest servers"]
async fn hold_survives_a_reconnect_to_a_full_server() {
    for version in ServerVersion::available() {
        let node = Node::start_version(version, &[]).unwrap();
        let guard = locks_at(node.port()).mutex("m").lease(SAFE_LEASE).acquire().await.unwrap();
        exhaust_memory(&node);
        node.cli(&["CLIENT", "KILL", "TYPE", "pubsub"]).unwrap();
        let before = guard.renewals();
        eventually("the hold is renewed", LONG, || guard.renewals() > before + 1).await;
        lift_memory_limit(&node);
        listening(&node, 1).await;
        assert_eq!(guard.release().await.unwrap(), Release::Released, "{version:?}");
    }
}
