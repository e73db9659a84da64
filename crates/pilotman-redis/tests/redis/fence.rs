//! Fenced writes. The rules that all resources share are tested in the crate `pilotman`.

use pilotman_core::{ErrorKind, Fence};
use pilotman_redis::{fence, redis};
use pilotman_testkit::servers::redis::{Cluster, Node};

use crate::common::{assert_error, get, locks_at};
use crate::redlock::quorum::TestNodes;

async fn connect(port: u16) -> redis::aio::MultiplexedConnection {
    let client = redis::Client::open(format!("redis://127.0.0.1:{port}")).unwrap();
    client.get_multiplexed_async_connection().await.unwrap()
}

#[tokio::test]
async fn any_command_with_one_key_can_be_fenced() {
    let node = Node::start(&[]).unwrap();
    let mut connection = connect(node.port()).await;
    let guard = locks_at(node.port()).mutex("invoice:42").acquire().await.unwrap();
    let fence = guard.held().fence().unwrap();
    let older = Fence::new(fence.lock(), fence.source(), fence.token() - 1).unwrap();

    let total: i64 = fence::query(&mut connection, &fence, redis::cmd("HINCRBY").arg("totals").arg("payments").arg(2))
        .await
        .unwrap();
    assert_eq!(total, 2);
    let none: Option<String> = fence::query(&mut connection, &fence, redis::cmd("GET").arg("missing")).await.unwrap();
    assert_eq!(none, None);
    // One record of the newest fence protects all keys that are written under the lock.
    let late = fence::query::<i64>(&mut connection, &older, redis::cmd("DEL").arg("totals")).await.unwrap_err();
    assert_eq!(late.kind(), ErrorKind::Stale, "{late}");
    let late = fence::set(&mut connection, &older, "never written", 1).await.unwrap_err();
    assert_eq!(late.kind(), ErrorKind::Stale, "{late}");

    let newer = Fence::new(fence.lock(), fence.source(), u64::MAX).unwrap();
    fence::admit(&mut connection, &newer).await.unwrap();
    assert_eq!(fence::admit(&mut connection, &fence).await.unwrap_err().kind(), ErrorKind::Stale);
    let record = get(&node, "pilotman:fence:{invoice:42}:redis/mutex");
    assert_eq!(record.as_deref(), Some("0:18446744073709551615"));

    // By default the key of a lock is its plain name.
    let error = fence::set(&mut connection, &newer, "invoice:42", "paid").await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["stores a lock", "use another key"]);
    guard.ensure_held().unwrap();
    guard.release().await.unwrap();

    let error =
        fence::query::<()>(&mut connection, &newer, redis::cmd("LPUSH").arg("totals").arg(1)).await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["a different type"]);
    let error = fence::query::<()>(&mut connection, &newer, redis::cmd("HSET").arg("totals").arg(1)).await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["rejected the command HSET"]);
    let error = fence::query::<()>(&mut connection, &newer, redis::cmd("HSTE").arg("totals")).await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["rejected the command HSTE"]);
    let error = fence::query::<i64>(&mut connection, &newer, &redis::cmd("PING")).await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["has no key"]);
    let error = fence::query::<i64>(&mut connection, &newer, redis::cmd("HGETALL").arg("totals")).await.unwrap_err();
    assert!(error.to_string().contains("a different type than the program expects"), "{error}");
}

#[tokio::test]
async fn error_names_the_rights_that_a_fenced_write_needs() {
    let node = Node::start(&[]).unwrap();
    let allow = |rules: &str| {
        node.cli(&["ACL", "SETUSER", "job"].into_iter().chain(rules.split(' ')).collect::<Vec<_>>()).unwrap()
    };
    allow("on >job-secret ~app:* +@connection +@scripting +incr");
    let client = redis::Client::open(format!("redis://job:job-secret@127.0.0.1:{}", node.port())).unwrap();
    let mut connection = client.get_multiplexed_async_connection().await.unwrap();
    let (fence, count) = (Fence::new("m", "redis/mutex", 1).unwrap(), redis::cmd("INCR").arg("app:count").clone());
    let error = fence::query::<i64>(&mut connection, &fence, &count).await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["a fenced INCR"]);
    let advice = error.advice().unwrap();
    allow(&advice[advice.find('~').unwrap()..]);
    for expected in [1, 2] {
        assert_eq!(fence::query::<i64>(&mut connection, &fence, &count).await.unwrap(), expected);
    }
}

#[tokio::test]
async fn keys_in_a_cluster_must_have_the_slot_of_the_lock() {
    let cluster = Cluster::start(&[]).unwrap();
    let nodes = cluster.nodes.iter().map(|node| format!("redis://127.0.0.1:{}", node.port()));
    let client = redis::cluster::ClusterClient::new(nodes).unwrap();
    let mut connection = client.get_async_connection().await.unwrap();
    for (lock, key) in [("invoice:42", "{invoice:42}:total"), ("{a}:b", "{a}:total"), ("a}b", "a}b")] {
        let fence = |token| Fence::new(lock, "redis/mutex", token).unwrap();
        fence::set(&mut connection, &fence(8), key, 1).await.unwrap();
        assert_eq!(fence::set(&mut connection, &fence(7), key, 2).await.unwrap_err().kind(), ErrorKind::Stale);
        let error = fence::set(&mut connection, &fence(9), "{elsewhere}", 1).await.unwrap_err();
        assert_error(&error, ErrorKind::Misconfigured, &["a different hash slot", "in braces"]);
    }
}

#[tokio::test]
async fn token_with_fewer_digits_is_stale() {
    let node = Node::start(&[]).unwrap();
    let mut connection = connect(node.port()).await;
    let fence = |token| Fence::new("m", "etcd/mutex", token).unwrap();
    fence::set(&mut connection, &fence(10), "total", 1).await.unwrap();
    assert_eq!(fence::set(&mut connection, &fence(9), "total", 2).await.unwrap_err().kind(), ErrorKind::Stale);
}

#[tokio::test]
async fn write_does_not_replace_the_lock_of_a_quorum() {
    let quorum = TestNodes::start_initialized(1).await;
    let guard = quorum.ready().await.mutex("m").acquire().await.unwrap();
    let mut connection = connect(quorum.0[0].port()).await;
    let error = fence::set(&mut connection, &guard.held().fence().unwrap(), "m", "paid").await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["stores a lock"]);
    guard.finish().await.unwrap();
}
