//! Tests force release, refused and repeated releases, and inspection.

use std::time::Instant;

use pilotman_core::{ErrorKind, Locks, LossReason, Primitive, Release};
use pilotman_redis::RedisNode;
use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::servers::redis::{Cluster, Node};

use crate::common::{LONG, assert_error, at, eventually, granted, locks, locks_at, ms, waiter, within};
use crate::redlock::quorum::{TestNodes, quorum_locks, redlock};

async fn wait_until_queued(locks: &Locks, name: &str) {
    let start = Instant::now();
    while locks.inspect(name, Primitive::Mutex).await.unwrap().waiters != Some(1) {
        assert!(start.elapsed() < LONG, "nobody waits for {name}");
        tokio::time::sleep(ms(5)).await;
    }
}

fn lost_replies(proxies: &[Proxy]) -> usize {
    proxies.iter().map(Proxy::lost_replies).sum()
}

/// Force-releases a lock that has a waiter, and drops the reply. The waiter must keep the lock.
async fn force_release_with_lost_reply(ours: &Locks, others: &Locks, breaker: &Locks, proxies: &[Proxy]) {
    let guard = ours.mutex("m").acquire().await.unwrap();
    let next = waiter(&others.mutex("m"));
    wait_until_queued(breaker, "m").await;
    let before = lost_replies(proxies);
    // Only the request for the force release contains the holder's token, so only its reply is lost.
    for proxy in proxies.iter() {
        proxy.lose_reply(guard.token().unwrap().to_string(), 0);
    }
    let broken = breaker.force_release("m", Primitive::Mutex).await.unwrap();
    assert!(broken.iter().all(|holder| holder.token == guard.token()), "{broken:?}");
    // The cluster driver may retry through another node, whose reply is lost too.
    assert!(lost_replies(proxies) > before, "no reply was lost");
    let next = granted("the waiter gets the lock", LONG, next).await;
    tokio::time::sleep(ms(300)).await;
    next.ensure_held().unwrap();
    assert_eq!(next.release().await.unwrap(), Release::Released);
}

#[tokio::test(flavor = "multi_thread")]
async fn retried_force_release_spares_the_next_holder() {
    let node = Node::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(node.port()).unwrap();
    let (ours, others, breaker) = (locks_at(node.port()), locks_at(node.port()), locks_at(proxy.port()));
    force_release_with_lost_reply(&ours, &others, &breaker, &[proxy]).await;
}

/// Puts a proxy in front of each cluster node, and makes the node announce the proxy's port.
fn announce_proxies(cluster: &Cluster) -> Vec<Proxy> {
    let proxies: Vec<_> = cluster.nodes.iter().map(|node| Proxy::in_front_of(node.port()).unwrap()).collect();
    for (node, proxy) in cluster.nodes.iter().zip(&proxies) {
        node.cli(&["CONFIG", "SET", "cluster-announce-port", &proxy.port().to_string()]).unwrap();
    }
    proxies
}

/// The cluster driver retries by itself, even with a user-supplied client.
#[tokio::test(flavor = "multi_thread")]
async fn lost_cluster_reply_harms_neither_release_nor_next_holder() {
    let cluster = Cluster::start(&[]).unwrap();
    let proxies = announce_proxies(&cluster);
    let all_announced = || {
        cluster.nodes.iter().all(|node| {
            let slots = node.cli(&["CLUSTER", "SLOTS"]).unwrap().to_string();
            proxies.iter().all(|proxy| slots.contains(&proxy.port().to_string()))
        })
    };
    eventually("all nodes know the proxies", LONG, all_announced).await;
    let hosts: Vec<String> = proxies.iter().map(|proxy| format!("127.0.0.1:{}", proxy.port())).collect();
    let urls: Vec<String> = hosts.iter().map(|host| format!("redis://{host}/?protocol=resp3")).collect();
    let client = pilotman_redis::redis::cluster::ClusterClient::new(urls).unwrap();
    for node in [RedisNode::cluster(&hosts).unwrap(), RedisNode::cluster_client(client)] {
        let (ours, others, breaker) = (locks(node.clone()), locks(node.clone()), locks(node));
        let guard = ours.mutex("m").acquire().await.unwrap();
        let before = lost_replies(&proxies);
        for proxy in proxies.iter() {
            proxy.lose_reply("EVALSHA", 0);
        }
        assert_eq!(guard.release().await.unwrap(), Release::Released);
        assert!(lost_replies(&proxies) > before, "no reply was lost");
        for proxy in proxies.iter() {
            proxy.pass().unwrap();
        }
        force_release_with_lost_reply(&ours, &others, &breaker, &proxies).await;
        for proxy in proxies.iter() {
            proxy.pass().unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_release_reports_when_the_lock_expires() {
    let node = Node::start(&["--save", "3600 1"]).unwrap();
    let locks = locks_at(node.port());
    let guard = locks.mutex("held").lease(ms(20_000)).acquire().await.unwrap();
    std::fs::remove_dir_all(node.directory()).unwrap();
    node.cli(&["BGSAVE"]).unwrap();
    let refuses = || node.cli(&["SET", "x", "1"]).is_err_and(|error| error.to_string().contains("MISCONF"));
    eventually("the server refuses writes", LONG, refuses).await;
    let error = guard.release().await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &["can't save", "free within 20s"]);
    node.cli(&["CONFIG", "SET", "stop-writes-on-bgsave-error", "no"]).unwrap();
    eventually("the release is retried after the error", LONG, || {
        node.cli(&["EXISTS", "held"]).unwrap().integer() == Some(0)
    })
    .await;
}

/// Inspecting a lock never blocks an acquire.
#[tokio::test(flavor = "multi_thread")]
async fn inspection_takes_no_lock() {
    let node = Node::start(&[]).unwrap();
    let (inspector, ours) = (locks_at(node.port()), locks_at(node.port()));
    let inspections = tokio::spawn(async move {
        for _ in 0..10 {
            inspector.inspect("m", Primitive::Mutex).await.unwrap();
            inspector.list().await.unwrap();
            inspector.diagnose().await.unwrap();
        }
    });
    while !inspections.is_finished() {
        let guard = ours.mutex("m").try_acquire().await.unwrap().expect("the lock should be free");
        assert_eq!(guard.release().await.unwrap(), Release::Released);
    }
    inspections.await.unwrap();
}

/// The lock is handed to a writer that has stopped responding. That writer is shown as the holder, and blocks readers
/// for at most its initial lease.
#[tokio::test(flavor = "multi_thread")]
async fn stopped_waiter_is_shown_as_holder_until_its_grant_expires() {
    let node = Node::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(node.port()).unwrap();
    let (ours, stopped, reader_locks) = (locks_at(node.port()), locks_at(proxy.port()), locks_at(node.port()));
    // Connect now, because the waiter's grant lasts only 3 s.
    reader_locks.check().await.unwrap();
    let read = ours.rw_lock("rw").read().await.unwrap();
    let write = waiter(stopped.rw_lock("rw").lease(ms(3000)).writer());
    let queue = ["ZCARD", "pilotman:queue:rw:{rw}"];
    eventually("the writer waits", LONG, || node.cli(&queue).unwrap().integer() == Some(1)).await;
    proxy.requests(pilotman_testkit::proxy::Flow::Hold);
    proxy.replies(pilotman_testkit::proxy::Flow::Hold);
    assert_eq!(read.release().await.unwrap(), Release::Released);
    assert!(reader_locks.rw_lock("rw").try_read().await.unwrap().is_none());
    let holders = reader_locks.inspect("rw", Primitive::Read).await.unwrap().holders;
    assert_eq!(holders.iter().filter_map(|holder| holder.primitive).collect::<Vec<_>>(), ["write"]);
    drop(granted("a reader gets the lock", LONG, waiter(reader_locks.rw_lock("rw").reader())).await);
    write.abort();
}

/// A holder that acquired after the inspection keeps the lock.
#[tokio::test(flavor = "multi_thread")]
async fn a_forced_release_breaks_only_the_holds_that_were_shown() {
    let node = Node::start(&[]).unwrap();
    let quorum = TestNodes::start_initialized(3).await;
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
        // Break only one of two readers.
        let one = ours.rw_lock("rw").read().await.unwrap();
        let shown = ours.inspect("rw", Primitive::Read).await.unwrap().holders;
        let other = others.rw_lock("rw").read().await.unwrap();
        assert_eq!(others.force_release_of("rw", Primitive::Read, &shown).await.unwrap().len(), 1);
        assert_eq!(within("the holder sees the loss", LONG, one.lost()).await, LossReason::Gone);
        other.ensure_held().unwrap();
        assert_eq!(other.release().await.unwrap(), Release::Released);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn run_fails_when_the_loss_is_first_detected_at_release() {
    let node = Node::start(&[]).unwrap();
    let mutex = locks_at(node.port()).mutex("m");
    let delete_key = |_| async { drop(node.cli(&["DEL", "m"]).unwrap()) };
    assert_eq!(mutex.run(delete_key).await.unwrap_err().kind(), ErrorKind::Lost);
    assert_eq!(mutex.job().run(delete_key).await.unwrap_err().kind(), ErrorKind::Lost);
}

#[tokio::test]
#[ignore = "long: it starts a server"]
async fn force_release_spares_a_later_dotnet_holder() {
    let quorum = TestNodes::start_initialized(1).await;
    let node = &quorum.0[0];
    let single = locks(at(node.port()).dotnet_rw(true).dotnet_semaphore(true));
    let redlock = quorum_locks(quorum.redlock().dotnet_rw(true));
    for (locks, primitive, command) in [
        (&single, Primitive::Permit(std::num::NonZeroU32::MIN), &["ZADD", "c", "99999999999999"][..]),
        (&single, Primitive::Write, &["SET", "c.writer"]),
        (&redlock, Primitive::Read, &["SADD", "c.readers"]),
    ] {
        let hold_as = async |id: &str| {
            node.cli(&["DEL", command[1]]).unwrap();
            node.cli(&[command, &[id]].concat()).unwrap();
            node.cli(&["PEXPIRE", command[1], "60000"]).unwrap();
            locks.inspect("c", primitive).await.unwrap().holders
        };
        let (earlier, later) = (hold_as("earlier").await, hold_as("later").await);
        assert_eq!(locks.force_release_of("c", primitive, &earlier).await.unwrap(), []);
        assert_eq!(locks.force_release_of("c", primitive, &later).await.unwrap().len(), 1);
    }
}

#[tokio::test]
#[ignore = "long: it starts a server"]
async fn quorum_inspection_does_not_wait_for_replicas() {
    let node = Node::start(&[]).unwrap();
    let locks = quorum_locks(redlock([at(node.port()).wait_replicas(1, ms(50))]));
    assert_eq!(locks.inspect("m", Primitive::Mutex).await.unwrap().holders, []);
}

#[tokio::test]
#[ignore = "long: it starts a server"]
async fn list_finds_all_primitives_under_a_prefix_with_a_hash_tag() {
    let node = Node::start(&[]).unwrap();
    let locks = locks(at(node.port()).key_format("{app}:{}").unwrap());
    let _mutex = locks.mutex("m").acquire().await.unwrap();
    let _read = locks.rw_lock("rw").read().await.unwrap();
    let _permit = locks.semaphore("s", 2).acquire().await.unwrap();
    let names: Vec<_> = locks.list().await.unwrap().into_iter().filter_map(|lock| lock.name).collect();
    assert_eq!(names, ["m", "rw", "s"]);
}

#[tokio::test]
#[ignore = "long: it starts a server"]
async fn list_does_not_make_one_round_trip_per_key() {
    let node = Node::start(&[]).unwrap();
    node.cli(&["EVAL", "for key = 1, 1000 do redis.call('SET', key, 'data') end", "0"]).unwrap();
    assert_eq!(locks_at(node.port()).list().await.unwrap(), []);
    let reads: u32 = node.info("total_reads_processed").unwrap().parse().unwrap();
    assert!(reads < 1000, "{reads} reads");
}
