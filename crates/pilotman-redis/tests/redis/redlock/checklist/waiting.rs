//! Tests that waiters get the lock in order, even if nodes or clients die.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use pilotman_core::Release;
use pilotman_testkit::client::keep_defaults;

use crate::common::{LONG, SAFE_LEASE, SHORT_TIMEOUT, THEIRS, granted, ms, waiter, within};
use crate::redlock::history::History;
use crate::redlock::quorum::{TestNodes, queued};

/// The time between two waiters' arrivals. It exceeds the error of a clock reading on a busy machine.
const ARRIVAL_GAP: Duration = Duration::from_millis(100);

/// Checks that six clients get the lock in their order of arrival. Of `count` nodes, the first `missing` are frozen if
/// `should_hang` is set, and killed otherwise.
async fn order_is_kept(count: usize, missing: usize, should_hang: bool) {
    let mut quorum = TestNodes::start_initialized(count).await;
    let holder = quorum.ready().await;
    let mut others = Vec::new();
    for _ in 0..6 {
        let locks = quorum.ready().await;
        // Warm up, so that each client can keep the best of several clock readings.
        for _ in 0..4 {
            drop(locks.mutex("other").acquire().await.unwrap());
        }
        others.push(locks);
    }
    for node in &mut quorum.0[..missing] {
        if should_hang {
            node.freeze().unwrap();
        } else {
            node.kill().unwrap();
        }
    }
    let guard = holder.mutex("q").acquire().await.unwrap();
    let order = Arc::new(Mutex::new(Vec::new()));
    let mut waits = Vec::new();
    for (nth, locks) in others.into_iter().enumerate() {
        let order = order.clone();
        waits.push(tokio::spawn(async move {
            let guard = locks.mutex("q").lease(SAFE_LEASE).acquire().await.unwrap();
            order.lock().unwrap().push((nth, guard.token().unwrap()));
            assert_eq!(guard.release().await.unwrap(), Release::Released);
        }));
        queued(&quorum.0[missing], "q", nth as i64 + 1).await;
        tokio::time::sleep(ARRIVAL_GAP).await;
    }
    let token = guard.token().unwrap();
    let start = Instant::now();
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    for wait in waits {
        if tokio::time::timeout(LONG, wait).await.map(Result::unwrap).is_err() {
            panic!("some waiters never got the lock: {:?}; {}", order.lock().unwrap(), quorum.queue_of("q"));
        }
    }
    println!("{count} nodes, {missing} missing: six hand-offs in {:?}", start.elapsed());
    let order = order.lock().unwrap().clone();
    assert!(order.iter().map(|(nth, _)| *nth).eq(0..6), "{order:?}");
    assert!(order.iter().map(|(_, token)| *token).is_sorted_by(|a, b| a < b) && order[0].1 > token, "{order:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn fifo_order_over_3_nodes() {
    order_is_kept(3, 0, false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fifo_order_over_3_nodes_with_one_missing() {
    order_is_kept(3, 1, false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fifo_order_over_3_nodes_with_one_hung() {
    keep_defaults();
    order_is_kept(3, 1, true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fifo_order_over_5_nodes_with_one_missing() {
    order_is_kept(5, 1, false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fifo_order_over_5_nodes_with_two_missing() {
    order_is_kept(5, 2, false).await;
}

/// With two, three or four nodes, clients that acquire at the same time all get their turn, and none waits for a lease
/// to expire.
#[tokio::test(flavor = "multi_thread")]
async fn tied_votes_are_resolved() {
    for count in [2, 3, 4] {
        let quorum = TestNodes::start_initialized(count).await;
        let history = History::default();
        let mut clients = Vec::new();
        for nth in 0..4 {
            let (locks, history) = (quorum.ready().await, history.clone());
            clients.push(tokio::spawn(async move {
                for _ in 0..10 {
                    let guard = locks.mutex("m").acquire().await.unwrap();
                    let tracker = history.acquired(&format!("client {nth}"), &guard);
                    assert!(tracker.hold_for(ms(2)).await);
                    assert_eq!(guard.release().await.unwrap(), Release::Released);
                }
            }));
        }
        let start = Instant::now();
        for client in clients {
            within("nobody waits for ever", LONG, client).await.unwrap();
        }
        println!("{count} nodes: 40 rounds of four clients in {:?}", start.elapsed());
        history.check();
        assert_eq!(history.len(), 40);
        quorum.nothing_left(SHORT_TIMEOUT).await;
    }
}

/// Another program holds the lock on one of two nodes. Nobody has a majority, and the attempt reports contention.
#[tokio::test(flavor = "multi_thread")]
async fn tie_with_another_program_is_contention_in_real_time() {
    keep_defaults();
    let quorum = TestNodes::start_initialized(2).await;
    let locks = quorum.ready().await;
    quorum.0[0].cli(&["SET", "m", THEIRS, "PX", "60000"]).unwrap();
    let tried = within("an answer", SHORT_TIMEOUT, locks.mutex("m").try_acquire()).await;
    assert!(tried.unwrap().is_none());
    let start = Instant::now();
    let error = locks.mutex("m").acquire_timeout(ms(2000)).await.unwrap_err();
    assert_eq!(error.kind(), pilotman_core::ErrorKind::TimedOut, "{error}");
    assert!(start.elapsed() < SHORT_TIMEOUT, "{:?}", start.elapsed());
    within("the grant on the other node is released", SHORT_TIMEOUT, async {
        while quorum.0[1].cli(&["EXISTS", "m"]).unwrap().integer() != Some(0) {
            tokio::time::sleep(ms(5)).await;
        }
    })
    .await;
}

/// Redis expires keys late if many keys have an expiry, so waiters use their own timers.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: 300 000 keys"]
async fn waiter_wakes_after_holder_crash_with_100_000_volatile_keys() {
    const LEASE: Duration = Duration::from_secs(2);
    let quorum = TestNodes::start_initialized(3).await;
    let noise = "for i = 1, 100000 do redis.call('SET', 'noise:' .. i, i, 'PX', 3600000 + i) end";
    for node in &quorum.0 {
        node.cli(&["EVAL", noise, "0"]).unwrap();
    }
    let proxies = quorum.proxies();
    let (dying, others) = (proxies.ready().await, quorum.ready().await);
    let mutex = dying.mutex("m").lease(LEASE).acquire().await.unwrap();
    let write = dying.rw_lock("rw").lease(LEASE).write().await.unwrap();
    let waits = [waiter(&others.mutex("m")), waiter(others.rw_lock("rw").reader())];
    queued(&quorum.0[0], "m", 1).await;
    proxies.cut_all();
    let died = Instant::now();
    for (wait, dead) in waits.into_iter().zip([mutex, write]) {
        let next = granted("the waiter gets the dead holder's lock", LEASE * 5, wait).await;
        assert!(dead.ensure_held().is_err(), "two holders");
        next.ensure_held().unwrap();
    }
    println!("the waiters had their locks {:?} after the holder died", died.elapsed());
}

/// A dead waiter at the head of the queue keeps nobody out.
#[tokio::test(flavor = "multi_thread")]
async fn a_dead_waiter_is_passed_over_at_once_in_real_time() {
    let quorum = TestNodes::start_initialized(3).await;
    let proxies = quorum.proxies();
    let (holder, dying, next) = (quorum.ready().await, proxies.ready().await, quorum.ready().await);
    let guard = holder.mutex("m").acquire().await.unwrap();
    let dead = waiter(&dying.mutex("m"));
    for node in &quorum.0 {
        queued(node, "m", 1).await;
    }
    tokio::time::sleep(ARRIVAL_GAP).await;
    let next = waiter(&next.mutex("m"));
    for node in &quorum.0 {
        queued(node, "m", 2).await;
    }
    proxies.cut_all();
    for node in &quorum.0 {
        // Two clients remain, with two channels each.
        crate::common::listening(node, 4).await;
    }
    let start = Instant::now();
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    drop(granted("the next live waiter gets the lock", LONG, next).await);
    assert!(start.elapsed() < SHORT_TIMEOUT, "{:?}", start.elapsed());
    dead.abort();
}

/// All nodes grant the lock to a hung waiter. That blocks other waiters until the grant's initial lease ends.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: a lease has to pass"]
async fn hung_waiter_blocks_for_its_initial_lease_and_ignores_the_expired_grant_in_real_time() {
    const LEASE: Duration = Duration::from_secs(3);
    keep_defaults();
    let quorum = TestNodes::start_initialized(3).await;
    let proxies = quorum.proxies();
    let (holder, hanging, next) = (quorum.ready().await, proxies.ready().await, quorum.ready().await);
    let history = History::default();
    let guard = holder.mutex("m").acquire().await.unwrap();
    let hung = waiter(&hanging.mutex("m").lease(LEASE));
    for node in &quorum.0 {
        queued(node, "m", 1).await;
    }
    tokio::time::sleep(ARRIVAL_GAP).await;
    let next = waiter(&next.mutex("m").lease(LEASE * 3));
    for node in &quorum.0 {
        queued(node, "m", 2).await;
    }
    for proxy in &proxies.0 {
        proxy.requests(pilotman_testkit::proxy::Flow::Hold);
        proxy.replies(pilotman_testkit::proxy::Flow::Hold);
    }
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    let next = granted("the hung waiter's initial lease ends", LONG, next).await;
    let tracker = history.acquired("the next one", &next);
    for proxy in &proxies.0 {
        proxy.pass().unwrap();
    }
    assert!(tracker.hold_for(ms(1500)).await, "a delayed request ended the hold");
    assert!(!hung.is_finished(), "the hung waiter accepted an expired grant");
    assert_eq!(next.release().await.unwrap(), Release::Released);
    let hung = granted("the hung waiter has its turn", LONG, hung).await;
    history.acquired("the hung one", &hung).considers_held();
    history.check();
}
