//! Events after which an acquire must not wait.

use std::time::Instant;

use pilotman_core::{Locks, Release};
use pilotman_redis::{RedisNode, Redlock, RedlockBackend};
use pilotman_testkit::proxy::{Cut, Proxy};
use pilotman_testkit::servers::redis::{Cluster, Node, Replicated, ServerVersion};

use crate::common::setups::{on_each, on_each_version, plain, plain_at};
use crate::common::{LONG, at, eventually, ms};
use crate::existing::manager;

/// Asserts that a lock is granted sooner than the shortest pause for lost data, which is a second.
async fn assert_granted_at_once(locks: &Locks) {
    let start = Instant::now();
    let guard = locks.mutex("m").try_acquire().await.unwrap().expect("the lock is free");
    assert!(start.elapsed() < ms(800), "granted after {:?}", start.elapsed());
    assert_eq!(guard.release().await.unwrap(), Release::Released);
}

fn drop_connections(node: &Node) {
    for kind in ["normal", "pubsub"] {
        node.cli(&["CLIENT", "KILL", "TYPE", kind]).unwrap();
    }
}

#[test]
fn new_process_gets_a_lock_from_a_new_or_restarted_server_in_real_time() {
    on_each_version(async |version| {
        let mut node = Node::start_version(version, &[]).unwrap();
        assert_granted_at_once(&plain_at(&node.url())).await;
        node.cli(&["SAVE"]).unwrap();
        node.restart().unwrap();
        assert_granted_at_once(&plain_at(&node.url())).await;
        assert_granted_at_once(&plain(RedisNode::connection(manager(node.port())))).await;
    });
}

#[test]
fn new_process_gets_a_lock_from_a_new_quorum_on_used_ports_in_real_time() {
    on_each_version(async |version| {
        let mut nodes = [(); 3].map(|()| Node::start_version(version, &[]).unwrap());
        for _ in 0..2 {
            let quorum = Redlock::new(nodes.iter().map(|node| at(node.port())));
            let locks = Locks::new(RedlockBackend::new(quorum).unwrap());
            assert_granted_at_once(&locks).await;
            locks.close().await;
            for node in &mut nodes {
                node.restart().unwrap();
            }
        }
    });
}

#[test]
fn new_process_gets_a_lock_from_a_promoted_server_in_real_time() {
    on_each_version(async |version| {
        let mut set = Replicated::start_version(version, 1, &[]).unwrap();
        assert_granted_at_once(&plain_at(&set.primary.url())).await;
        set.promote(0).unwrap();
        assert_granted_at_once(&plain_at(&set.primary.url())).await;
    });
}

#[test]
fn flush_between_tests_delays_nobody_in_real_time() {
    on_each_version(async |version| {
        let node = Node::start_version(version, &[]).unwrap();
        let locks = plain_at(&node.url());
        for _ in 0..4 {
            assert_granted_at_once(&locks).await;
            node.cli(&["FLUSHALL"]).unwrap();
            tokio::time::sleep(ms(600)).await;
        }
    });
}

#[test]
fn dropped_connection_and_flushed_scripts_delay_nobody_in_real_time() {
    on_each_version(async |version| {
        let node = Node::start_version(version, &[]).unwrap();
        for options in [at(node.port()), RedisNode::connection(manager(node.port()))] {
            let locks = plain(options);
            assert_granted_at_once(&locks).await;
            drop_connections(&node);
            assert_granted_at_once(&locks).await;
            node.cli(&["SCRIPT", "FLUSH"]).unwrap();
            assert_granted_at_once(&locks).await;
        }
    });
}

#[test]
fn dropped_connections_of_a_cluster_delay_nobody_in_real_time() {
    let versions = ServerVersion::available().into_iter().filter(|version| *version != ServerVersion::OldestRedis);
    on_each(versions, async |version| {
        let cluster = Cluster::start_version(version, &["--cluster-node-timeout", "15000"]).unwrap();
        let locks = plain_at(&cluster.url());
        assert_granted_at_once(&locks).await;
        tokio::time::sleep(ms(300)).await;
        cluster.nodes.iter().for_each(drop_connections);
        tokio::time::sleep(ms(300)).await;
        assert_granted_at_once(&locks).await;
    });
}

/// Both events give the primary a new replication id, as a promotion does.
#[test]
fn first_replica_and_freed_backlog_delay_nobody_in_real_time() {
    on_each_version(async |version| {
        let node = Node::start_version(version, &["--repl-backlog-ttl", "1"]).unwrap();
        let proxy = Proxy::in_front_of(node.port()).unwrap();
        let locks = plain(at(proxy.port()));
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
