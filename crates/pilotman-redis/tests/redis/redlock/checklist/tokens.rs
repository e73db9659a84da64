//! Tests that fencing tokens strictly increase, whichever nodes grant them and whatever data is lost.

use std::time::Duration;

use pilotman_core::Locks;
use pilotman_redis::Redlock;
use pilotman_testkit::servers::redis::{Replicated, Reply};

use crate::common::{LONG, at, ms, replica_set, within};
use crate::redlock::quorum::{TestNodes, detach, quorum_locks};

/// Short, because a node that lost its data is quarantined for this long.
const LONGEST_LEASE: Duration = Duration::from_millis(600);

/// Takes a mutex, a read lock and a write lock once each. Each token must exceed all earlier tokens of its lock:
/// `last[0]` tracks the mutex, and `last[1]` the reader-writer lock.
async fn assert_tokens_increase(locks: &Locks, last: &mut [u64; 3]) {
    let (rw, mutex) = (locks.rw_lock("rw"), locks.mutex("m"));
    for (lock, nth) in [(&*mutex, 0), (rw.reader(), 1), (rw.writer(), 1)] {
        // A lease of `LONGEST_LEASE` gives the nodes 75 ms (an eighth of it) to reply. A busy machine can take longer.
        let acquire = async {
            loop {
                match lock.fenced().unwrap().acquire().await {
                    Ok(guard) => break guard,
                    Err(error) => assert!(error.is_retryable(), "{error}"),
                }
                tokio::time::sleep(ms(10)).await;
            }
        };
        let guard = within("a lock", LONG, acquire).await;
        assert!(guard.token() > last[nth], "{} after {}", guard.token(), last[nth]);
        last[nth] = guard.token();
        if let Err(error) = guard.release().await {
            assert!(error.is_retryable(), "{error}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_increase_across_restarts_without_persistence() {
    let mut quorum = TestNodes::start(3);
    let redlock = quorum.redlock().longest_lease(LONGEST_LEASE);
    quorum.initialize_with(redlock.clone()).await;
    let locks = quorum_locks(redlock.clone());
    let mut last = [0; 3];
    for node in &mut quorum.0[..3] {
        assert_tokens_increase(&locks, &mut last).await;
        node.restart().unwrap();
        assert_tokens_increase(&locks, &mut last).await;
        assert_tokens_increase(&quorum_locks(redlock.clone()), &mut last).await;
    }
    // Restart all nodes, so that no counter survives.
    quorum.0.iter_mut().for_each(|node| node.restart().unwrap());
    assert_tokens_increase(&locks, &mut last).await;
    assert_tokens_increase(&quorum_locks(redlock), &mut last).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_increase_across_a_failover_that_loses_the_latest_tokens() {
    let mut set = Replicated::start(1, &[]).unwrap();
    let quorum = TestNodes::start(2);
    let ports = [set.primary.port(), set.replicas[0].port()];
    let nodes = || quorum.ports().into_iter().map(at).chain([replica_set(&ports)]);
    let redlock = || Redlock::new(nodes()).name("test").longest_lease(LONGEST_LEASE);
    let locks = quorum_locks(redlock());
    locks.check().await.unwrap();
    let mut last = [0; 3];
    assert_tokens_increase(&locks, &mut last).await;
    let _unresponsive_primary = detach(&set.replicas[0]);
    assert_tokens_increase(&locks, &mut last).await;
    set.primary.kill().unwrap();
    set.promote(0).unwrap();
    assert_tokens_increase(&locks, &mut last).await;
    assert_tokens_increase(&quorum_locks(redlock()), &mut last).await;
}

/// Each round uses a different majority, and two clients alternate.
#[tokio::test(flavor = "multi_thread")]
async fn tokens_increase_across_quorum_rotation() {
    let quorum = TestNodes::start_initialized(5).await;
    let proxies = [quorum.proxies(), quorum.proxies()];
    let clients = [proxies[0].ready().await, proxies[1].ready().await];
    let mut last = [0; 3];
    for round in 0..15 {
        let (proxies, locks) = (&proxies[round % 2], &clients[round % 2]);
        let cut_off = [round % 5, (round * 2 + 1) % 5];
        for node in cut_off {
            proxies.cut(node);
        }
        assert_tokens_increase(locks, &mut last).await;
        for node in cut_off {
            proxies.0[node].accept_again().unwrap();
        }
    }
    assert_tokens_increase(&quorum.locks(), &mut last).await;
}

/// One node's counter is far ahead. Clients that can't reach that node still get larger tokens.
#[tokio::test(flavor = "multi_thread")]
async fn tokens_increase_when_one_counter_is_far_ahead() {
    let quorum = TestNodes::start_initialized(3).await;
    let proxies = quorum.proxies();
    let (all, without_node_0) = (quorum.ready().await, proxies.ready().await);
    let mut last = [0; 3];
    assert_tokens_increase(&all, &mut last).await;
    let counter = "pilotman:quorum:token:mutex:{m}";
    // Only a majority is certain to have the token.
    let counters = quorum.0.iter().filter_map(|node| node.cli(&["GET", counter]).unwrap().integer());
    assert!(counters.filter(|counter| counter.unsigned_abs() >= last[0]).count() >= 2, "no majority has the counter");
    let ahead = last[0] + 3_600_000_000;
    for node in &quorum.0 {
        // The other nodes are behind, so the client must raise a majority of the counters before it returns the token.
        let token = if node.port() == quorum.0[0].port() { ahead } else { last[0] };
        assert_eq!(node.cli(&["SET", counter, &token.to_string()]).unwrap(), Reply::Text("OK".to_owned()));
    }
    for _ in 0..10 {
        let before = last;
        assert_tokens_increase(&all, &mut last).await;
        proxies.cut(0);
        assert_tokens_increase(&without_node_0, &mut last).await;
        proxies.0[0].accept_again().unwrap();
        assert!(last[0] > before[0] + 1);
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
