//! Tests that fencing tokens strictly increase even after data loss. Also tests locks without tokens.

use futures_util::FutureExt;
use pilotman_core::{ErrorKind, Locks, Release};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::servers::redis::{Cluster, Node, Replicated};

use crate::common::{
    LONG, SHORT_TIMEOUT, at, get, granted, locks, locks_at, nothing_left, queued, replica_set, waiter,
};

/// Acquires each primitive once, and checks that every token exceeds the previous one.
async fn assert_tokens_increase(locks: &Locks, last: &mut u64) {
    let (rw, semaphore, mutex) = (locks.rw_lock("rw"), locks.semaphore("s", 2), locks.mutex("m"));
    for lock in [&*mutex, rw.reader(), rw.writer(), &*semaphore] {
        let guard = lock.fenced().unwrap().acquire().await.unwrap();
        assert!(guard.token() > *last, "{} after {last}", guard.token());
        *last = guard.token();
        guard.release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_increase_across_a_flush_and_a_restart_without_persistence() {
    let mut node = Node::start(&[]).unwrap();
    let locks = locks_at(node.port());
    let mut last = 0;
    for _ in 0..3 {
        assert_tokens_increase(&locks, &mut last).await;
        node.cli(&["FLUSHALL"]).unwrap();
        assert_tokens_increase(&locks, &mut last).await;
        node.cli(&["DEL", "pilotman:token"]).unwrap();
        assert_tokens_increase(&locks, &mut last).await;
        node.restart().unwrap();
    }
    assert_tokens_increase(&locks, &mut last).await;
    // Put the counter an hour ahead of the clock, as if the clock had been set back.
    let ahead = last + 3_600_000_000;
    node.cli(&["SET", "pilotman:token", &ahead.to_string()]).unwrap();
    last = ahead;
    assert_tokens_increase(&locks, &mut last).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_increase_across_a_failover_that_loses_the_latest_tokens() {
    keep_defaults();
    let mut set = Replicated::start(1, &[]).unwrap();
    let locks = locks(replica_set(&[set.primary.port(), set.replicas[0].port()]));
    let mut last = 0;
    assert_tokens_increase(&locks, &mut last).await;
    // From here on, the replica receives nothing.
    let _silent = crate::redlock::quorum::detach(&set.replicas[0]);
    assert_tokens_increase(&locks, &mut last).await;
    set.primary.kill().unwrap();
    set.promote(0).unwrap();
    assert_tokens_increase(&locks, &mut last).await;
}

#[tokio::test]
async fn mutex_without_token_excludes_and_creates_no_token() {
    let node = Node::start(&[]).unwrap();
    let (ours, others) = (locks_at(node.port()), locks_at(node.port()));
    let mutex = ours.mutex("m").without_token();
    let first = mutex.try_acquire().await.unwrap().unwrap();
    assert!(others.mutex("m").try_acquire().await.unwrap().is_none());
    assert!(others.mutex("m").without_token().try_acquire().await.unwrap().is_none());
    let mut next = Box::pin(mutex.acquire());
    assert!(next.as_mut().now_or_never().is_none());
    first.release().await.unwrap();
    let second = next.await.unwrap();
    assert_eq!((second.token(), get(&node, "pilotman:token")), (None, None));

    let waiting = waiter(&others.mutex("m"));
    queued(&node, "m", 1).await;
    assert_eq!(second.release().await.unwrap(), Release::Released);
    let token = granted("the hand-off", SHORT_TIMEOUT, waiting).await.token().unwrap();
    assert!(mutex.fenced().unwrap().acquire().await.unwrap().token() > token);
}

#[tokio::test]
async fn mutex_without_token_overtakes_no_waiter() {
    let node = Node::start(&[]).unwrap();
    let ours = locks_at(node.port());
    let _expired = ours.mutex("m").acquire().await.unwrap();
    let waiting = waiter(&locks_at(node.port()).mutex("m").without_token());
    queued(&node, "m", 1).await;
    node.cli(&["DEL", "m"]).unwrap();
    assert!(ours.mutex("m").without_token().try_acquire().await.unwrap().is_none());
    assert_eq!(granted("the waiter is first", SHORT_TIMEOUT, waiting).await.token(), None);
}

#[tokio::test]
async fn mutex_without_token_respects_application_data_and_leave_free() {
    let node = Node::start(&[]).unwrap();
    let ours = locks_at(node.port());
    node.cli(&["SET", "data", "text"]).unwrap();
    assert_eq!(ours.mutex("data").without_token().try_acquire().await.unwrap_err().kind(), ErrorKind::Misconfigured);
    assert_eq!(get(&node, "data").unwrap(), "text");

    node.cli(&["SET", "pilotman:free:{m}", "", "PX", "600000"]).unwrap();
    let _waiting = waiter(&ours.mutex("m").without_token());
    queued(&node, "m", 1).await;
    assert_eq!(get(&node, "m"), None);

    let guard = locks(at(node.port()).leave_free(20)).mutex("n").without_token().try_acquire().await.unwrap().unwrap();
    assert_eq!(guard.token(), None);
    assert_ne!(get(&node, "n").unwrap().split(':').nth(2), Some("0"), "free turns need the time of the grant");
}

#[tokio::test]
async fn mutex_without_token_survives_a_lost_set_reply_but_fails_on_a_lost_undo_reply() {
    let node = Node::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(node.port()).unwrap();
    let mutex = locks_at(proxy.port()).mutex("lost-m").without_token();
    proxy.lose_reply("lost-m", 0);
    let guard = mutex.try_acquire().await.unwrap().expect("the lock is free");
    assert!(proxy.wait_lost_replies(1, LONG));
    assert_eq!(guard.release().await.unwrap(), Release::Released);

    // The entry of a dead waiter makes the attempt undo its `SET`.
    node.cli(&["ZADD", "pilotman:queue:mutex:{lost-m}", "1", "dead"]).unwrap();
    proxy.lose_reply("EVALSHA", 0);
    assert_eq!(mutex.try_acquire().await.unwrap_err().kind(), ErrorKind::Unavailable);
    nothing_left(&node, SHORT_TIMEOUT).await;
}

#[tokio::test]
#[ignore = "long: it starts a server"]
async fn token_failure_in_a_hand_off_releases_the_lock_and_fails_the_waiter() {
    let node = Node::start(&[]).unwrap();
    let mutex = locks_at(node.port()).mutex("m").lease(LONG * 20);
    let first = mutex.acquire().await.unwrap();
    let mut next = std::pin::pin!(mutex.acquire());
    assert!(next.as_mut().now_or_never().is_none());
    // Forbid `TIME`, which only tokens need.
    node.cli(&["ACL", "SETUSER", "default", "-time"]).unwrap();
    assert_eq!(first.release().await.unwrap(), Release::Released);
    assert_eq!(tokio::time::timeout(LONG, next).await.unwrap().unwrap_err().kind(), ErrorKind::Misconfigured);
    assert_eq!(get(&node, "m"), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn mutex_without_token_is_refused_where_it_could_not_be_released() {
    let (node, cluster) = (Node::start(&[]).unwrap(), Cluster::start(&[]).unwrap());
    node.cli(&["ACL", "SETUSER", "default", "-@scripting"]).unwrap();
    for server in [&node, &cluster.nodes[cluster.owner(cluster.slot("m").unwrap()).unwrap()]] {
        let error = locks_at(server.port()).mutex("m").without_token().try_acquire().await.unwrap_err();
        assert_eq!((error.kind(), get(server, "m")), (ErrorKind::Misconfigured, None), "{error}");
    }
    // Scripts also work without the right to preload them.
    node.cli(&["ACL", "SETUSER", "default", "+eval", "+evalsha"]).unwrap();
    let guard = locks_at(node.port()).mutex("m").without_token().try_acquire().await.unwrap().unwrap();
    assert_eq!(guard.token(), None);
    assert_eq!(guard.release().await.unwrap(), Release::Released);
}
