//! Tests that `lost()` completes before another client can acquire.

use std::time::{Duration, Instant};

use pilotman_core::{HoldState, LossReason};
use pilotman_redis::Redlock;
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::Flow;
use pilotman_testkit::servers::redis::Replicated;

use crate::common::{LONG, at, eventually, ms, replica_set, waiter, within};
use crate::redlock::faults::{LEASE, LONGEST_LEASE, Rival};
use crate::redlock::history::History;
use crate::redlock::quorum::{TestNodes, detach, quorum_locks};

/// The holder is cut off from all nodes, as if it were stopped, while others wait.
#[tokio::test(flavor = "multi_thread")]
async fn cut_off_holder_learns_of_its_loss_before_the_next_grant() {
    const LEASE: Duration = Duration::from_secs(3);
    let quorum = TestNodes::start_initialized(3).await;
    let proxies = quorum.proxies();
    let (hung, others) = (proxies.ready().await, quorum.ready().await);
    let history = History::default();
    let guard = hung.mutex("m").lease(LEASE).acquire().await.unwrap();
    let tracker = history.acquired("the hung client", &guard);
    let next = waiter(&others.mutex("m"));
    eventually("the hold is renewed", LONG, || guard.renewals() > 0).await;
    for proxy in &proxies.0 {
        proxy.requests(Flow::Hold);
    }
    let tracking = tokio::spawn(async move { tracker.hold_for(LONG).await });
    let reason = within("its own clock reports the loss", LONG, guard.lost()).await;
    assert_eq!(reason, LossReason::Expired);
    let next = within("the waiter acquires", LONG, next).await.unwrap().unwrap();
    history.acquired("the next one", &next).considers_held();
    assert!(!tracking.await.unwrap());
    history.check();
}

/// All nodes hang for longer than the lease, and then resume.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: several leases have to pass"]
async fn hold_stays_lost_after_hung_nodes_resume_in_real_time() {
    const LEASE: Duration = Duration::from_secs(2);
    keep_defaults();
    let mut quorum = TestNodes::start_initialized(3).await;
    let (locks, others) = (quorum.ready().await, quorum.ready().await);
    let history = History::default();
    let guard = locks.mutex("m").lease(LEASE).acquire().await.unwrap();
    let tracker = history.acquired("the holder", &guard);
    let next = waiter(&others.mutex("m").lease(LEASE));
    tokio::time::sleep(ms(300)).await;
    quorum.0.iter_mut().for_each(|node| node.freeze().unwrap());
    let start = Instant::now();
    assert!(!tracker.hold_for(LEASE * 3).await, "the hold expires by the holder's clock");
    assert!(start.elapsed() <= LEASE * 2, "{:?}", start.elapsed());
    quorum.0.iter_mut().for_each(|node| node.thaw().unwrap());
    let next = within("the waiter acquires", LONG, next).await.unwrap().unwrap();
    history.acquired("the next one", &next).considers_held();
    let start = Instant::now();
    while start.elapsed() < ms(1000) {
        assert_eq!(guard.state(), HoldState::Lost);
        tokio::time::sleep(ms(10)).await;
    }
    history.check();
}

/// A hold that all three nodes have granted survives when one node at a time loses its data.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: each node in turn loses the hold, and renewals restore it"]
async fn hold_on_all_nodes_survives_one_emptied_node() {
    const LEASE: Duration = Duration::from_secs(6);
    let mut quorum = TestNodes::with_clocks(3).await;
    let (locks, rival) = (quorum.ready().await, quorum.ready().await);
    let history = History::default();
    let guard = locks.mutex("m").lease(LEASE).acquire().await.unwrap();
    let tracker = history.acquired("the holder", &guard);
    quorum.held_on("m", 3).await;
    eventually("renewed, so that all three count", LONG, || guard.renewals() >= 1).await;
    let rivals = [
        Rival::start("a rival", &history, move || rival.clone()),
        Rival::start("a new rival", &history, {
            let redlock = quorum.redlock();
            move || quorum_locks(redlock.clone())
        }),
    ];
    quorum.0[0].restart().unwrap();
    let wait_for_renewals = || {
        let before = guard.renewals();
        let guard = &guard;
        eventually("renewed", LONG, move || {
            guard.ensure_held().unwrap();
            guard.renewals() >= before + 3
        })
    };
    wait_for_renewals().await;
    assert!(tracker.considers_held());
    quorum.0[1].cli(&["FLUSHALL"]).unwrap();
    wait_for_renewals().await;
    assert!(tracker.considers_held());
    quorum.0[2].step_clock(120).unwrap();
    wait_for_renewals().await;
    assert!(tracker.considers_held());
    for rival in rivals {
        rival.stop().await;
    }
    assert_eq!(history.len(), 1, "no rival acquired the lock");
    guard.ensure_held().unwrap();
}

/// A majority loses its data. The next renewal reports the loss, and other clients wait until all leases have ended.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: the longest lease has to pass"]
async fn emptied_majority_is_reported_before_the_next_grant() {
    let mut quorum = TestNodes::start(3);
    let redlock = quorum.redlock().longest_lease(LONGEST_LEASE);
    quorum.initialize_with(redlock.clone()).await;
    let (locks, existing_client) = (quorum_locks(redlock.clone()), quorum_locks(redlock.clone()));
    existing_client.check().await.unwrap();
    let history = History::default();
    let guard = locks.mutex("m").lease(LEASE).acquire().await.unwrap();
    let tracker = history.acquired("the holder", &guard);
    quorum.held_on("m", 3).await;
    let tracking = tokio::spawn(async move { tracker.hold_for(LONG).await });
    for nth in [0, 1] {
        quorum.0[nth].restart().unwrap();
    }
    let rivals = [
        Rival::start("an existing client", &history, move || existing_client.clone()),
        Rival::start("a new one", &history, move || quorum_locks(redlock.clone())),
    ];
    within("the loss is reported", LEASE * 3, guard.lost()).await;
    eventually("a rival acquires the lock", LONG, || history.len() > 1).await;
    for rival in rivals {
        rival.stop().await;
    }
    assert!(!tracking.await.unwrap());
    history.check();
}

/// One node is a primary with a replica. The replica takes over without having received the lock.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: the longest lease has to pass"]
async fn promotion_of_an_empty_replica_lets_no_rival_in() {
    keep_defaults();
    let mut set = Replicated::start(1, &[]).unwrap();
    let quorum = TestNodes::start(2);
    let proxies = quorum.proxies();
    let set_ports = [set.primary.port(), set.replicas[0].port()];
    let redlock = |ports: Vec<u16>| {
        Redlock::new(ports.into_iter().map(at).chain([replica_set(&set_ports)]))
            .name("test")
            .longest_lease(LONGEST_LEASE)
    };
    quorum.initialize_with(redlock(quorum.ports())).await;
    let existing_client = quorum_locks(redlock(quorum.ports()));
    existing_client.check().await.unwrap();
    let locks = quorum_locks(redlock(proxies.0.iter().map(pilotman_testkit::proxy::Proxy::port).collect()));
    locks.check().await.unwrap();
    // From here on, the replica receives nothing.
    set.wait_synced().unwrap();
    let _silent_primary = detach(&set.replicas[0]);
    proxies.cut(1);
    let history = History::default();
    let guard = locks.mutex("m").lease(LEASE).acquire().await.unwrap();
    let tracker = history.acquired("the holder", &guard);
    let tracking = tokio::spawn(async move { tracker.hold_for(LONG).await });
    set.primary.kill().unwrap();
    set.promote(0).unwrap();
    let new_client_options = redlock(quorum.ports());
    let rivals = [
        Rival::start("an existing client", &history, move || existing_client.clone()),
        Rival::start("a new one", &history, move || quorum_locks(new_client_options.clone())),
    ];
    within("the loss is reported", LEASE * 3, guard.lost()).await;
    eventually("a rival acquires the lock", LONG, || history.len() > 1).await;
    for rival in rivals {
        rival.stop().await;
    }
    assert!(!tracking.await.unwrap());
    history.check();
}
