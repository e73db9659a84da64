//! Tests `leave_free`, which periodically reserves a contended mutex for single (non-waiting) attempts. Such a period
//! is a *free turn*.

use std::time::{Duration, Instant};

use pilotman_core::backend::FreeTurns;
use pilotman_core::{Guard, Locks, Result};
use pilotman_testkit::servers::redis::{Node, Reply};
use tokio::task::JoinHandle;

use crate::common::layouts::{Layout, on_layouts};
use crate::common::{
    LONG, SHORT_TIMEOUT, at, eventually, get, granted, locks, locks_at, ms, nothing_left, queued, waiter, within,
};
use crate::redlock::quorum::{TestNodes, quorum_locks};

/// The `leave_free` percentage. A free turn is due after any hold that lasts a full period.
const FREE_PERCENT: u32 = 90;

fn locks_with_free_turns(node: &Node) -> Locks {
    locks(at(node.port()).leave_free(FREE_PERCENT))
}

fn period() -> Duration {
    FreeTurns::with_share(FREE_PERCENT).unwrap().unwrap().period()
}

/// Returns the time left in the free turn of the mutex `m`.
fn free_turn_left(node: &Node) -> Option<Duration> {
    match node.cli(&["PTTL", "pilotman:free:{m}"]).unwrap() {
        Reply::Integer(left) => u64::try_from(left).ok().map(ms),
        other => panic!("{other:?}"),
    }
}

/// Waits until `condition` is true or the free turn ends. On a busy machine, the turn may end first.
async fn wait_during_turn(begun: Instant, condition: impl Fn() -> bool + Send + Sync) {
    eventually("the condition holds or the turn ends", LONG, || begun.elapsed() >= FreeTurns::LENGTH || condition())
        .await;
}

/// Spawns a task that releases the waiter's lock as soon as it is granted. The task returns the time of the grant.
fn release_when_granted(waiter: JoinHandle<Result<Guard>>) -> JoinHandle<Instant> {
    tokio::spawn(async move {
        let guard = waiter.await.unwrap().unwrap();
        let at = Instant::now();
        guard.release().await.unwrap();
        at
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn single_attempts_get_lock_during_free_turn_and_waiters_after_it() {
    let node = Node::start(&[]).unwrap();
    let (ours, first, second) = (locks_with_free_turns(&node), locks_at(node.port()), locks_with_free_turns(&node));
    let guard = ours.mutex("m").acquire().await.unwrap();
    let first = waiter(&first.mutex("m"));
    queued(&node, "m", 1).await;
    tokio::time::sleep(period()).await;
    let begun = Instant::now();
    guard.release().await.unwrap();
    let (holder, left) = (get(&node, "m"), free_turn_left(&node));
    if begun.elapsed() < FreeTurns::LENGTH {
        assert_eq!(holder, None, "it is left free");
        assert!(left.is_some_and(|left| left <= FreeTurns::LENGTH));
    }

    // Waiters queue although the lock is free, even in a process without the option.
    let queue = || node.cli(&["ZCARD", "pilotman:queue:mutex:{m}"]).unwrap();
    let second = release_when_granted(waiter(&second.mutex("m")));
    wait_during_turn(begun, || queue() == Reply::Integer(2)).await;
    let without_option = locks_at(node.port());
    let third = release_when_granted(waiter(&without_option.mutex("m")));
    wait_during_turn(begun, || queue() == Reply::Integer(3)).await;
    let is_order_known = begun.elapsed() < FreeTurns::LENGTH;

    // Single attempts succeed, including that of the client which started the turn. The lock is free again after each
    // release.
    for single in [&locks_at(node.port()), &without_option, &ours] {
        let guard = single.mutex("m").try_acquire().await.unwrap();
        if begun.elapsed() < FreeTurns::LENGTH {
            guard.expect("try_acquire succeeds in a free turn").release().await.unwrap();
        }
    }
    let foreign = node.cli(&["SET", "m", "0123456789abcdef0123456789abcdef", "NX", "PX", "50"]).unwrap();
    assert!(begun.elapsed() >= FreeTurns::LENGTH || foreign == Reply::Text("OK".into()), "{foreign:?}");

    let first = granted("the first waiter gets it after the turn", SHORT_TIMEOUT, first).await;
    assert!(begun.elapsed() >= FreeTurns::LENGTH, "{:?}", begun.elapsed());
    assert!(!second.is_finished() && !third.is_finished());
    first.release().await.unwrap();
    let second = within("the next one", SHORT_TIMEOUT, second).await.unwrap();
    let third = within("the last one", SHORT_TIMEOUT, third).await.unwrap();
    assert!(!is_order_known || second < third, "the last waiter got it first");
    nothing_left(&node, SHORT_TIMEOUT).await;
}

/// Returns whether the queue of `m` has `count` entries on every node.
fn queued_everywhere(quorum: &TestNodes, count: i64) -> bool {
    let length = |node: &Node| node.cli(&["ZCARD", "pilotman:quorum:queue:mutex:{m}"]).unwrap();
    quorum.0.iter().all(|node| length(node) == Reply::Integer(count))
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_of_a_quorum_leave_lock_free_at_the_same_time() {
    let quorum = TestNodes::start_initialized(3).await;
    let (ours, other) = (quorum_locks(quorum.redlock().leave_free(FREE_PERCENT)), quorum.ready().await);
    let guard = ours.mutex("m").acquire().await.unwrap();
    let first = waiter(&other.mutex("m"));
    eventually("the waiter is queued on all nodes", LONG, || queued_everywhere(&quorum, 1)).await;
    tokio::time::sleep(period()).await;
    let begun = Instant::now();
    guard.release().await.unwrap();
    let late = quorum.ready().await;
    let second = waiter(&late.mutex("m"));
    // Single attempts succeed even in a process with a waiting task. That task then rejoins the queue at the end, which
    // is harmless because it was last anyway.
    wait_during_turn(begun, || queued_everywhere(&quorum, 2)).await;
    let is_order_known = begun.elapsed() < FreeTurns::LENGTH;
    for single in [&ours, &late] {
        let guard = single.mutex("m").try_acquire().await.unwrap();
        if begun.elapsed() < FreeTurns::LENGTH {
            guard.expect("try_acquire succeeds in a free turn").release().await.unwrap();
        }
    }
    let [first, second] = [first, second].map(release_when_granted);
    let first = within("no waiter is forgotten", SHORT_TIMEOUT, first).await.unwrap();
    let second = within("no waiter is forgotten", SHORT_TIMEOUT, second).await.unwrap();
    assert!(first.min(second) >= begun + FreeTurns::LENGTH, "a waiter got it within the turn");
    assert!(!is_order_known || first < second, "the last waiter got it first");
    // A free turn also interrupts local hand-offs.
    let guard = ours.mutex("m").acquire().await.unwrap();
    let waits = release_when_granted(waiter(&ours.mutex("m")));
    tokio::time::sleep(period()).await;
    let begun = Instant::now();
    guard.release().await.unwrap();
    let granted_at = within("the waiter gets the lock", SHORT_TIMEOUT, waits).await.unwrap();
    assert!(granted_at >= begun + FreeTurns::LENGTH, "the waiter got it within the turn");
}

#[tokio::test(flavor = "multi_thread")]
async fn hand_offs_within_a_process_end_when_a_turn_is_due() {
    let node = Node::start(&[]).unwrap();
    let ours = locks_with_free_turns(&node);
    let guard = ours.mutex("m").acquire().await.unwrap();
    let waits: Vec<_> = (0..3).map(|_| release_when_granted(waiter(&ours.mutex("m")))).collect();
    tokio::time::sleep(period()).await;
    let begun = Instant::now();
    guard.release().await.unwrap();
    wait_during_turn(begun, || free_turn_left(&node).is_some() && get(&node, "m").is_none()).await;
    // The single attempt succeeds, although other tasks in its process were waiting first.
    match ours.mutex("m").try_acquire().await.unwrap() {
        Some(single) => {
            single.release().await.unwrap();
        }
        None => assert!(free_turn_left(&node).is_none(), "try_acquire succeeds in a free turn"),
    }
    for wait in waits {
        let granted_at = within("none is forgotten", SHORT_TIMEOUT, wait).await.unwrap();
        assert!(granted_at >= begun + FreeTurns::LENGTH, "a waiter got it within the turn");
    }
    nothing_left(&node, SHORT_TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_is_handed_off_at_once_without_the_option() {
    let node = Node::start(&[]).unwrap();
    let (ours, other) = (locks(at(node.port()).leave_free(0)), locks_with_free_turns(&node));
    let guard = ours.mutex("m").acquire().await.unwrap();
    let next = waiter(&other.mutex("m"));
    queued(&node, "m", 1).await;
    tokio::time::sleep(period()).await;
    guard.release().await.unwrap();
    assert!(get(&node, "m").is_some() && free_turn_left(&node).is_none(), "the lock was handed off");
    drop(granted("the next one", SHORT_TIMEOUT, next).await);
}

#[tokio::test]
async fn free_turn_admits_one_holder_at_a_time() {
    on_layouts(Layout::is_mutex, async |layout, node| {
        let marker = if layout.is_quorum { "pilotman:quorum:free:{m}" } else { "pilotman:free:{m}" };
        node.cli(&["SET", marker, "", "PX", "600000"]).unwrap();
        let holder = layout.lock(node.port()).try_acquire().await.unwrap().unwrap();
        assert!(layout.lock(node.port()).try_acquire().await.unwrap().is_none(), "{layout:?}: two holders");
        holder.finish().await.unwrap();
    })
    .await;
}
