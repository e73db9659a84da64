//! Records have no expiry on a server that can evict, and sweeps remove them when they are due.

use std::sync::Arc;

use pilotman_core::backend::{Backend, NewRecord, RecordKey, RecordKind, RecordVersion};
use pilotman_core::{LockOptions, Locks, Name};
use pilotman_redis::{RedisBackend, RedlockBackend};
use pilotman_testkit::servers::redis::Node;

use super::evict_all;
use crate::common::setups::{cache, runs_tick};
use crate::common::*;
use crate::redlock::quorum::{checked, quorum_locks, redlock};

#[tokio::test(flavor = "multi_thread")]
async fn tick_runs_once_although_everything_that_expires_is_evicted() {
    let nodes = [(); 2].map(|()| Node::start(&cache("volatile-lru")).unwrap());
    let clients = [locks_at(nodes[0].port()), checked(quorum_locks(redlock([at(nodes[1].port())]))).await];
    for (node, locks) in nodes.iter().zip(clients) {
        assert!(runs_tick(&locks, "monday").await.unwrap());
        evict_all(node);
        assert!(!runs_tick(&locks, "monday").await.unwrap(), "the tick has run twice");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_does_not_take_records_for_other_data() {
    let node = Node::start(&cache("volatile-lru")).unwrap();
    let locks = locks_at(node.port());
    for name in ["a", "b", "c", "d"] {
        assert!(!locks.mutex(name).job().tick("monday").run(|_| async {}).await.unwrap().is_skipped());
    }
    let _guard = locks.mutex("m").acquire().await.unwrap();
    let warns = async || locks.diagnose().await.unwrap().iter().any(|finding| finding.about == "keys");
    assert!(!warns().await);
    node.cli(&["SET", "users", "1"]).unwrap();
    assert!(warns().await);
}

fn record_key(name: &str) -> String {
    format!("pilotman:record:election:{{{name}}}")
}

#[tokio::test(flavor = "multi_thread")]
async fn sweep_deletes_only_a_record_that_is_itself_overdue() {
    let node = Node::start(&cache("volatile-lru")).unwrap();
    let backend: Arc<dyn Backend> = Arc::new(RedisBackend::new(at(node.port())).unwrap());
    let options = LockOptions::default().operation_timeout(LONG);
    let _locks = Locks::builder_shared(backend.clone()).options(options).build();
    let write = async |name: &str, token, keep| {
        let key = RecordKey { name: Name::new(name).unwrap(), kind: RecordKind::Election };
        let record = NewRecord { version: RecordVersion { token, revision: 0 }, value: "x".to_owned(), keep };
        assert!(backend.extensions().records.unwrap().write(&key, &record).await.unwrap());
    };
    for name in ["overdue", "new leader", "old client's leader", "old client's expiry"] {
        write(name, 5, Some(ms(1))).await;
    }
    write("not yet due", 5, Some(LONG * 10)).await;
    write("new leader", 6, None).await;
    // A client without notes leaves the list of due keys as it is.
    node.cli(&["SET", &record_key("old client's leader"), "6 0 1 x"]).unwrap();
    node.cli(&["PEXPIRE", &record_key("old client's expiry"), "600000"]).unwrap();
    tokio::time::sleep(ms(10)).await;

    locks_at(node.port()).mutex("m").acquire().await.unwrap().release().await.unwrap();
    let due = || node.cli(&["ZCARD", "pilotman:due"]).unwrap().integer();
    eventually("the overdue entries are gone", LONG, || due() == Some(1)).await;
    assert_eq!(get(&node, &record_key("overdue")), None);
    for name in ["new leader", "old client's leader", "old client's expiry", "not yet due"] {
        assert!(get(&node, &record_key(name)).is_some(), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn quorum_copies_a_record_to_a_node_that_has_lost_it() {
    let nodes = [&cache("volatile-lru")[..], &[], &[]].map(|arguments| Node::start(arguments).unwrap());
    let options = redlock(nodes.iter().map(|node| at(node.port())));
    let locks = checked(pilotman_testkit::locks!(RedlockBackend::new(options).unwrap())).await;
    assert!(runs_tick(&locks, "monday").await.unwrap());
    let key = "pilotman:record:job:{report}";
    let has_ended = |node| get(node, key).is_some_and(|record| record.contains("succeeded"));
    eventually("all nodes have the record", LONG, || nodes.iter().all(has_ended)).await;

    for node in &nodes {
        let record = get(node, key);
        node.cli(&["DEL", key]).unwrap();
        assert!(!runs_tick(&locks, "monday").await.unwrap(), "the tick has run twice");
        eventually("the node has the record again", LONG, || has_ended(node)).await;
        let fields = |record: Option<String>| Vec::from_iter(record.unwrap().splitn(4, ' ').map(str::to_owned));
        let (before, after) = (fields(record), fields(get(node, key)));
        let since = |fields: &[String]| fields[2].parse::<u64>().unwrap();
        assert!(since(&before).abs_diff(since(&after)) < 5_000_000);
        assert_eq!(before[3], after[3]);
    }
    let days_left = nodes[2].cli(&["TTL", key]).unwrap().integer().unwrap() / 86_400;
    assert!((99..=101).contains(&days_left), "{days_left}");
}
