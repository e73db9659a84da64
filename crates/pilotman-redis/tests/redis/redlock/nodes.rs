//! Tests that a quorum uses the options of each node.

use std::thread;
use std::time::Instant;

use pilotman_core::{Error, ErrorKind, Release};
use pilotman_redis::{RedisNode, redis};
use pilotman_testkit::servers::redis::{Cluster, LOCKER, LOCKER_PASSWORD, Node, Reply, Tls};

use crate::common::{LONG, SAFE_LEASE, SHORT_TIMEOUT, at, eventually, get, granted, ms, run_isolated, waiter, within};
use crate::redlock::quorum::{TestNodes, checked, quorum_locks, redlock, start};

#[tokio::test(flavor = "multi_thread")]
async fn each_node_has_its_own_password() {
    let quorum = TestNodes::start(3);
    for (nth, node) in quorum.0.iter().enumerate() {
        node.cli(&["CONFIG", "SET", "requirepass", &format!("secret-{nth}")]).unwrap();
    }
    let nodes = quorum.0.iter().enumerate().map(|(nth, node)| at(node.port()).password(format!("secret-{nth}")));
    let locks = quorum_locks(redlock(nodes));
    locks.check().await.unwrap();
    assert!(locks.mutex("m").try_acquire().await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_is_in_the_chosen_database() {
    let quorum = TestNodes::start(3);
    let locks = quorum_locks(redlock(quorum.ports().into_iter().map(|port| at(port).database(1))));
    let guard = locks.mutex("m").acquire().await.unwrap();
    assert_eq!(quorum.holding("m"), 0);
    for node in &quorum.0 {
        let mut client = node.connect().unwrap();
        client.call(&["SELECT", "1"]).unwrap();
        let limit = Instant::now() + LONG;
        while client.call(&["EXISTS", "m"]).unwrap() != Reply::Integer(1) {
            assert!(Instant::now() < limit, "the lock is in the database that was asked for");
            tokio::time::sleep(ms(5)).await;
        }
    }
    drop(guard);
}

#[tokio::test(flavor = "multi_thread")]
async fn key_follows_the_key_format() {
    let quorum = TestNodes::start(3);
    let node_with_format = |port| at(port).key_format("{0}-redislock").unwrap();
    let locks = quorum_locks(redlock(quorum.ports().into_iter().map(node_with_format)));
    let guard = locks.mutex("m").acquire().await.unwrap();
    quorum.held_on("m-redislock", 3).await;
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    quorum.held_on("m-redislock", 0).await;
}

async fn over_tls(arguments: &[&str]) {
    let servers: Vec<Tls> = {
        let servers = std::sync::Mutex::new(Vec::new());
        thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| servers.lock().unwrap().push(Tls::start(arguments).unwrap()));
            }
        });
        servers.into_inner().unwrap()
    };
    let node = |server: &Tls| {
        let ca = std::fs::read(&server.certificates.ca).unwrap();
        let node = at(server.node.port()).ca(ca).username(LOCKER).password(LOCKER_PASSWORD);
        node.key_format("lock:{}").unwrap()
    };
    let (first, second) =
        (quorum_locks(redlock(servers.iter().map(node))), quorum_locks(redlock(servers.iter().map(node))));
    first.check().await.unwrap();
    let guard = first.mutex("m").lease(SAFE_LEASE).acquire().await.unwrap();
    let next = waiter(&second.mutex("m"));
    eventually("the hold is renewed", LONG, || guard.renewals() >= 1).await;
    assert!(!next.is_finished());
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    drop(granted("the lock is handed off over TLS", SHORT_TIMEOUT, next).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_is_handed_off_over_tls() {
    over_tls(&[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_is_handed_off_over_tls_1_2() {
    over_tls(&["--tls-protocols", "TLSv1.2"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn supplied_clients_share_locks_with_addresses() {
    if !run_isolated(module_path!(), "supplied_clients_share_locks_with_addresses") {
        return;
    }
    let quorum = TestNodes::start_initialized(3).await;
    let client = |port| RedisNode::client(redis::Client::open(format!("redis://127.0.0.1:{port}/")).unwrap());
    let locks = checked(quorum_locks(redlock(quorum.ports().into_iter().map(client)))).await;
    let guard = locks.mutex("m").lease(SAFE_LEASE).acquire().await.unwrap();
    quorum.held_on("m", 3).await;
    let next = waiter(&quorum.ready().await.mutex("m"));
    tokio::time::sleep(SAFE_LEASE).await;
    assert!(!next.is_finished());
    guard.ensure_held().unwrap();
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    drop(granted("a client configured by address gets the same lock", SHORT_TIMEOUT, next).await);
}

/// RedLock.net's locks and ours exclude each other if they use the same key format.
#[tokio::test(flavor = "multi_thread")]
async fn a_lock_of_redlock_net_excludes_and_is_excluded() {
    let quorum = TestNodes(start(3, |_| Node::start(&[]).unwrap()));
    let node_with_format = |port| at(port).key_format("redlock:{0}").unwrap();
    let locks = quorum_locks(redlock(quorum.ports().into_iter().map(node_with_format)));
    let id = "3f2504e0-4f89-11d3-9a0c-0305e82c3301";
    for node in &quorum.0[..2] {
        node.cli(&["SET", "redlock:m", id, "NX", "PX", "600000"]).unwrap();
    }
    assert!(locks.mutex("m").try_acquire().await.unwrap().is_none());
    for node in &quorum.0[..2] {
        node.cli(&["PEXPIRE", "redlock:m", "500"]).unwrap();
    }
    let guard = within("the RedLock.net lock expires", LONG, locks.mutex("m").acquire()).await.unwrap();
    quorum.held_on("redlock:m", 3).await;
    for node in &quorum.0 {
        let taken = node.cli(&["SET", "redlock:m", id, "NX", "PX", "2000"]).unwrap();
        assert_eq!(taken, Reply::Nil, "{:?}", get(node, "redlock:m"));
    }
    drop(guard);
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

#[tokio::test(flavor = "multi_thread")]
async fn list_needs_only_a_majority_whatever_its_key_formats() {
    let mut quorum = TestNodes::start(3);
    let nodes =
        quorum.ports().into_iter().enumerate().map(|(nth, port)| at(port).key_format(format!("{nth}:{{}}")).unwrap());
    let options = redlock(nodes).semaphores(true);
    quorum.initialize_with(options.clone()).await;
    let locks = checked(quorum_locks(options)).await;
    let _guards = [
        locks.mutex("m").acquire().await.unwrap(),
        locks.rw_lock("r").read().await.unwrap(),
        locks.semaphore("s", 2).acquire().await.unwrap(),
    ];
    // Neither data nor the remains of an attempt on one node is a lock.
    for (nth, node) in quorum.0.iter().enumerate() {
        node.cli(&["SET", &format!("{nth}:data"), "pq:text"]).unwrap();
    }
    let id = format!("pq:{}", "a".repeat(32));
    quorum.0[1].cli(&["SET", "1:stray", &id, "PX", "600000"]).unwrap();
    let listed = async || {
        let list = locks.list().await?;
        Ok::<Vec<_>, Error>(list.into_iter().map(|lock| (lock.name.unwrap(), lock.holders.len())).collect())
    };
    let held = ["m", "r", "s"].map(|name| (name.to_owned(), 1));
    assert_eq!(listed().await.unwrap(), held);
    quorum.0[1].cli(&["DEL", "1:stray"]).unwrap();
    quorum.0[0].kill().unwrap();
    assert_eq!(listed().await.unwrap(), held);
    quorum.0[1].kill().unwrap();
    assert_eq!(listed().await.unwrap_err().kind(), ErrorKind::NoQuorum);
}
