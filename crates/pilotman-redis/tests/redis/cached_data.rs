//! Data that a program caches under a lock's name is neither waited for nor deleted.

use pilotman_core::{ErrorKind, Locks, Primitive};
use pilotman_redis::RedisNode;
use pilotman_testkit::servers::redis::Node;

use crate::common::*;
use crate::redlock::quorum::{checked, quorum_locks, redlock};

const CACHED: [&str; 8] = [
    r#"{"id":42,"etag":"0123456789abcdef0123456789abcdef"}"#,
    "1",
    "",
    "paid",
    "<p>Invoice 42</p>",
    "2027-01-05T10:00:00Z",
    "twenty-four bytes, plain",
    "c2Vzc2lvbjogYWxpY2UsIGFkbWlu",
];

/// In the style of redis-py, DistributedLock, Spring, redsync, redislock, rslock and rueidislock.
const IDS: [&str; 7] = [
    "0123456789abcdef0123456789abcdef",
    "web-1_4711_0123456789abcdef0123456789abcdef",
    "123e4567-e89b-42d3-a456-426614174000",
    "q83vEjRWeJq83vEjRWeJ+w==",
    "q83vEjRWeJq83vEjRWeJ-w",
    "\u{1}9 random bytes here",
    "\u{7f}23 more bytes of chance",
];

/// Returns clients of one server and of a quorum.
async fn clients(node: &Node, options: impl Fn(RedisNode) -> RedisNode) -> [Locks; 2] {
    [locks(options(at(node.port()))), checked(quorum_locks(redlock([options(at(node.port()))]))).await]
}

#[tokio::test(flavor = "multi_thread")]
async fn cached_value_is_an_error_and_stays_also_under_a_prefix() {
    let node = Node::start(&[]).unwrap();
    for prefix in ["", "app:"] {
        let key = format!("{prefix}invoice");
        let way_out = format!("key-format={prefix}{{}}");
        for locks in clients(&node, |options| options.prefix(prefix).unwrap()).await {
            for value in CACHED {
                node.cli(&["SET", &key, value, "EX", "600"]).unwrap();
                let errors = [
                    locks.mutex("invoice").try_acquire().await.unwrap_err(),
                    locks.mutex("invoice").acquire().await.unwrap_err(),
                    locks.inspect("invoice", Primitive::Mutex).await.unwrap_err(),
                    locks.force_release("invoice", Primitive::Mutex).await.unwrap_err(),
                ];
                for error in errors {
                    assert_error(&error, ErrorKind::Misconfigured, &["not a lock", &way_out]);
                }
                assert_eq!(get(&node, &key).as_deref(), Some(value));
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn random_id_is_a_holder_but_is_not_deleted() {
    let node = Node::start(&[]).unwrap();
    for locks in clients(&node, |options| options).await {
        for id in IDS {
            node.cli(&["SET", "m", id, "EX", "600"]).unwrap();
            assert!(locks.mutex("m").try_acquire().await.unwrap().is_none(), "{id}");
            assert_eq!(locks.inspect("m", Primitive::Mutex).await.unwrap().holders.len(), 1);
            let error = locks.force_release("m", Primitive::Mutex).await.unwrap_err();
            assert_error(&error, ErrorKind::Misconfigured, &["may be its data", "key-format={}"]);
            assert_eq!(get(&node, "m").as_deref(), Some(id));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn options_for_other_programs_make_any_value_that_expires_a_holder() {
    let node = Node::start(&[]).unwrap();
    let mut all = Vec::from(clients(&node, |options| options.key_format("{}").unwrap()).await);
    all.extend(clients(&node, |options| options.foreign_without_expiry(true)).await);
    all.extend(clients(&node, |options| options).await.map(|locks| locks.with_physical_names()));
    all.push(locks(at(node.port()).leave_free(20)));
    all.push(checked(quorum_locks(redlock([at(node.port())]).leave_free(20))).await);
    for locks in all {
        node.cli(&["SET", "m", "1", "EX", "600"]).unwrap();
        assert!(locks.mutex("m").try_acquire().await.unwrap().is_none());
        assert_eq!(locks.force_release("m", Primitive::Mutex).await.unwrap().len(), 1);
        assert_eq!(get(&node, "m"), None);
    }
}
