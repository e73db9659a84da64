//! Tests that a node that may have lost locks votes for nobody, even for a client that hasn't seen the fault.

use std::time::Duration;

use futures_util::future::join_all;
use pilotman_core::Locks;
use pilotman_redis::{Redlock, RedlockBackend};
use pilotman_testkit::proxy::Cut;
use pilotman_testkit::wait::until_async;

use crate::common::{SHORT_TIMEOUT, get, is_kept_out, waiter, within};
use crate::redlock::quorum::{Proxies, TestNodes, checked, detach, queued};

const MEMBERSHIP: &str = "pilotman:quorum";

/// Connects a new client, and returns for how long it sets a node aside.
async fn quarantine(redlock: Redlock, node: usize) -> Option<Duration> {
    let backend = RedlockBackend::new(redlock).unwrap();
    let watch = backend.watch();
    let _locks = checked(pilotman_testkit::locks!(backend)).await;
    watch.status().nodes[node].set_aside
}

/// Returns a client that needs the vote of node 1, and has just read the membership records.
async fn dependent_client(proxies: &Proxies) -> Locks {
    let locks = proxies.ready().await;
    proxies.cut(0);
    locks.mutex("first").acquire().await.unwrap().finish().await.unwrap();
    checked(locks).await
}

#[tokio::test]
async fn emptied_node_grants_nothing_to_a_connected_client() {
    for (is_recorded, lock_count) in [(false, 1), (true, 1), (false, 20), (true, 20)] {
        let quorum = TestNodes::start_initialized(3).await;
        let proxies = quorum.proxies();
        let locks = dependent_client(&proxies).await;
        quorum.0[1].cli(&["FLUSHALL"]).unwrap();
        if is_recorded {
            assert!(quarantine(quorum.redlock(), 1).await.is_some());
        }
        for result in
            join_all((0..lock_count).map(async |nth| locks.mutex(format!("m{nth}")).try_acquire().await)).await
        {
            assert!(result.is_err(), "{lock_count} locks, recorded: {is_recorded}: {result:?}");
        }
    }
}

#[tokio::test]
async fn hand_off_of_a_quarantined_node_is_no_vote() {
    let quorum = TestNodes::start_initialized(3).await;
    let holder = quorum.ready().await.mutex("m").acquire().await.unwrap();
    quorum.granted_by_all(&holder).await;
    let proxies = quorum.proxies();
    let waiting = waiter(&dependent_client(&proxies).await.mutex("m"));
    for node in &quorum.0[1..] {
        queued(node, "m", 1).await;
    }
    quorum.0[1].cli(&["DEL", MEMBERSHIP]).unwrap();
    assert!(quarantine(quorum.redlock(), 1).await.is_some());
    holder.finish().await.unwrap();
    assert!(is_kept_out(waiting).await);
}

#[tokio::test]
async fn restarted_node_waits_for_the_longest_lease_of_any_client() {
    const HOUR: Duration = Duration::from_secs(3600);
    let mut quorum = TestNodes::start(1);
    quorum.initialize_with(quorum.redlock().longest_lease(HOUR)).await;
    quorum.0[0].cli(&["SAVE"]).unwrap();
    quorum.0[0].restart().unwrap();
    let left = quarantine(quorum.redlock().longest_lease(HOUR / 60), 0).await;
    assert!(left > Some(HOUR / 2), "{left:?}");
}

/// If all nodes looked unused, a client would lift the quarantine.
#[tokio::test]
async fn nodes_that_are_emptied_in_turn_do_not_count_as_new() {
    let quorum = TestNodes::start_initialized(3).await;
    for (index, node) in quorum.0.iter().enumerate() {
        node.cli(&["FLUSHALL"]).unwrap();
        assert!(quarantine(quorum.redlock(), index).await.is_some(), "node {index} votes at once");
        // Move the end of the quarantine into the past.
        let record = get(node, MEMBERSHIP).unwrap();
        let mut fields: Vec<_> = record.split('|').collect();
        fields[2] = "1";
        node.cli(&["SET", MEMBERSHIP, &fields.join("|")]).unwrap();
    }
}

/// The server keeps its run id, so a new client can't see the promotion by itself.
#[tokio::test]
async fn new_client_learns_of_a_promotion_that_another_has_seen() {
    let quorum = TestNodes::start_initialized(1).await;
    let proxies = quorum.proxies();
    let witness = proxies.ready().await;
    let _primary = detach(&quorum.0[0]);
    quorum.0[0].cli(&["REPLICAOF", "NO", "ONE"]).unwrap();
    proxies.0[0].cut(Cut::Reset);
    let _witness = checked(witness).await;
    let recorded = until_async("a quarantine", async || quarantine(quorum.redlock(), 0).await.is_some());
    within("a new client sets the node aside", SHORT_TIMEOUT, recorded).await;
}
