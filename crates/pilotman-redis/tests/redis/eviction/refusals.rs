//! Policies under which nothing can protect a lock or a record.

use pilotman_core::{ErrorKind, LockOptions, Locks, Primitive, Waiver};
use pilotman_redis::RedisBackend;
use pilotman_testkit::servers::redis::Node;

use crate::common::setups::{cache, runs_tick};
use crate::common::*;

const WAY_OUT: [&str; 2] = ["volatile-lru", "allow=eviction"];

fn with_waiver(node: &Node) -> Locks {
    let mut options = LockOptions::default().operation_timeout(LONG);
    options.allow.insert(Waiver::Eviction);
    Locks::builder(RedisBackend::new(at(node.port())).unwrap()).options(options).build()
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_and_detached_locks_are_refused_under_allkeys_until_the_policy_is_mended_or_waived() {
    let node = Node::start(&cache("allkeys-lru")).unwrap();
    let locks = locks_at(node.port());
    let job = locks.mutex("report").job().tick("monday");
    let error = job.run(|_| async { panic!("the job has run") as () }).await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &WAY_OUT);

    let guard = locks.mutex("deploy").acquire().await.unwrap();
    assert_error(&guard.detach(LONG).await.unwrap_err(), ErrorKind::Misconfigured, &WAY_OUT);
    assert_eq!(get(&node, "deploy"), None);

    assert!(runs_tick(&with_waiver(&node), "monday").await.unwrap());
    node.cli(&["CONFIG", "SET", "maxmemory-policy", "volatile-lru"]).unwrap();
    assert!(runs_tick(&locks, "tuesday").await.unwrap());
    // A running service isn't stopped by a later change.
    node.cli(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]).unwrap();
    tokio::time::sleep(ms(1100)).await;
    for tick in ["wednesday", "thursday"] {
        assert!(runs_tick(&locks, tick).await.unwrap());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_are_refused_under_allkeys_random_and_lfu_but_an_operator_can_work() {
    let node = Node::start(&cache("allkeys-random")).unwrap();
    let locks = locks_at(node.port());
    assert_error(&locks.check().await.unwrap_err(), ErrorKind::Misconfigured, &WAY_OUT);
    for primitive in [Primitive::Mutex, Primitive::Read] {
        assert_error(&locks.lock("m", primitive).try_acquire().await.unwrap_err(), ErrorKind::Misconfigured, &WAY_OUT);
        assert_error(&locks.lock("m", primitive).acquire().await.unwrap_err(), ErrorKind::Misconfigured, &WAY_OUT);
    }

    node.cli(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lfu"]).unwrap();
    assert_error(&locks.mutex("m").try_acquire().await.unwrap_err(), ErrorKind::Misconfigured, &WAY_OUT);

    let _guard = with_waiver(&node).mutex("m").acquire().await.unwrap();
    assert_eq!(locks.list().await.unwrap().len(), 1);
    assert!(locks.diagnose().await.unwrap().iter().any(|finding| finding.what.contains("refused")));
    assert_eq!(locks.force_release("m", Primitive::Mutex).await.unwrap().len(), 1);
}
