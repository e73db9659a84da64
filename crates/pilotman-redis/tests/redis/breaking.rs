//! Tests force release, refused and repeated releases, and inspection.

use std::time::Instant;

use pilotman_core::{ErrorKind, Locks, LossReason, Primitive, Release};
use pilotman_redis::RedisNode;
use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::servers::redis::{Cluster, Node};

use crate::common::{LONG, assert_says, eventually, granted, locks, locks_at, ms, waiter, within};
use crate::redlock::quorum::Quorum;

async fn waits(locks: &Locks, name: &str) {
    let start = Instant::now();
    while locks.inspect(name, Primitive::Mutex).await.unwrap().waiters != Some(1) {
        assert!(start.elapsed() < LONG, "nobody waits for {name}");
        tokio::time::sleep(ms(5)).await;
    }
}

fn lost_replies(ways: &[Proxy]) -> usize {
    ways.iter().map(Proxy::lost_replies).sum()
}

/// Force-releases a lock that has a waiter, and drops the reply. The waiter must keep the lock.
async fn break_and_lose(ours: &Locks, others: &Locks, breaker: &Locks, ways: &[Proxy]) {
    let guard = ours.mutex("m").acquire().await.unwrap();
    let next = waiter(&others.mutex("m"));
    waits(breaker, "m").await;
    let before = lost_replies(ways);
    // Only the force release request names the holder.
    ways.iter().for_each(|way| way.lose_reply(guard.token().unwrap().to_string(), 0));
    let broken = breaker.force_release("m", Primitive::Mutex).await.unwrap();
    assert!(broken.iter().all(|holder| holder.token == guard.token()), "{broken:?}");
    // The driver of a cluster may ask again by another node, whose answer is lost as well.
    assert!(lost_replies(ways) > before, "no reply was lost");
    let next = granted("the next one has it", LONG, next).await;
    tokio::time::sleep(ms(300)).await;
    next.ensure_held().unwrap();
    assert_eq!(next.release().await.unwrap(), Release::Released);
}

#[tokio::test(flavor = "multi_thread")]
async fn retried_force_release_spares_the_next_holder() {
    let node = Node::start(&[]).unwrap();
    let way = Proxy::before(node.port()).unwrap();
    let (ours, others, breaker) = (locks_at(node.port()), locks_at(node.port()), locks_at(way.port()));
    break_and_lose(&ours, &others, &breaker, &[way]).await;
}

/// A cluster whose clients are sent to proxies.
fn announced(cluster: &Cluster) -> Vec<Proxy> {
    let ways: Vec<_> = cluster.nodes.iter().map(|node| Proxy::before(node.port()).unwrap()).collect();
    for (node, way) in cluster.nodes.iter().zip(&ways) {
        node.cli(&["CONFIG", "SET", "cluster-announce-port", &way.port().to_string()]).unwrap();
    }
    ways
}

/// The cluster driver retries by itself, even with a user-supplied client.
#[tokio::test(flavor = "multi_thread")]
async fn lost_cluster_reply_harms_neither_release_nor_next_holder() {
    let cluster = Cluster::start(&[]).unwrap();
    let ways = announced(&cluster);
    let all_announced = || {
        cluster.nodes.iter().all(|node| {
            let slots = node.cli(&["CLUSTER", "SLOTS"]).unwrap().to_string();
            ways.iter().all(|way| slots.contains(&way.port().to_string()))
        })
    };
    eventually("all nodes know the proxies", LONG, all_announced).await;
    let hosts: Vec<String> = ways.iter().map(|way| format!("127.0.0.1:{}", way.port())).collect();
    let urls: Vec<String> = hosts.iter().map(|host| format!("redis://{host}/?protocol=resp3")).collect();
    let client = pilotman_redis::redis::cluster::ClusterClient::new(urls).unwrap();
    for node in [RedisNode::cluster(&hosts).unwrap(), RedisNode::cluster_client(client)] {
        let (ours, others, breaker) = (locks(node.clone()), locks(node.clone()), locks(node));
        let guard = ours.mutex("m").acquire().await.unwrap();
        let before = lost_replies(&ways);
        ways.iter().for_each(|way| way.lose_reply("EVALSHA", 0));
        assert_eq!(guard.release().await.unwrap(), Release::Released);
        assert!(lost_replies(&ways) > before, "no reply was lost");
        ways.iter().for_each(|way| way.pass().unwrap());
        break_and_lose(&ours, &others, &breaker, &ways).await;
        ways.iter().for_each(|way| way.pass().unwrap());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_release_that_the_server_refuses_is_an_error_that_says_when_the_lock_is_free() {
    let node = Node::start(&["--save", "3600 1"]).unwrap();
    let locks = locks_at(node.port());
    let guard = locks.mutex("held").lease(ms(20_000)).acquire().await.unwrap();
    std::fs::remove_dir_all(node.directory()).unwrap();
    node.cli(&["BGSAVE"]).unwrap();
    let refuses = || node.cli(&["SET", "x", "1"]).is_err_and(|error| error.to_string().contains("MISCONF"));
    eventually("the server refuses writes", LONG, refuses).await;
    let error = guard.release().await.unwrap_err();
    assert_says(&error, ErrorKind::Unavailable, &["can't save", "free within 20s"]);
    node.cli(&["CONFIG", "SET", "stop-writes-on-bgsave-error", "no"]).unwrap();
    eventually("it is released behind the error", LONG, || node.cli(&["EXISTS", "held"]).unwrap().integer() == Some(0))
        .await;
}

/// Inspecting a lock never blocks an acquire.
#[tokio::test(flavor = "multi_thread")]
async fn inspection_takes_no_lock() {
    let node = Node::start(&[]).unwrap();
    let (looking, ours) = (locks_at(node.port()), locks_at(node.port()));
    let looks = tokio::spawn(async move {
        for _ in 0..10 {
            looking.inspect("m", Primitive::Mutex).await.unwrap();
            looking.list().await.unwrap();
            looking.diagnose().await.unwrap();
        }
    });
    while !looks.is_finished() {
        let guard = ours.mutex("m").try_acquire().await.unwrap().expect("nobody has it");
        assert_eq!(guard.release().await.unwrap(), Release::Released);
    }
    looks.await.unwrap();
}

/// A stopped writer that is handed the lock is shown as its holder, and blocks readers for at most its first lease.
#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_waiter_that_has_its_turn_is_shown_and_loses_it() {
    let node = Node::start(&[]).unwrap();
    let way = Proxy::before(node.port()).unwrap();
    let (ours, stopped, reading) = (locks_at(node.port()), locks_at(way.port()), locks_at(node.port()));
    let read = ours.rw_lock("rw").read().await.unwrap();
    let write = waiter(stopped.rw_lock("rw").lease(ms(3000)).writer());
    let queue = ["ZCARD", "pilotman:queue:rw:{rw}"];
    eventually("the writer waits", LONG, || node.cli(&queue).unwrap().integer() == Some(1)).await;
    way.requests(pilotman_testkit::proxy::Flow::Hold);
    way.replies(pilotman_testkit::proxy::Flow::Hold);
    assert_eq!(read.release().await.unwrap(), Release::Released);
    assert!(reading.rw_lock("rw").try_read().await.unwrap().is_none());
    let holders = reading.inspect("rw", Primitive::Read).await.unwrap().holders;
    assert_eq!(holders.iter().filter_map(|holder| holder.primitive).collect::<Vec<_>>(), ["write"]);
    drop(granted("readers go on", LONG, waiter(reading.rw_lock("rw").reader())).await);
    write.abort();
}

/// A holder that acquired after the inspection keeps the lock.
#[tokio::test(flavor = "multi_thread")]
async fn a_forced_release_breaks_only_the_holds_that_were_shown() {
    let node = Node::start(&[]).unwrap();
    let quorum = Quorum::entered(3).await;
    for (ours, others) in [(locks_at(node.port()), locks_at(node.port())), (quorum.ready().await, quorum.ready().await)]
    {
        let first = ours.mutex("m").acquire().await.unwrap();
        let shown = others.inspect("m", Primitive::Mutex).await.unwrap().holders;
        assert_eq!(shown.len(), 1);
        assert_eq!(first.release().await.unwrap(), Release::Released);
        let second = ours.mutex("m").acquire().await.unwrap();
        assert_eq!(others.force_release_of("m", Primitive::Mutex, &shown).await.unwrap(), []);
        second.ensure_held().unwrap();
        let shown = others.inspect("m", Primitive::Mutex).await.unwrap().holders;
        let broken = others.force_release_of("m", Primitive::Mutex, &shown).await.unwrap();
        assert_eq!(broken.len(), 1);
        assert_eq!(within("the holder sees the loss", LONG, second.lost()).await, LossReason::Gone);
        // Of several readers one is named.
        let one = ours.rw_lock("rw").read().await.unwrap();
        let shown = ours.inspect("rw", Primitive::Read).await.unwrap().holders;
        let other = others.rw_lock("rw").read().await.unwrap();
        assert_eq!(others.force_release_of("rw", Primitive::Read, &shown).await.unwrap().len(), 1);
        assert_eq!(within("the holder sees the loss", LONG, one.lost()).await, LossReason::Gone);
        other.ensure_held().unwrap();
        assert_eq!(other.release().await.unwrap(), Release::Released);
    }
}
