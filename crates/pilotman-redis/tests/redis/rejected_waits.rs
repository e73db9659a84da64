//! Tests servers that answer attempts, but reject every wait.

use pilotman_core::Locks;
use pilotman_testkit::servers::redis::Node;

use crate::common::{LONG, eventually, get, locks_at, ms};
use crate::redlock::quorum::TestNodes;

/// A full server refuses a held lock as usual, because that needs no write. But it can't queue a waiter.
async fn assert_wait_fails_with_the_reason(nodes: &[Node], holder: Locks, ours: Locks) {
    let (held, mutex) = (holder.mutex("m").acquire().await.unwrap(), ours.mutex("m"));
    ours.check().await.unwrap();
    for node in nodes {
        eventually("the node has the lock", LONG, || get(node, "m").is_some()).await;
        node.cli(&["CONFIG", "SET", "maxmemory", "1"]).unwrap();
    }
    assert!(mutex.try_acquire().await.unwrap().is_none());
    let (waited, ()) = tokio::join!(mutex.try_acquire_for(ms(1500)), async {
        tokio::time::sleep(ms(300)).await;
        held.release().await.unwrap();
    });
    let error = waited.expect_err("a free lock was reported as held");
    assert!(error.to_string().contains("no memory left"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_wait_is_not_contention_in_real_time() {
    let node = Node::start(&[]).unwrap();
    let (holder, ours) = (locks_at(node.port()), locks_at(node.port()));
    assert_wait_fails_with_the_reason(&[node], holder, ours).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_that_a_quorum_rejects_is_not_contention_in_real_time() {
    let nodes = TestNodes::start_initialized(3).await;
    assert_wait_fails_with_the_reason(&nodes.0, nodes.ready().await, nodes.ready().await).await;
}
