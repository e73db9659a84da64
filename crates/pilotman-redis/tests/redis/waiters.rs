//! Tests that the queue keeps its order when waiters die or disconnect.

use std::num::NonZeroU32;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use pilotman_core::backend::{Attempt, AttemptId, Backend, Spec};
use pilotman_core::clock::ManualClock;
use pilotman_core::{HoldState, LockOptions, Locks, LossReason, Name, Primitive, Release, Target};
use pilotman_redis::{RedisBackend, Redlock, RedlockBackend};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::{Cut, Flow, Proxy};
use pilotman_testkit::servers::redis::{Node, Reply};
use pilotman_testkit::wait::until_async;

use crate::common::{
    LONG, SHORT_TIMEOUT, at, eventually, get, granted, listening, locks, locks_at, ms, nothing_left, queued, waiter,
    within,
};

#[tokio::test(flavor = "multi_thread")]
async fn processes_are_served_in_the_order_in_which_they_came() {
    let node = Node::start(&[]).unwrap();
    let guard = locks_at(node.port()).mutex("q").acquire().await.unwrap();
    let order = Arc::new(Mutex::new(Vec::new()));
    let mut waits = Vec::new();
    for nth in 0..6 {
        let (locks, order) = (locks_at(node.port()), order.clone());
        waits.push(tokio::spawn(async move {
            let guard = locks.mutex("q").lease(ms(6000)).acquire().await.unwrap();
            order.lock().unwrap().push((nth, guard.token().unwrap()));
            guard.release().await.unwrap();
            locks.close().await;
        }));
        queued(&node, "q", i64::from(nth) + 1).await;
    }
    // Wait longer than a queue entry lasts without a refresh.
    tokio::time::sleep(ms(3500)).await;
    let token = guard.token().unwrap();
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    for wait in waits {
        within("all are served", LONG, wait).await.unwrap();
    }
    let order = order.lock().unwrap().clone();
    assert!(order.iter().map(|(nth, _)| *nth).eq(0..6), "{order:?}");
    assert!(order.iter().map(|(_, token)| *token).is_sorted_by(|a, b| a < b) && order[0].1 > token, "{order:?}");
    nothing_left(&node, SHORT_TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiter_that_has_gone_is_passed_over_at_once() {
    let node = Node::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(node.port()).unwrap();
    let (ours, dying, next) = (locks_at(node.port()), locks_at(proxy.port()), locks_at(node.port()));
    let guard = ours.mutex("m").acquire().await.unwrap();
    let dead = waiter(&dying.mutex("m"));
    queued(&node, "m", 1).await;
    let next = waiter(&next.mutex("m"));
    queued(&node, "m", 2).await;
    listening(&node, 3).await;
    proxy.refuse();
    proxy.cut(Cut::Reset);
    listening(&node, 2).await;
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    drop(granted("the next live waiter gets the lock", SHORT_TIMEOUT, next).await);
    dead.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn hung_waiter_blocks_others_for_its_initial_lease_and_ignores_the_late_grant() {
    let node = Node::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(node.port()).unwrap();
    let (ours, hanging, next) = (locks_at(node.port()), locks_at(proxy.port()), locks_at(node.port()));
    let guard = ours.mutex("m").acquire().await.unwrap();
    let hung = waiter(&hanging.mutex("m").lease(ms(3000)));
    queued(&node, "m", 1).await;
    let next = waiter(&next.mutex("m").lease(ms(9000)));
    queued(&node, "m", 2).await;
    proxy.requests(Flow::Hold);
    proxy.replies(Flow::Hold);
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    let next = granted("the hung waiter's lease ends, and the next waiter gets the lock", LONG, next).await;
    // The delayed grant arrives now, and must be ignored.
    proxy.pass().unwrap();
    tokio::time::sleep(ms(1500)).await;
    assert!(!hung.is_finished());
    next.ensure_held().unwrap();
    assert_eq!(next.release().await.unwrap(), Release::Released);
    drop(granted("the hung waiter has its turn", LONG, hung).await);
    nothing_left(&node, SHORT_TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn queue_position_survives_a_reconnect() {
    let node = Node::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(node.port()).unwrap();
    let (ours, cut_off, other) = (locks_at(node.port()), locks_at(proxy.port()), locks_at(node.port()));
    let guard = ours.mutex("m").acquire().await.unwrap();
    let first = waiter(&cut_off.mutex("m"));
    queued(&node, "m", 1).await;
    let waiters = "pilotman:waiters:mutex:{m}";
    let entry = node.cli(&["HKEYS", waiters]).unwrap().items()[0].text().unwrap().to_owned();
    let entry_expiry = || node.cli(&["HGET", waiters, &entry]).unwrap();
    let second = waiter(&other.mutex("m"));
    queued(&node, "m", 2).await;
    for how in [Cut::Close, Cut::Reset] {
        let before = proxy.connections();
        proxy.cut(how);
        eventually("it connects again", LONG, || proxy.connections() > before).await;
        listening(&node, 3).await;
        // The next cut must not hit the login. A failed login is an outage, which may cost a waiter its place.
        let expiry = entry_expiry();
        eventually("the waiter uses its new connection", LONG, || entry_expiry() != expiry).await;
    }
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    let first = granted("the first one is still the first", SHORT_TIMEOUT, first).await;
    assert!(!second.is_finished());
    assert_eq!(first.release().await.unwrap(), Release::Released);
    drop(granted("the second one follows", SHORT_TIMEOUT, second).await);
    nothing_left(&node, SHORT_TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn grant_lost_with_its_connection_is_recovered() {
    let node = Node::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(node.port()).unwrap();
    let (ours, others) = (locks_at(node.port()), locks_at(proxy.port()));
    let guard = ours.mutex("m").acquire().await.unwrap();
    let next = waiter(&others.mutex("m"));
    queued(&node, "m", 1).await;
    proxy.replies(Flow::Hold);
    let before = get(&node, "m");
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    assert!(get(&node, "m").is_some_and(|now| Some(now) != before), "the lock was handed off");
    proxy.cut(Cut::Reset);
    proxy.pass().unwrap();
    drop(granted("the waiter finds its grant after reconnecting", SHORT_TIMEOUT, next).await);
    nothing_left(&node, SHORT_TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_notification_is_recovered_by_the_next_refresh() {
    keep_defaults();
    let node = Node::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(node.port()).unwrap();
    let (ours, others) = (locks_at(node.port()), locks_at(proxy.port()));
    let guard = ours.mutex("m").acquire().await.unwrap();
    let next = waiter(&others.mutex("m"));
    queued(&node, "m", 1).await;
    // Wait until the queue entry has just been refreshed, so that the proxy drops only the notification.
    let entry_expiry = || node.cli(&["HVALS", "pilotman:waiters:mutex:{m}"]).unwrap();
    let before = entry_expiry();
    eventually("the queue entry is refreshed", LONG, || entry_expiry() != before).await;
    tokio::time::sleep(ms(50)).await;
    proxy.replies(Flow::Drop);
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    tokio::time::sleep(ms(100)).await;
    assert!(!next.is_finished(), "the proxy should have dropped the push");
    proxy.replies(Flow::Pass);
    let guard = granted("the next refresh finds it", SHORT_TIMEOUT, next).await;
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    nothing_left(&node, SHORT_TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_notices_a_deleted_key_without_a_notification() {
    let node = Node::start(&[]).unwrap();
    let (ours, others) = (locks_at(node.port()), locks_at(node.port()));
    let guard = ours.mutex("m").acquire().await.unwrap();
    let next = waiter(&others.mutex("m"));
    queued(&node, "m", 1).await;
    assert_eq!(node.cli(&["DEL", "m"]).unwrap(), Reply::Integer(1));
    drop(granted("the next refresh finds it", SHORT_TIMEOUT, next).await);
    assert_eq!(guard.release().await.unwrap(), Release::AlreadyLost(LossReason::Gone));
}

#[tokio::test(flavor = "multi_thread")]
async fn force_release_notifies_the_holder_and_hands_off() {
    let node = Node::start(&[]).unwrap();
    let (ours, others, breaker) = (locks_at(node.port()), locks_at(node.port()), locks_at(node.port()));
    breaker.check().await.unwrap();
    // The lease is 30 s, so no renewal can reveal the loss in the first ten seconds.
    let guard = ours.mutex("m").acquire().await.unwrap();
    let next = waiter(&others.mutex("m"));
    queued(&node, "m", 1).await;
    let broken = breaker.force_release("m", Primitive::Mutex).await.unwrap();
    assert_eq!(broken.len(), 1);
    assert_eq!(broken[0].token, guard.token());
    assert_eq!(within("the holder sees the loss", SHORT_TIMEOUT, guard.lost()).await, LossReason::Gone);
    assert_eq!(guard.state(), HoldState::Lost);
    let next = granted("the waiter has it", SHORT_TIMEOUT, next).await;
    assert!(next.token() > guard.token());
    assert_eq!(guard.release().await.unwrap(), Release::AlreadyLost(LossReason::Gone));
    next.ensure_held().unwrap();
    assert!(breaker.force_release("free", Primitive::Mutex).await.unwrap().is_empty());
    let token = next.token();
    assert_eq!(breaker.force_release("m", Primitive::Mutex).await.unwrap().len(), 1);
    let after = ours.mutex("m").try_acquire().await.unwrap().expect("the lock was force-released");
    assert!(after.token() > token);
    drop(after);
    nothing_left(&node, SHORT_TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiter_outlives_a_restart_of_the_server() {
    let mut node = Node::start(&[]).unwrap();
    let (ours, others) = (locks_at(node.port()), locks_at(node.port()));
    let guard = ours.mutex("m").lease(ms(12_000)).acquire().await.unwrap();
    let next = waiter(&others.mutex("m"));
    queued(&node, "m", 1).await;
    // A wait survives an outage only once it knows that the lock is held. This reply follows the one that says so.
    others.check().await.unwrap();
    node.restart().unwrap();
    // The restart loses the lock, because nothing was persisted.
    let next = granted("the waiter gets the lock on the restarted server", LONG, next).await;
    assert_eq!(within("the holder sees the loss", LONG, guard.lost()).await, LossReason::Gone);
    next.ensure_held().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn dead_waiters_do_not_block_a_free_lock() {
    let server = Node::start(&[]).unwrap();
    let (holder, other) = (locks_at(server.port()), locks_at(server.port()));
    let guard = holder.mutex("a").acquire().await.unwrap();
    let dying = Proxy::in_front_of(server.port()).unwrap();
    let dead = locks_at(dying.port());
    let wait = waiter(&dead.mutex("a"));
    queued(&server, "a", 1).await;
    dying.requests(Flow::Drop);
    dying.refuse();
    dying.cut(Cut::Reset);
    listening(&server, 1).await;
    guard.release().await.unwrap();
    let start = Instant::now();
    let taken = other.mutex("a").try_acquire().await.unwrap();
    assert!(taken.is_some(), "a dead waiter's entry must not block a single attempt");
    println!("taken after {:?}", start.elapsed());
    wait.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn grants_are_pushed_if_the_key_format_contains_the_queue_separator() {
    let server = Node::start(&[]).unwrap();
    let options = at(server.port()).key_format("a|b|{}").unwrap();
    let holder = locks(options.clone());
    // Its clock stands still, so it never polls.
    let other = Locks::builder(RedisBackend::new(options).unwrap()).clock(ManualClock::new()).build();
    for primitive in [Primitive::Mutex, Primitive::Permit(NonZeroU32::MIN)] {
        let guard = holder.lock("m", primitive).acquire().await.unwrap();
        let wait = waiter(&other.lock("m", primitive));
        until_async("the waiter queues", async || holder.inspect("m", primitive).await.unwrap().waiters == Some(1))
            .await;
        guard.release().await.unwrap();
        granted("the grant is pushed", LONG, wait).await.release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn closing_locks_closes_the_connection() {
    let server = Node::start(&[]).unwrap();
    let locks = locks_at(server.port());
    locks.mutex("a").acquire().await.unwrap().release().await.unwrap();
    let open = || {
        let list = server.cli(&["CLIENT", "LIST"]).unwrap().to_string();
        list.lines().filter(|line| line.contains("name=pilotman")).count()
    };
    assert_eq!(open(), 1);
    locks.close().await;
    eventually("the connection is closed", LONG, || open() == 0).await;
    drop(locks);
}

/// A waiter keeps this future for as long as it waits.
#[test]
fn waiting_future_is_small() {
    let (single, quorum) = (RedisBackend::new(at(1)).unwrap(), RedlockBackend::new(Redlock::new([at(1)])).unwrap());
    let sizes = [&single as &dyn Backend, &quorum].map(|backend| {
        let target = Target { name: Name::new("m").unwrap(), primitive: Primitive::Mutex };
        let options = LockOptions::default();
        let prepared = backend.prepare(&target, &options).unwrap();
        let spec = Arc::new(Spec { target, options, lease: None, prepared });
        // The future is never polled, so nothing connects.
        size_of_val(&*backend.enqueue(&Attempt { id: AttemptId(1), spec, waits: true }))
    });
    assert!(sizes.iter().all(|size| *size <= 1536), "{sizes:?} bytes");
}
