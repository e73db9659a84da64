//! Regression tests.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use pilotman_core::{ErrorKind, HoldState};
use pilotman_redis::RedisNode;
use pilotman_testkit::servers::redis::{Cluster, Node, Reply};

use crate::common::{LONG, SAFE_LEASE, assert_error, at, eventually, ms, run_isolated, within};
use crate::redlock::quorum::{TestNodes, quorum_locks, redlock, start};

/// One node's clock is behind from the start. Whichever nodes a client reaches, the client must neither treat that
/// clock as stepped nor use it as the median time.
#[tokio::test(flavor = "multi_thread")]
async fn clock_that_was_always_behind_causes_no_quarantine() {
    let nodes = TestNodes(start(3, |_| Node::start_with_clock(&[]).unwrap()));
    nodes.0[0].step_clock(-2).unwrap();
    let quorum = nodes.initialize().await;
    let existing_client = quorum.ready().await;
    for _ in 0..3 {
        let proxies = quorum.proxies();
        proxies.cut(2);
        let partitioned_client = proxies.locks();
        for locks in [&quorum.ready().await, &partitioned_client, &existing_client] {
            let guard = within("the lock is free", LONG, locks.mutex("m").acquire()).await.unwrap();
            guard.release().await.unwrap();
        }
    }
}

/// Under load with a node down, retried releases crowded out the renewals.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: load for three leases"]
async fn load_with_a_node_down_loses_no_hold_in_real_time() {
    if !run_isolated(module_path!(), "load_with_a_node_down_loses_no_hold_in_real_time") {
        return;
    }
    const LEASE: Duration = Duration::from_millis(3000);
    let mut quorum = TestNodes::start_initialized(3).await;
    let locks = quorum.ready().await;
    quorum.0[2].kill().unwrap();
    let held = locks.mutex("held").lease(LEASE).acquire().await.unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let tasks: Vec<_> = (0..16)
        .map(|task| {
            let (locks, stop) = (locks.clone(), stop.clone());
            tokio::spawn(async move {
                let mut pairs = 0;
                while !stop.load(Ordering::Relaxed) {
                    let guard = locks.mutex(format!("m{task}")).acquire().await.unwrap();
                    guard.release().await.unwrap();
                    pairs += 1;
                }
                pairs
            })
        })
        .collect();
    let start = Instant::now();
    while start.elapsed() < LEASE * 3 {
        assert_ne!(held.state(), HoldState::Lost, "after {:?}", start.elapsed());
        tokio::time::sleep(ms(20)).await;
    }
    stop.store(true, Ordering::Relaxed);
    for task in tasks {
        assert!(within("the task ends", LONG, task).await.unwrap() > 0);
    }
    assert!(held.renewals() > 3, "{}", held.renewals());
}

/// A client that has quarantine disabled must not end a node's quarantine for other clients.
#[tokio::test(flavor = "multi_thread")]
async fn disabling_quarantine_does_not_affect_other_clients() {
    let mut quorum = TestNodes::start_initialized(3).await;
    for node in &mut quorum.0[..2] {
        node.restart().unwrap();
    }
    let refused = async || {
        let locks = quorum.locks();
        // On a busy machine, connecting may take longer than one attempt.
        let _ = locks.check().await;
        locks.mutex("m").try_acquire().await.unwrap_err()
    };
    assert_error(&refused().await, ErrorKind::NoQuorum, &["quarantined"]);
    let without_quarantine = quorum_locks(quorum.redlock().quarantine(false));
    let guard = without_quarantine.mutex("m").try_acquire().await.unwrap().expect("this client ignores the quarantine");
    guard.release().await.unwrap();
    assert_error(&refused().await, ErrorKind::NoQuorum, &["quarantined"]);
}

/// A flushed node rejoins the quorum, and renewals restore the hold on it even if there are no new acquires.
#[tokio::test(flavor = "multi_thread")]
async fn renewals_restore_hold_on_a_flushed_node() {
    let quorum = TestNodes::start_initialized(3).await;
    let locks = quorum.ready().await;
    let guard = locks.mutex("m").lease(SAFE_LEASE).acquire().await.unwrap();
    quorum.held_on("m", 3).await;
    eventually("the hold is renewed", LONG, || guard.renewals() >= 1).await;
    quorum.0[1].cli(&["FLUSHALL"]).unwrap();
    quorum.held_on("m", 3).await;
    guard.ensure_held().unwrap();
}

/// The quorum's three nodes are a Redis Cluster and two single servers, one of which is down. A cluster has no single
/// clock, so the remaining server's clock must suffice.
#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_and_one_of_two_servers_are_a_quorum() {
    let cluster = Cluster::start(&[]).unwrap();
    let url = cluster.url();
    let hosts = url.trim_start_matches("redis-cluster://").split(['/', '?']).next().unwrap_or_default();
    let mut quorum = TestNodes::start(2);
    let nodes = |quorum: &TestNodes| {
        let cluster = RedisNode::cluster(hosts.split(',')).unwrap();
        redlock(std::iter::once(cluster).chain(quorum.ports().into_iter().map(at)))
    };
    quorum.initialize_with(nodes(&quorum)).await;
    quorum.0[1].kill().unwrap();
    let locks = quorum_locks(nodes(&quorum));
    let guard = within("the lock is free", LONG, locks.mutex("m").acquire()).await.unwrap();
    assert_eq!(guard.votes().unwrap().granted(), 2);
}

/// A corrupt membership record counts as a loss of data, and the node recovers.
#[tokio::test(flavor = "multi_thread")]
async fn corrupt_membership_record_is_rewritten() {
    let quorum = TestNodes::start_initialized(3).await;
    let locks = quorum.ready().await;
    quorum.0[0].cli(&["SET", "pilotman:quorum", "garbage"]).unwrap();
    let record = || quorum.0[0].cli(&["GET", "pilotman:quorum"]).unwrap();
    let start = Instant::now();
    while !record().text().is_some_and(|record| record.starts_with("test/3|")) {
        assert!(start.elapsed() < LONG, "{:?}", record());
        let guard = within("two nodes are enough", LONG, locks.mutex("m").acquire()).await.unwrap();
        guard.release().await.unwrap();
    }
}

/// An oversized token counter disables only the node that stores it.
#[tokio::test(flavor = "multi_thread")]
async fn oversized_counter_does_not_spread() {
    let quorum = TestNodes::start_initialized(3).await;
    let locks = quorum.ready().await;
    let key = "pilotman:quorum:token:mutex:{m}";
    assert_eq!(quorum.0[0].cli(&["SET", key, "9007199254740990"]).unwrap(), Reply::Text("OK".to_owned()));
    let mut last = 0;
    for _ in 0..3 {
        let guard = within("two nodes are enough", LONG, locks.mutex("m").acquire()).await.unwrap();
        let token = guard.token().unwrap();
        assert!(token > last && token < 9_000_000_000_000_000, "{token}");
        last = token;
        guard.release().await.unwrap();
    }
}

/// New holds that are missing from one node are renewed early, in one batch (a follow-up renewal). Each hold must keep
/// its own lease.
#[tokio::test(flavor = "multi_thread")]
async fn follow_up_keeps_the_lease_of_each_hold() {
    let quorum = TestNodes::start_initialized(3).await;
    let locks = quorum.ready().await;
    let leases = [20_000, 60_000].repeat(5);
    let name = |nth: usize| format!("m{nth}");
    for nth in 0..leases.len() {
        quorum.0[2].cli(&["SET", &name(nth), "theirs", "PX", "60000"]).unwrap();
    }
    let mutexes: Vec<_> =
        leases.iter().enumerate().map(|(nth, lease)| locks.mutex(name(nth)).lease(ms(*lease))).collect();
    let _guards = futures_util::future::join_all(mutexes.iter().map(|mutex| mutex.try_acquire())).await;
    for (nth, lease) in leases.into_iter().enumerate() {
        crate::redlock::quorum::queued(&quorum.0[2], &name(nth), 1).await;
        let left = quorum.0[0].cli(&["PTTL", &name(nth)]).unwrap().integer().unwrap();
        assert!(left > 0 && (left > 20_000) == (lease > 20_000), "{left} ms are left of {lease}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it starts three servers"]
async fn reading_a_record_reports_a_configuration_error() {
    let quorum = TestNodes::start_initialized(3).await;
    let locks = quorum_locks(quorum.redlock().name("another"));
    let error = locks.election("e").leader().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["another set of nodes"]);
}
