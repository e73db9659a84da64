//! The nodes of a quorum take notes too. `notes.rs` runs each layout on a quorum of one node.

use std::num::NonZeroU32;

use futures_util::future::{join_all, try_join_all};
use pilotman_core::{Locks, LossReason, Primitive, Release};
use pilotman_testkit::servers::redis::{Cluster, Node};

use super::evict_all;
use crate::common::setups::{cache, user_without_info, without_info};
use crate::common::*;
use crate::redlock::history::History;
use crate::redlock::quorum::{self, TestNodes, checked, quorum_locks, redlock};

async fn three_caches() -> TestNodes {
    TestNodes(quorum::start(3, |_| Node::start(&cache("volatile-lru")).unwrap())).initialize().await
}

async fn is_free(locks: &Locks, name: &str) -> bool {
    locks.mutex(name).try_acquire().await.unwrap().is_some()
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_that_all_nodes_evict_stays_held_until_its_holder_has_stopped() {
    let nodes = three_caches().await;
    let guard = nodes.ready().await.mutex("m").lease(SAFE_LEASE).acquire().await.unwrap();
    nodes.granted_by_all(&guard).await;
    for node in &nodes.0 {
        node.cli(&["DEL", "m"]).unwrap();
    }
    let rival = nodes.ready().await;
    assert!(!is_free(&rival, "m").await, "two holders");
    assert_eq!(within("the holder notices", LONG, guard.lost()).await, LossReason::Gone);
    assert!(is_kept_out(waiter(&rival.mutex("m"))).await, "the rival starts before the holder has stopped");

    let waiting = waiter(&rival.mutex("m"));
    drop(guard);
    granted("the notes end with the guard", ms(4000), waiting).await.release().await.unwrap();
    nodes.nothing_left(SHORT_TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn eviction_on_one_node_of_a_bare_majority_lets_no_rival_in() {
    let nodes = three_caches().await;
    let proxies = nodes.proxies();
    let holder = proxies.ready().await;
    proxies.cut(2);
    let _guard = holder.mutex("m").acquire().await.unwrap();
    evict_all(&nodes.0[0]);
    assert!(!is_free(&nodes.ready().await, "m").await, "two holders");
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_survives_an_eviction_on_one_node_and_gets_it_back_before_a_waiter() {
    let nodes = three_caches().await;
    let guard = nodes.ready().await.mutex("m").lease(SAFE_LEASE).acquire().await.unwrap();
    nodes.granted_by_all(&guard).await;
    let waiting = waiter(&nodes.ready().await.mutex("m"));
    quorum::queued(&nodes.0[0], "m", 1).await;
    let value = |index: usize| nodes.0[index].cli(&["GET", "m"]).unwrap();
    nodes.0[0].cli(&["DEL", "m"]).unwrap();
    eventually("the node has the hold again", LONG, || value(0) == value(1)).await;
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    granted("the lock is handed off", LONG, waiting).await.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_that_the_holder_adds_to_a_node_has_a_note() {
    let nodes = three_caches().await;
    let guard = nodes.ready().await.mutex("m").lease(SAFE_LEASE).acquire().await.unwrap();
    nodes.granted_by_all(&guard).await;
    nodes.0[0].cli(&["DEL", "m", "pilotman:notes"]).unwrap();
    nodes.held_on("m", 3).await;
    assert_eq!(nodes.0[0].cli(&["HEXISTS", "pilotman:notes", "m"]).unwrap().integer(), Some(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn single_calls_and_batches_write_notes_and_respect_them() {
    let nodes = TestNodes(vec![Node::start(&cache("volatile-lru")).unwrap()]).initialize().await;
    let [holder, rival] = [nodes.ready().await, nodes.ready().await];
    for count in [1, 40] {
        let acquire_all = async |locks: &Locks| {
            try_join_all((0..count).map(async |nth| locks.mutex(format!("m{nth}")).try_acquire().await)).await.unwrap()
        };
        let guards = acquire_all(&holder).await;
        evict_all(&nodes.0[0]);
        assert!(acquire_all(&rival).await.iter().all(Option::is_none), "two holders");
        try_join_all(guards.into_iter().map(|guard| guard.unwrap().release())).await.unwrap();

        let guards = acquire_all(&rival).await;
        try_join_all(guards.into_iter().map(|guard| guard.unwrap().release())).await.unwrap();
        nodes.nothing_left(SHORT_TIMEOUT).await;
    }
}

/// Under contention, votes are split and grants pass between waiters. A note that stayed would block a node.
#[tokio::test(flavor = "multi_thread")]
async fn busy_lock_leaves_no_note() {
    let nodes = three_caches().await;
    let history = History::default();
    let client = async |name: usize| {
        let mutex = nodes.ready().await.mutex("m");
        for _ in 0..30 {
            let guard = within("the lock passes on", LONG, mutex.acquire()).await.unwrap();
            assert!(history.acquired(&name.to_string(), &guard).hold_for(ms(1)).await);
            guard.release().await.unwrap();
        }
    };
    join_all((0..6).map(client)).await;
    history.check();
    nodes.nothing_left(SHORT_TIMEOUT).await;
}

/// A client that knows that the node evicts nothing would never remove a note.
#[tokio::test(flavor = "multi_thread")]
async fn hand_off_to_a_waiter_without_notes_writes_none() {
    let node = Node::start(&user_without_info()).unwrap();
    let client = async |options| checked(quorum_locks(redlock([options]).quarantine(false))).await;
    let with_notes = client(without_info(at(node.port()))).await;
    let first = with_notes.mutex("m").acquire().await.unwrap();
    assert_eq!(node.cli(&["EXISTS", "pilotman:notes"]).unwrap().integer(), Some(1));
    let waiting = waiter(&client(at(node.port())).await.mutex("m"));
    quorum::queued(&node, "m", 1).await;
    first.release().await.unwrap();
    granted("the lock is handed off", LONG, waiting).await.release().await.unwrap();
    assert!(is_free(&with_notes, "m").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn notes_work_on_a_node_that_is_a_cluster() {
    let cluster = Cluster::start(&[&cache("volatile-lru")[..], &["--cluster-node-timeout", "15000"]].concat()).unwrap();
    let owner = &cluster.nodes[cluster.owner(cluster.slot("m").unwrap()).unwrap()];
    let client = async || checked(quorum_locks(redlock([cluster_at(owner.port())]).semaphores(true))).await;
    let [holder, rival] = [client().await, client().await];
    for primitive in [Primitive::Mutex, Primitive::Write, Primitive::Permit(NonZeroU32::MIN)] {
        let guard = holder.lock("m", primitive).try_acquire().await.unwrap().unwrap();
        owner.cli(&["DEL", &holder.physical_name("m", primitive).unwrap()]).unwrap();
        assert!(rival.lock("m", primitive).try_acquire().await.unwrap().is_none(), "{primitive}");
        assert_eq!(guard.release().await.unwrap(), Release::AlreadyLost(LossReason::Gone));
        assert!(rival.lock("m", primitive).try_acquire().await.unwrap().is_some(), "{primitive}");
    }
}
