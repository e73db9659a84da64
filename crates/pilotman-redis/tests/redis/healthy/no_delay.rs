//! Events after which an acquire must not wait.

use pilotman_core::{Locks, Release};
use pilotman_redis::RedisNode;
use pilotman_testkit::proxy::{Cut, Proxy};
use pilotman_testkit::servers::redis::{Cluster, Node, Replicated, ServerVersion};

use crate::common::setups::{on_each, on_each_version, unpaused};
use crate::common::{LONG, at, cluster_at, eventually, get, ms, within};
use crate::existing::manager;
use crate::redlock::quorum::{quorum_locks, redlock};

/// Takes locks from [`unpaused`], or a quorum, which fails a single attempt during a quarantine.
async fn assert_granted_at_once(locks: &Locks) {
    let guard = within("no pause", LONG, locks.mutex("m").try_acquire()).await.unwrap().expect("the lock is free");
    assert_eq!(guard.release().await.unwrap(), Release::Released);
}

fn drop_connections(node: &Node) {
    for kind in ["normal", "pubsub"] {
        node.cli(&["CLIENT", "KILL", "TYPE", kind]).unwrap();
    }
}

#[test]
fn new_process_gets_a_lock_from_a_new_or_restarted_server() {
    on_each_version(async |version| {
        let mut node = Node::start_version(version, &[]).unwrap();
        assert_granted_at_once(&unpaused(at(node.port())).0).await;
        node.cli(&["SAVE"]).unwrap();
        node.restart().unwrap();
        assert_granted_at_once(&unpaused(at(node.port())).0).await;
        assert_granted_at_once(&unpaused(RedisNode::connection(manager(node.port()))).0).await;
    });
}

#[test]
fn new_process_gets_a_lock_from_a_new_quorum_on_used_ports() {
    on_each_version(async |version| {
        let mut nodes = [(); 3].map(|()| Node::start_version(version, &[]).unwrap());
        for _ in 0..2 {
            let locks = quorum_locks(redlock(nodes.iter().map(|node| at(node.port()))));
            assert_granted_at_once(&locks).await;
            locks.close().await;
            for node in &mut nodes {
                node.restart().unwrap();
            }
        }
    });
}

#[test]
fn new_process_gets_a_lock_from_a_promoted_server() {
    on_each_version(async |version| {
        let mut set = Replicated::start_version(version, 1, &[]).unwrap();
        assert_granted_at_once(&unpaused(at(set.primary.port())).0).await;
        set.promote(0).unwrap();
        assert_granted_at_once(&unpaused(at(set.primary.port())).0).await;
    });
}

#[test]
fn flush_between_tests_delays_nobody() {
    on_each_version(async |version| {
        let node = Node::start_version(version, &[]).unwrap();
        let (locks, clock) = unpaused(at(node.port()));
        for _ in 0..4 {
            assert_granted_at_once(&locks).await;
            node.cli(&["FLUSHALL"]).unwrap();
            // The next request starts a check, which finds the flush.
            clock.advance(ms(1100));
            assert_granted_at_once(&locks).await;
            eventually("the mark is back", LONG, || get(&node, "pilotman:mark").is_some()).await;
        }
    });
}

#[test]
fn dropped_connection_and_flushed_scripts_delay_nobody() {
    on_each_version(async |version| {
        let node = Node::start_version(version, &[]).unwrap();
        for options in [at(node.port()), RedisNode::connection(manager(node.port()))] {
            let locks = unpaused(options).0;
            assert_granted_at_once(&locks).await;
            drop_connections(&node);
            assert_granted_at_once(&locks).await;
            node.cli(&["SCRIPT", "FLUSH"]).unwrap();
            assert_granted_at_once(&locks).await;
        }
    });
}

#[test]
fn dropped_connections_of_a_cluster_delay_nobody() {
    let versions = ServerVersion::available().into_iter().filter(|version| *version != ServerVersion::OldestRedis);
    on_each(versions, async |version| {
        let cluster = Cluster::start_version(version, &["--cluster-node-timeout", "15000"]).unwrap();
        let locks = unpaused(cluster_at(cluster.nodes[0].port())).0;
        assert_granted_at_once(&locks).await;
        tokio::time::sleep(ms(300)).await;
        cluster.nodes.iter().for_each(drop_connections);
        tokio::time::sleep(ms(300)).await;
        assert_granted_at_once(&locks).await;
    });
}

/// Both events give the primary a new replication id, as a promotion does.
#[test]
fn first_replica_and_freed_backlog_delay_nobody() {
    on_each_version(async |version| {
        let node = Node::start_version(version, &["--repl-backlog-ttl", "1"]).unwrap();
        let proxy = Proxy::in_front_of(node.port()).unwrap();
        let locks = unpaused(at(proxy.port())).0;
        assert_granted_at_once(&locks).await;

        let id = || node.info("master_replid").unwrap();
        let first_id = id();
        let replica = Node::start_version(version, &["--replicaof", "127.0.0.1", &node.port().to_string()]).unwrap();
        eventually("the primary has a replica", LONG, || id() != first_id).await;
        proxy.cut(Cut::Reset);
        assert_granted_at_once(&locks).await;

        let second_id = id();
        drop(replica);
        eventually("the backlog is freed", LONG, || id() != second_id).await;
        proxy.cut(Cut::Reset);
        assert_granted_at_once(&locks).await;
    });
}
