//! Rivals leave a holder time to write its lock back.

use std::time::Instant;

use pilotman_core::{Lock, LockOptions, Primitive};
use pilotman_testkit::proxy::{Flow, Proxy};
use pilotman_testkit::servers::redis::{Cluster, Node};

use super::connections::Retrying;
use super::noticed;
use crate::common::layouts::on_one_server;
use crate::common::setups::{on_each, plain, user_without_info, without_info};
use crate::common::*;

async fn time_to_acquire(lock: &Lock) -> std::time::Duration {
    let start = Instant::now();
    let guard = lock.try_acquire().await.unwrap().expect("the lock is free");
    let time = start.elapsed();
    guard.release().await.unwrap();
    time
}

async fn assert_pauses_once(lock: &Lock) {
    let time = time_to_acquire(lock).await;
    assert!(time >= ms(950), "granted after {time:?}");
    assert!(time_to_acquire(lock).await < ms(900));
}

#[test]
fn single_attempt_waits_for_a_second_after_a_restart_in_real_time() {
    on_each(["plain", "without INFO", "without tokens", "short timeout", "the program's connection"], async |setup| {
        let mut node = Node::start(&user_without_info()).unwrap();
        let mut options = LockOptions::default();
        options.without_token = setup == "without tokens";
        options.operation_timeout = (setup == "short timeout").then_some(ms(500));
        let client = plain(match setup {
            "without INFO" => without_info(at(node.port())),
            "the program's connection" => Retrying::node(node.port(), true).await,
            _ => at(node.port()),
        });
        let lock = client.with_options(options).mutex("m");
        time_to_acquire(&lock).await;
        node.cli(&["SAVE"]).unwrap();
        node.restart().unwrap();
        assert_pauses_once(&lock).await;
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn first_connection_waits_if_the_server_was_down_just_before_in_real_time() {
    let mut node = Node::start(&[]).unwrap();
    node.kill().unwrap();
    let lock = plain(at(node.port())).mutex("m");
    lock.try_acquire().await.unwrap_err();
    node.restart().unwrap();
    assert_pauses_once(&lock).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_slots_of_a_restarted_primary_wait_in_real_time() {
    let mut cluster = Cluster::start(&["--cluster-node-timeout", "15000"]).unwrap();
    let owner = |name| cluster.owner(cluster.slot(name).unwrap()).unwrap();
    let restarted = owner("a");
    assert_ne!(restarted, owner("b"));
    let client = plain(cluster_at(cluster.nodes[0].port()));
    let (affected, other) = (client.mutex("a"), client.mutex("b"));
    time_to_acquire(&affected).await;
    time_to_acquire(&other).await;
    tokio::time::sleep(ms(300)).await;

    cluster.nodes[restarted].restart().unwrap();
    cluster.wait_ok().unwrap();
    assert!(time_to_acquire(&other).await < ms(900));
    assert_pauses_once(&affected).await;
}

/// The holder is three seconds late, so a pause of one second would not do.
#[test]
fn waiter_whose_entry_was_flushed_leaves_the_lock_to_a_late_holder_in_real_time() {
    on_one_server(&[], async |layout, node| {
        let proxy = Proxy::in_front_of(node.port()).unwrap();
        let guard = layout.lock(proxy.port()).acquire().await.unwrap();
        let waiting = waiter(&layout.rival(node.port()));
        let has_entry = || !node.cli(&["KEYS", "pilotman:*waiters:*"]).unwrap().items().is_empty();
        eventually("the waiter has an entry", LONG, has_entry).await;
        tokio::time::sleep(ms(300)).await;

        proxy.requests(Flow::Hold);
        node.cli(&["FLUSHDB"]).unwrap();
        tokio::time::sleep(ms(3000)).await;
        proxy.pass().unwrap();
        noticed(&guard).await;
        tokio::time::sleep(ms(600)).await;
        assert!(!waiting.is_finished(), "{layout:?}: the waiter holds the lock beside a holder that is stopping");
        drop(guard);
        drop(granted("the waiter is next", ms(1500), waiting).await);
    });
}

/// The block is gone again before the waiter asks.
#[test]
fn waiter_whose_entry_was_flushed_follows_a_holder_that_stops_at_once_in_real_time() {
    on_one_server(&[], async |layout, node| {
        // One reader's or permit's block says nothing about the others.
        if !matches!(layout.primitive, Primitive::Mutex | Primitive::Write) {
            return;
        }
        let guard = layout.hold(node).await;
        let proxy = Proxy::in_front_of(node.port()).unwrap();
        let waiting = waiter(&layout.rival(proxy.port()));
        let has_entry = || !node.cli(&["KEYS", "pilotman:*waiters:*"]).unwrap().items().is_empty();
        eventually("the waiter has an entry", LONG, has_entry).await;
        tokio::time::sleep(ms(300)).await;

        proxy.requests(Flow::Hold);
        node.cli(&["FLUSHDB"]).unwrap();
        noticed(&guard).await;
        guard.release().await.unwrap();
        nothing_but_the_announcement(node).await;
        proxy.pass().unwrap();
        drop(granted("the waiter doesn't wait for six seconds", ms(3000), waiting).await);
    });
}

async fn nothing_but_the_announcement(node: &Node) {
    eventually("the block is gone", LONG, || keys(node).iter().all(|key| key.contains("waiters:"))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rival_that_has_seen_a_primary_hang_waits_for_the_holder_in_real_time() {
    let mut cluster = Cluster::start(&["--cluster-node-timeout", "3000"]).unwrap();
    let owner = cluster.owner(cluster.slot("m").unwrap()).unwrap();
    let replica = cluster.add_replica(owner).unwrap();
    let knows_replica = |node: &Node| node.cli(&["CLUSTER", "NODES"]).unwrap().to_string().contains("slave");
    eventually("all nodes know the replica", LONG, || cluster.nodes.iter().all(knows_replica)).await;
    cluster.nodes[replica].cli(&["CONFIG", "SET", "masteruser", "nobody", "masterauth", "wrong"]).unwrap();
    cluster.nodes[owner].cli(&["CLIENT", "KILL", "TYPE", "replica"]).unwrap();
    let [holder, rival] = [(); 2].map(|()| plain(cluster_at(cluster.nodes[(owner + 1) % 3].port())));
    let guard = holder.mutex("m").lease(ms(60_000)).acquire().await.unwrap();
    rival.check().await.unwrap();

    cluster.nodes[owner].freeze().unwrap();
    let waiting = waiter(&rival.mutex("m").retry_unreachable());
    within("the holder notices", LONG, guard.lost()).await;
    assert!(!waiting.is_finished(), "the rival holds the lock beside a holder that is stopping");
    drop(guard);
    drop(granted("the rival is next", LONG, waiting).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_whose_entry_was_flushed_gets_the_lock_of_a_dead_holder_after_six_seconds_in_real_time() {
    let node = Node::start(&[]).unwrap();
    node.cli(&["SET", "m", "pm:1:1:0:dead", "EX", "60"]).unwrap();
    let waiting = waiter(&locks_at(node.port()).mutex("m"));
    queued(&node, "m", 1).await;
    node.cli(&["FLUSHDB"]).unwrap();
    let start = Instant::now();
    drop(granted("the waiter gives up on the holder", ms(9000), waiting).await);
    assert!(start.elapsed() >= ms(6000), "{:?}", start.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_whose_entry_was_only_evicted_does_not_wait_in_real_time() {
    let node = Node::start(&[]).unwrap();
    let guard = locks_at(node.port()).mutex("m").acquire().await.unwrap();
    let waiting = waiter(&locks_at(node.port()).mutex("m"));
    queued(&node, "m", 1).await;
    node.cli(&["DEL", "pilotman:queue:mutex:{m}"]).unwrap();
    guard.release().await.unwrap();
    drop(granted("the waiter asks again within a second", ms(2500), waiting).await);
}
