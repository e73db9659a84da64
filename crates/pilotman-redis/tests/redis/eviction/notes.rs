//! A hold whose key was evicted still counts, because it has a note.

use futures_util::future::try_join_all;
use pilotman_core::{LockOptions, Locks, LossReason, Primitive, Release};
use pilotman_testkit::servers::redis::{Cluster, Node};

use super::evict_all;
use crate::common::layouts::{on_all_layouts, on_one_server};
use crate::common::setups::{cache, on_each_version, user_without_info, without_info};
use crate::common::*;

fn start_cache() -> Node {
    Node::start(&cache("volatile-lru")).unwrap()
}

async fn is_free(locks: &Locks, name: &str) -> bool {
    locks.mutex(name).try_acquire().await.unwrap().is_some()
}

#[test]
fn each_kind_of_lock_stays_held_until_its_holder_has_stopped() {
    on_all_layouts(&cache("volatile-lru"), async |layout, node| {
        let guard = layout.lock(node.port()).lease(SAFE_LEASE).try_acquire().await.unwrap().unwrap();
        evict_all(node);
        let rival = layout.rival(node.port());
        assert!(rival.try_acquire().await.unwrap().is_none(), "{layout:?} has two holders");
        let waiting = waiter(&rival);
        assert_eq!(within("the holder notices", LONG, guard.lost()).await, LossReason::Gone);
        assert!(!waiting.is_finished(), "{layout:?} has two holders");
        drop(guard);
        granted("the note ends with the guard", ms(4000), waiting).await.release().await.unwrap();
        nothing_left(node, SHORT_TIMEOUT).await;
    });
}

#[test]
fn renewal_moves_the_note_in_real_time() {
    on_all_layouts(&cache("volatile-lru"), async |layout, node| {
        let guard = layout.lock(node.port()).lease(ms(3000)).acquire().await.unwrap();
        eventually("the first lease is over", LONG, || guard.renewals() >= 4).await;
        layout.evict(node);
        assert!(layout.rival(node.port()).try_acquire().await.unwrap().is_none(), "{layout:?} has two holders");
    });
}

/// With a lease of 3 s, a hand-off grants the whole lease, so no renewal follows at once.
#[test]
fn hand_off_writes_the_note_of_the_next_holder_in_real_time() {
    on_all_layouts(&cache("volatile-lru"), async |layout, node| {
        if !layout.has_queue() {
            return;
        }
        let first = layout.rival(node.port()).acquire().await.unwrap();
        let waiting = layout.enqueue(node, &layout.lock(node.port()).lease(ms(3000))).await;
        first.release().await.unwrap();
        layout.evict(node);
        assert!(layout.rival(node.port()).try_acquire().await.unwrap().is_none(), "{layout:?} has two holders");
        drop(waiting);
    });
}

#[test]
fn all_ways_to_acquire_a_mutex_write_a_note_and_respect_one() {
    on_each_version(async |version| {
        let node = Node::start_version(version, &[&cache("volatile-ttl")[..], &user_without_info()].concat()).unwrap();
        let mut without_token = LockOptions::default().operation_timeout(LONG);
        without_token.without_token = true;
        let clients = || {
            [
                locks_at(node.port()),
                locks_at(node.port()).with_options(without_token.clone()),
                locks(without_info(at(node.port()))),
            ]
        };
        for (holder, rival) in clients().into_iter().zip(clients()) {
            holder.check().await.unwrap();
            rival.check().await.unwrap();
            // One call goes alone, and many share batches.
            for count in [1, 40] {
                let acquire_all = async |locks: &Locks| {
                    try_join_all((0..count).map(async |nth| locks.mutex(format!("m{nth}")).try_acquire().await)).await
                };
                let guards = acquire_all(&holder).await.unwrap();
                evict_all(&node);
                assert!(acquire_all(&rival).await.unwrap().iter().all(Option::is_none), "two holders");
                try_join_all(guards.into_iter().map(|guard| guard.unwrap().release())).await.unwrap();

                let guards = acquire_all(&rival).await.unwrap();
                try_join_all(guards.into_iter().map(|guard| guard.unwrap().release())).await.unwrap();
                nothing_left(&node, SHORT_TIMEOUT).await;
            }
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn notes_work_in_a_cluster() {
    let cluster = Cluster::start(&[&cache("volatile-lru")[..], &["--cluster-node-timeout", "15000"]].concat()).unwrap();
    let owner = &cluster.nodes[cluster.owner(cluster.slot("m").unwrap()).unwrap()];
    let [holder, rival] = [(); 2].map(|()| locks(cluster_at(owner.port())));
    for primitive in [Primitive::Mutex, Primitive::Write] {
        let guard = holder.lock("m", primitive).acquire().await.unwrap();
        owner.cli(&["DEL", &holder.physical_name("m", primitive).unwrap()]).unwrap();
        assert!(rival.lock("m", primitive).try_acquire().await.unwrap().is_none());
        assert_eq!(guard.release().await.unwrap(), Release::AlreadyLost(LossReason::Gone));
        assert!(rival.lock("m", primitive).try_acquire().await.unwrap().is_some());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn departing_waiter_hands_no_evicted_lock_to_the_next() {
    let node = start_cache();
    let _guard = locks_at(node.port()).mutex("m").acquire().await.unwrap();
    let first = waiter(&locks_at(node.port()).mutex("m"));
    queued(&node, "m", 1).await;
    let second = waiter(&locks_at(node.port()).mutex("m"));
    queued(&node, "m", 2).await;
    node.cli(&["DEL", "m"]).unwrap();
    first.abort();
    let count = || node.cli(&["ZCARD", "pilotman:queue:mutex:{m}"]).unwrap().integer();
    eventually("the first waiter has left", LONG, || count() < Some(2)).await;
    assert!(is_kept_out(second).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn late_release_leaves_the_note_of_the_next_holder() {
    let node = start_cache();
    let [first, second, third] = [(); 3].map(|()| locks_at(node.port()));
    let broken = first.mutex("m").acquire().await.unwrap();
    node.cli(&["DEL", "m", "pilotman:notes"]).unwrap();
    let _next = second.mutex("m").acquire().await.unwrap();
    node.cli(&["DEL", "m"]).unwrap();
    broken.release().await.unwrap();
    assert!(!is_free(&third, "m").await);
}

#[test]
fn operator_sees_and_removes_a_note_without_a_key() {
    on_all_layouts(&cache("volatile-lru"), async |layout, node| {
        let guard = layout.hold(node).await;
        evict_all(node);
        let operator = layout.client(at(node.port()));
        let holders = operator.inspect("m", layout.primitive).await.unwrap().holders;
        assert_eq!(Vec::from_iter(holders.iter().map(|holder| holder.owner_id.clone())), [Some(guard.owner_id())]);
        if layout.is_mutex() {
            assert_eq!(operator.list().await.unwrap().len(), 1);
        }
        assert_eq!(operator.force_release("m", layout.primitive).await.unwrap().len(), 1);
        assert!(layout.rival(node.port()).try_acquire().await.unwrap().is_some(), "{layout:?}");
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn detached_hold_keeps_its_note_for_its_whole_lease() {
    let node = start_cache();
    let [holder, other] = [(); 2].map(|()| locks_at(node.port()));
    let guard = holder.mutex("m").lease(ms(3000)).acquire().await.unwrap();
    let id = guard.detach(ms(3_600_000)).await.unwrap();
    evict_all(&node);
    assert!(!is_free(&other, "m").await);
    let remaining = other.inspect("m", Primitive::Mutex).await.unwrap().holders[0].remaining;
    assert!(remaining > Some(ms(3_000_000)), "{remaining:?}");
    other.mutex("m").release_lease(&id).await.unwrap();
    assert!(is_free(&other, "m").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn notes_begin_when_the_server_gets_a_limit() {
    let node = Node::start(&["--maxmemory-policy", "volatile-lru"]).unwrap();
    let _guard = locks_at(node.port()).mutex("m").lease(SAFE_LEASE).acquire().await.unwrap();
    assert_eq!(keys(&node), ["m"]);
    node.cli(&["CONFIG", "SET", "maxmemory", "8mb"]).unwrap();
    eventually("the hold has a note", LONG, || keys(&node).len() == 2).await;
}

/// A client that knows that the server evicts nothing would never remove a note.
#[test]
fn hand_off_to_a_waiter_without_notes_writes_none() {
    on_one_server(&user_without_info(), async |layout, node| {
        if !layout.has_queue() {
            return;
        }
        let with_notes = layout.client(without_info(at(node.port()))).lock("m", layout.primitive);
        let first = with_notes.acquire().await.unwrap();
        let waiting = layout.enqueue(node, &layout.rival(node.port())).await;
        first.release().await.unwrap();
        granted("the lock is handed off", LONG, waiting).await.release().await.unwrap();
        assert!(with_notes.try_acquire().await.unwrap().is_some(), "{layout:?}");
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn notes_of_dead_holders_are_swept_and_live_ones_stay() {
    let node = start_cache();
    let proxy = pilotman_testkit::proxy::Proxy::in_front_of(node.port()).unwrap();
    let dying = locks_at(proxy.port());
    let mut guards = Vec::new();
    for primitive in [Primitive::Mutex, Primitive::Read] {
        guards.push(dying.lock("dead", primitive).lease(ms(3000)).acquire().await.unwrap());
    }
    guards.push(dying.rw_lock("mixed").lease(ms(3000)).read().await.unwrap());
    let living = locks_at(node.port());
    let live_guards = [living.mutex("live").acquire().await.unwrap(), living.rw_lock("mixed").read().await.unwrap()];
    proxy.requests(pilotman_testkit::proxy::Flow::Drop);
    let has_expired = || node.cli(&["EXISTS", "dead", "pilotman:rw:{dead}"]).unwrap().integer() == Some(0);
    eventually("the dead holds have expired", LONG, has_expired).await;
    tokio::time::sleep(ms(500)).await;

    let sweeper = locks_at(node.port());
    assert!(is_free(&sweeper, "other").await);
    let has_key = |key: &str| keys(&node).iter().any(|found| found == key);
    eventually("the dead reader's note is gone", LONG, || !has_key("pilotman:notes:rw:{dead}")).await;
    assert_eq!(node.cli(&["HEXISTS", "pilotman:notes", "dead"]).unwrap().integer(), Some(0));
    evict_all(&node);
    assert!(!is_free(&sweeper, "live").await);
    assert!(sweeper.rw_lock("mixed").try_write().await.unwrap().is_none());
    drop(live_guards);
}
