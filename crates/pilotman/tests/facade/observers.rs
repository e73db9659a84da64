//! Tests that backends with push notifications report leader changes without waiting for a poll.

use std::time::{Duration, Instant};

use pilotman::Locks;
use pilotman_testkit::servers::redis::Node;
use pilotman_testkit::servers::{is_skipped, shared_or_skip};

const CHANGES: u32 = 30;
/// Less than the shortest time between two polls, so an observer that only polls fails the test.
const MAX_TIME_PER_CHANGE: Duration = Duration::from_millis(700);

async fn assert_changes_are_pushed(url: &str) {
    let name = pilotman_testkit::unique();
    let election = || Locks::open(url).unwrap().election(&name);
    let leadership = election().campaign("first").await.unwrap();
    let mut observer = election().observe();
    assert_eq!(observer.next().await.unwrap().unwrap().value(), "first");
    let start = Instant::now();
    for change in 0..CHANGES {
        let (leader, ()) = tokio::join!(observer.next(), async {
            // Let the observer start waiting first. Otherwise it would find the change without a notification.
            tokio::time::sleep(Duration::from_millis(20)).await;
            leadership.proclaim(change.to_string()).await.unwrap();
        });
        assert_eq!(leader.unwrap().unwrap().value(), change.to_string());
    }
    assert!(start.elapsed() < MAX_TIME_PER_CHANGE * CHANGES, "{:?}", start.elapsed());
    leadership.resign().await.unwrap();
    assert!(observer.next().await.unwrap().is_none());
}

#[tokio::test]
async fn memory_pushes_changes() {
    assert_changes_are_pushed("memory://observers").await;
}

#[tokio::test]
async fn redis_pushes_changes() {
    let Some(server) = shared_or_skip("redis") else { return };
    assert_changes_are_pushed(server.url()).await;
}

#[tokio::test]
#[ignore = "long: starts a cluster"]
async fn cluster_pushes_changes() {
    let Some(cluster) = shared_or_skip("redis-cluster") else { return };
    assert_changes_are_pushed(cluster.url()).await;
}

#[tokio::test]
async fn quorum_pushes_changes() {
    if is_skipped("redis") {
        return;
    }
    let nodes = [(); 3].map(|()| Node::start(&[]).unwrap());
    let hosts = nodes.each_ref().map(|node| format!("127.0.0.1:{}", node.port()));
    assert_changes_are_pushed(&format!("redlock://{}", hosts.join(","))).await;
}

#[tokio::test]
#[ignore = "long: starts ZooKeeper"]
async fn zookeeper_pushes_changes() {
    let Some(server) = shared_or_skip("zookeeper") else { return };
    assert_changes_are_pushed(server.url()).await;
}

#[cfg(feature = "etcd")]
#[tokio::test]
async fn etcd_pushes_changes() {
    let Some(server) = shared_or_skip("etcd") else { return };
    assert_changes_are_pushed(server.url()).await;
}
