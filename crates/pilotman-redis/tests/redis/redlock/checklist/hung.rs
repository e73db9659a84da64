//! Tests that one hung node doesn't delay acquires, releases, renewals or hand-offs.

use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use pilotman_core::clock::{Alarm, Clock, SystemClock, Time};
use pilotman_core::{Guard, Locks, Primitive, Release};
use pilotman_redis::{Redlock, RedlockBackend};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::{Flow, Proxy};
use pilotman_testkit::timing::mostly_within;

use crate::common::{LONG, SAFE_LEASE, SHORT_TIMEOUT, at, eventually, granted, waiter, within};
use crate::redlock::quorum::{FAST_LIMIT, TestNodes, queued, quorum_locks, redlock, scripts_run};

#[tokio::test(flavor = "multi_thread")]
async fn hung_node_does_not_delay_acquire_or_release_in_real_time() {
    keep_defaults();
    for count in [3, 5] {
        let mut quorum = TestNodes::start_initialized(count).await;
        let locks = quorum.ready().await;
        let held = acquire_many(&locks, LONG, 3).await;
        // An acquire returns once a majority has granted it, so wait until all nodes have the locks.
        for nth in 0..3 {
            quorum.held_on(&format!("m{nth}"), count).await;
        }
        quorum.0[1].freeze().unwrap();
        let (mut acquires, mut releases) = (Vec::new(), Vec::new());
        for nth in 0..10 {
            let start = Instant::now();
            let guard = locks.mutex(format!("free{nth}")).try_acquire().await.unwrap().expect("the lock is free");
            acquires.push(start.elapsed());
            let start = Instant::now();
            assert_eq!(guard.release().await.unwrap(), Release::Released);
            releases.push(start.elapsed());
        }
        mostly_within("an acquire", FAST_LIMIT, &acquires);
        mostly_within("a release", FAST_LIMIT, &releases);
        let mut releases = Vec::new();
        for guard in held {
            let start = Instant::now();
            assert_eq!(guard.release().await.unwrap(), Release::Released);
            releases.push(start.elapsed());
        }
        mostly_within("a release of a lock that the hung node has", FAST_LIMIT, &releases);
        quorum.0[1].thaw().unwrap();
        quorum.nothing_left(LONG / 2).await;
    }
}

/// A clock that fires only short timers, so no timeout expires. The shortest timeout, that of `close`, is 250 ms.
#[derive(Debug, Default)]
struct NoTimeouts(SystemClock);

impl Clock for NoTimeouts {
    fn now(&self) -> Time {
        self.0.now()
    }

    fn arm(&self, due: Time, waker: Waker) -> Alarm {
        let is_pause = due.since(self.now()) < Duration::from_millis(100);
        self.0.arm(if is_pause { due } else { due.after(LONG * 100) }, waker)
    }

    fn disarm(&self, alarm: Alarm) {
        self.0.disarm(alarm);
    }
}

/// Returns five nodes of which the first hangs, and options whose connect timeout outlasts the test.
async fn five_with_one_hung() -> (TestNodes, Redlock) {
    let mut quorum = TestNodes::start_initialized(5).await;
    quorum.0[0].freeze().unwrap();
    let options = redlock(quorum.ports().into_iter().map(|port| at(port).connect_timeout(LONG * 100)));
    (quorum, options)
}

/// A new client acquires, releases and closes, as `pilotman run` does.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it starts five servers"]
async fn new_client_never_waits_for_a_hung_node() {
    keep_defaults();
    let (_quorum, options) = five_with_one_hung().await;
    for (name, should_wait) in [("a", true), ("b", false)] {
        let backend = RedlockBackend::new(options.clone()).unwrap();
        let locks = Locks::builder(backend).clock(Arc::new(NoTimeouts::default())).build();
        let guard = if should_wait {
            within("the acquire", LONG, locks.mutex(name).acquire()).await.unwrap()
        } else {
            within("the attempt", LONG, locks.mutex(name).try_acquire()).await.unwrap().unwrap()
        };
        assert_eq!(within("the release", LONG, guard.release()).await.unwrap(), Release::Released);
        within("the close", LONG, locks.close()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it starts five servers"]
async fn inspection_and_force_release_do_not_wait_for_a_hung_node_to_time_out() {
    keep_defaults();
    let (_quorum, options) = five_with_one_hung().await;
    let locks = quorum_locks(options);
    let _guard = locks.mutex("m").acquire().await.unwrap();
    assert_eq!(within("the status", LONG, locks.inspect("m", Primitive::Mutex)).await.unwrap().holders.len(), 1);
    assert_eq!(within("the release", LONG, locks.force_release("m", Primitive::Mutex)).await.unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_hung_node_costs_a_new_client_nothing_in_real_time() {
    keep_defaults();
    let mut quorum = TestNodes::start_initialized(3).await;
    quorum.0[2].freeze().unwrap();
    let mut times = Vec::new();
    for _ in 0..5 {
        let start = Instant::now();
        let guard = quorum.locks().mutex("m").acquire().await.unwrap();
        guard.release().await.unwrap();
        times.push(start.elapsed());
    }
    mostly_within("an acquire and its release", FAST_LIMIT, &times);
}

/// Two of five nodes hang, leaving a bare quorum.
#[tokio::test(flavor = "multi_thread")]
async fn hung_nodes_do_not_delay_hand_off_in_real_time() {
    keep_defaults();
    let mut quorum = TestNodes::start_initialized(5).await;
    let (first, second) = (quorum.ready().await, quorum.ready().await);
    for nth in [0, 3] {
        quorum.0[nth].freeze().unwrap();
    }
    let mut times = Vec::new();
    for _ in 0..5 {
        let guard = first.mutex("m").acquire().await.unwrap();
        let next = waiter(&second.mutex("m"));
        for nth in [1, 2, 4] {
            queued(&quorum.0[nth], "m", 1).await;
        }
        let start = Instant::now();
        assert_eq!(guard.release().await.unwrap(), Release::Released);
        let next = granted("the lock is handed off", SHORT_TIMEOUT, next).await;
        times.push(start.elapsed());
        assert_eq!(next.release().await.unwrap(), Release::Released);
    }
    mostly_within("a hand-off", FAST_LIMIT, &times);
}

#[tokio::test(flavor = "multi_thread")]
async fn renewals_survive_a_hung_node() {
    keep_defaults();
    let mut quorum = TestNodes::start_initialized(3).await;
    let locks = quorum.ready().await;
    let guards = acquire_many(&locks, SAFE_LEASE, 50).await;
    eventually("all are renewed", LONG, || guards.iter().all(|guard| guard.renewals() >= 1)).await;
    quorum.0[0].freeze().unwrap();
    // Wait for two more renewals, because the first may have begun before the node hung.
    let before: Vec<_> = guards.iter().map(Guard::renewals).collect();
    eventually("all are renewed again", LONG, || {
        for guard in guards.iter() {
            guard.ensure_held().unwrap();
        }
        guards.iter().zip(&before).all(|(guard, before)| guard.renewals() >= before + 2)
    })
    .await;
}

/// An acquire returns once a majority has granted it. Grants that arrive later still count towards the hold's quorum.
#[tokio::test(flavor = "multi_thread")]
async fn hold_survives_node_hanging_right_after_acquire() {
    keep_defaults();
    let lost = join_all((0..3).map(|nth| async move {
        let mut quorum = TestNodes::start_initialized(3).await;
        let locks = quorum.ready().await;
        let guards = acquire_many(&locks, SAFE_LEASE, 10).await;
        for index in 0..10 {
            quorum.held_on(&format!("m{index}"), 3).await;
        }
        quorum.0[nth].freeze().unwrap();
        // The first renewal finds out which nodes have the hold.
        let settled = |guard: &Guard| guard.renewals() > 0 || guard.ensure_held().is_err();
        eventually("all are renewed, or lost", LONG, || guards.iter().all(settled)).await;
        guards.iter().filter(|guard| guard.ensure_held().is_err()).count()
    }))
    .await;
    // Each acquire returns with the grants of two nodes. So if late grants didn't count, 20 of the 30 holds would be
    // lost. The limit is not 0, because on a busy machine a grant can come too late.
    assert!(lost.iter().sum::<usize>() <= 5, "holds lost despite a majority, out of 10 for each hung node: {lost:?}");
}

async fn acquire_many(locks: &Locks, lease: Duration, count: usize) -> Vec<Guard> {
    let mut guards = Vec::new();
    for nth in 0..count {
        guards.push(locks.mutex(format!("m{nth}")).lease(lease).acquire().await.unwrap());
    }
    guards
}

/// The node replies, but late.
#[tokio::test(flavor = "multi_thread")]
async fn slow_node_delays_nothing_and_its_late_grant_is_released_in_real_time() {
    let quorum = TestNodes::start_initialized(3).await;
    let slow = Proxy::in_front_of(quorum.0[2].port()).unwrap();
    let ports = quorum.ports();
    let nodes = [ports[0], ports[1], slow.port()];
    let locks = quorum_locks(redlock(nodes.map(at)));
    locks.check().await.unwrap();
    slow.delay(FAST_LIMIT, FAST_LIMIT);
    let mut times = Vec::new();
    for _ in 0..5 {
        let start = Instant::now();
        let guard = locks.mutex("m").acquire().await.unwrap();
        assert_eq!(guard.release().await.unwrap(), Release::Released);
        times.push(start.elapsed());
    }
    mostly_within("an acquire and its release", FAST_LIMIT, &times);
    slow.delay(Duration::ZERO, Duration::ZERO);
    // The delayed acquire arrives before the delayed release.
    tokio::time::sleep(FAST_LIMIT * 2).await;
    quorum.nothing_left(LONG / 2).await;
    slow.requests(Flow::Pass);
}

/// The connections to a majority stay open but fall silent. New connections work.
#[tokio::test(flavor = "multi_thread")]
async fn connections_that_fall_silent_are_replaced_in_real_time() {
    keep_defaults();
    let quorum = TestNodes::start_initialized(3).await;
    let proxies = quorum.proxies();
    let locks = proxies.ready().await;
    let held = locks.mutex("held").lease(SAFE_LEASE).acquire().await.unwrap();
    proxies.0[..2].iter().for_each(Proxy::stall_existing);
    let start = Instant::now();
    while locks.mutex("free").try_acquire().await.is_err() {
        assert!(start.elapsed() < SHORT_TIMEOUT, "{:?}", start.elapsed());
    }
    println!("works again after {:?}", start.elapsed());
    let before = held.renewals();
    eventually("the hold is renewed", LONG, || held.renewals() > before || held.ensure_held().is_err()).await;
    assert_eq!(held.release().await.unwrap(), Release::Released);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it starts three servers"]
async fn hung_membership_check_does_not_block_other_nodes() {
    keep_defaults();
    let mut quorum = TestNodes::start_initialized(3).await;
    let locks =
        Locks::builder(RedlockBackend::new(quorum.redlock()).unwrap()).clock(Arc::new(NoTimeouts::default())).build();
    locks.check().await.unwrap();
    quorum.0[0].freeze().unwrap();
    let before = scripts_run(&quorum.0[2]);
    tokio::spawn(async move { locks.check().await });
    eventually("the last node is checked", SHORT_TIMEOUT, || scripts_run(&quorum.0[2]) > before).await;
}
