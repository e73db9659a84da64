//! Tests that a hung server never hangs a caller.

use std::time::{Duration, Instant};

use pilotman_core::{ErrorKind, HoldState, Release};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::{Flow, Proxy};
use pilotman_testkit::servers::redis::Node;

use crate::common::{
    LONG, SAFE_LEASE, SHORT_TIMEOUT, at, eventually, granted, locks, locks_at, ms, nothing_left, queued, waiter, within,
};

/// The extra time that each time limit allows for a busy machine.
const SLACK: Duration = Duration::from_millis(1500);

#[tokio::test(flavor = "multi_thread")]
async fn acquire_and_release_time_out_on_a_frozen_server_in_real_time() {
    keep_defaults();
    let mut node = Node::start(&[]).unwrap();
    let locks = locks_at(node.port());
    let held = locks.mutex("held").acquire().await.unwrap();
    node.freeze().unwrap();
    let start = Instant::now();
    let error = locks.mutex("wanted").acquire_timeout(ms(400)).await.unwrap_err();
    assert!(start.elapsed() < ms(400) + SLACK, "{:?}", start.elapsed());
    assert!([ErrorKind::TimedOut, ErrorKind::Unavailable].contains(&error.kind()), "{error}");
    let start = Instant::now();
    let error = locks.mutex("tried").try_acquire().await.unwrap_err();
    assert!(start.elapsed() < ms(2000) + SLACK, "{:?}", start.elapsed());
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(!error.has_no_effect(), "the server may still run the request: {error:?}");
    let start = Instant::now();
    let error = held.release().await.unwrap_err();
    assert!(start.elapsed() < ms(2000) + SLACK, "{:?}", start.elapsed());
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    node.thaw().unwrap();
    // The keys must be gone long before their 30 s leases expire.
    nothing_left(&node, SHORT_TIMEOUT).await;
    // The background release may still be waiting for its reply.
    drop(locks.mutex("held").acquire_timeout(SHORT_TIMEOUT).await.unwrap());
}

/// The waiter fails promptly, however long its connect timeout is.
#[tokio::test(flavor = "multi_thread")]
async fn waiter_fails_when_server_dies_or_hangs() {
    const CONNECT_TIMEOUT: Duration = Duration::from_secs(25);
    keep_defaults();
    let (mut dead, mut hung) = (Node::start(&[]).unwrap(), Node::start(&[]).unwrap());
    let mut waits = Vec::new();
    for node in [&dead, &hung] {
        let held = locks_at(node.port()).mutex("m").acquire().await.unwrap();
        let waiting = waiter(&locks(at(node.port()).connect_timeout(CONNECT_TIMEOUT)).mutex("m"));
        queued(node, "m", 1).await;
        waits.push((held, waiting));
    }
    dead.kill().unwrap();
    hung.freeze().unwrap();
    let start = Instant::now();
    for (held, waiting) in waits {
        let error = within("the waiter fails", CONNECT_TIMEOUT, waiting).await.unwrap().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        println!("a waiter failed after {:?}", start.elapsed());
        drop(held);
    }
    hung.thaw().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn frozen_server_does_not_block_close_in_real_time() {
    keep_defaults();
    let mut node = Node::start(&[]).unwrap();
    let locks = locks_at(node.port());
    let held = locks.mutex("held").acquire().await.unwrap();
    node.freeze().unwrap();
    let wanted = locks.mutex("wanted");
    let waiting = tokio::spawn(async move { wanted.acquire().await.map(drop) });
    tokio::time::sleep(ms(100)).await;
    drop(held);
    let start = Instant::now();
    locks.close().await;
    assert!(start.elapsed() < ms(4000) + SLACK, "{:?}", start.elapsed());
    assert_eq!(waiting.await.unwrap().unwrap_err().kind(), ErrorKind::Closed);
    node.thaw().unwrap();
    nothing_left(&node, SHORT_TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn server_frozen_before_connect_does_not_block_callers_in_real_time() {
    keep_defaults();
    let mut node = Node::start(&[]).unwrap();
    node.freeze().unwrap();
    let locks = locks_at(node.port());
    let start = Instant::now();
    locks.mutex("m").acquire_timeout(ms(300)).await.unwrap_err();
    assert!(start.elapsed() < ms(300) + SLACK, "{:?}", start.elapsed());
    let start = Instant::now();
    locks.close().await;
    assert!(start.elapsed() < ms(4000) + SLACK, "{:?}", start.elapsed());
    node.thaw().unwrap();
    nothing_left(&node, SHORT_TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_reply_puts_hold_at_risk_without_losing_it() {
    keep_defaults();
    let node = Node::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(node.port()).unwrap();
    let locks = locks_at(proxy.port());
    let guard = locks.mutex("m").lease(SAFE_LEASE).acquire().await.unwrap();
    proxy.replies(Flow::Hold);
    eventually("a renewal has no answer", LONG, || guard.state() == HoldState::AtRisk).await;
    proxy.replies(Flow::Pass);
    eventually("the next renewal succeeds", LONG, || guard.state() == HoldState::Held).await;
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    nothing_left(&node, LONG).await;
}

/// The connection stays open but delivers nothing, as behind a proxy that dropped its state. New connections work.
#[tokio::test(flavor = "multi_thread")]
async fn a_connection_that_falls_silent_is_replaced_in_real_time() {
    keep_defaults();
    let node = Node::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(node.port()).unwrap();
    let (ours, others) = (locks_at(proxy.port()), locks_at(node.port()));
    let held = ours.mutex("held").lease(SAFE_LEASE).acquire().await.unwrap();
    let awaited = others.mutex("awaited").acquire().await.unwrap();
    let waiting = waiter(&ours.mutex("awaited"));
    queued(&node, "awaited", 1).await;
    // A wait survives an outage only once it knows that the lock is held. This reply follows the one that says so.
    ours.check().await.unwrap();
    proxy.stall_existing();
    let unanswered = ours.mutex("asked for").try_acquire().await;
    assert_eq!(unanswered.unwrap_err().kind(), ErrorKind::Unavailable);
    let start = Instant::now();
    drop(within("another lock can be acquired", SHORT_TIMEOUT, ours.mutex("free").acquire()).await.unwrap());
    println!("works again after {:?}", start.elapsed());
    assert_eq!(awaited.release().await.unwrap(), Release::Released);
    drop(granted("the waiter has kept its place", SHORT_TIMEOUT, waiting).await);
    let before = held.renewals();
    eventually("the hold is renewed", LONG, || held.renewals() > before || held.state() == HoldState::Lost).await;
    held.ensure_held().unwrap();
    // Requests stuck in the old connection must not run.
    proxy.resume_existing();
    assert_eq!(held.release().await.unwrap(), Release::Released);
    nothing_left(&node, SHORT_TIMEOUT).await;
    tokio::time::sleep(ms(100)).await;
    nothing_left(&node, ms(0)).await;
}
