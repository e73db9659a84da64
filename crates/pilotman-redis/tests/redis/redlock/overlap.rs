//! Tests clients whose majorities have only one node in common.

use futures_util::FutureExt;
use pilotman_core::Guard;
use pilotman_redis::RedlockBackend;

use crate::common::gate::Gate;
use crate::common::{LONG, Records, THEIRS, at, eventually, get};
use crate::redlock::quorum::{TestNodes, redlock};

#[tokio::test]
async fn token_from_one_node_is_known_to_the_next_majority() {
    let quorum = TestNodes::start_initialized(3).await;
    let proxies = [quorum.proxies(), quorum.proxies()];
    let (ours, others) = (proxies[0].ready().await.mutex("m"), proxies[1].ready().await.mutex("m"));
    proxies[0].cut(2);
    proxies[1].cut(0);
    let set_counter = |token| quorum.0[0].cli(&["SET", "pilotman:quorum:token:mutex:{m}", token]).unwrap();
    let assert_next_exceeds = async |guard: Guard| {
        let token = guard.token();
        guard.finish().await.unwrap();
        let next = others.acquire_timeout(LONG).await.unwrap();
        assert!(next.token() > token, "{:?} after {token:?}", next.token());
        next.finish().await.unwrap();
    };

    set_counter("7000000000000000");
    let guard = ours.acquire_timeout(LONG).await.unwrap();
    assert!(guard.token() > Some(7_000_000_000_000_000));
    assert_next_exceeds(guard).await;

    // A local hand-off gets its token from another script.
    let first = ours.acquire_timeout(LONG).await.unwrap();
    let mut second = Box::pin(ours.acquire_timeout(LONG));
    assert!(second.as_mut().now_or_never().is_none());
    set_counter("8000000000000000");
    drop(first);
    assert_next_exceeds(second.await.unwrap()).await;
}

#[tokio::test]
async fn record_that_is_overtaken_between_two_nodes_is_refused_and_never_read() {
    let quorum = TestNodes::start_initialized(3).await;
    let gate = Gate::new(quorum.0[1].port(), "the older record");
    let proxies = quorum.proxies();
    proxies.cut_all();
    let client = |ports: [u16; 3]| Records::new(RedlockBackend::new(redlock(ports.map(at))).unwrap());
    let slow = client([proxies.0[0].port(), gate.port(), quorum.0[2].port()]);
    let fast = client([quorum.0[0].port(), quorum.0[1].port(), proxies.0[2].port()]);
    let overtake = async {
        gate.reached().await;
        let has_record = || !quorum.0[2].cli(&["KEYS", "*:record:*"]).unwrap().items().is_empty();
        eventually("one node has the older record", LONG, has_record).await;
        assert!(fast.write(2, "the newer record").await.unwrap());
        gate.open();
    };
    let (is_written, ()) = tokio::join!(slow.write(1, "the older record"), overtake);
    assert!(!is_written.unwrap());
    assert_eq!(slow.read().await, "the newer record");
}

/// By the time a copy arrives, the key on that node may be part of the next holder's majority.
#[tokio::test]
async fn copy_of_a_hold_does_not_replace_another_grant() {
    let quorum = TestNodes::start_initialized(3).await;
    let node = &quorum.0[2];
    node.cli(&["SET", "m", THEIRS, "PX", "600000"]).unwrap();
    let _guard = quorum.ready().await.mutex("m").acquire().await.unwrap();
    eventually("the copy waits at the front of the queue", LONG, || {
        let front = node.cli(&["ZCOUNT", "pilotman:quorum:queue:mutex:{m}", "0", "0"]).unwrap();
        assert_eq!(get(node, "m").as_deref(), Some(THEIRS));
        front.integer() == Some(1)
    })
    .await;
}
