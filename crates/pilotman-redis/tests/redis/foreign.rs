//! Tests what happens if a lock's key already contains application data, or another program's lock.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pilotman_core::{Error, ErrorKind, Primitive};
use pilotman_testkit::servers::redis::{Node, Reply};

use crate::common::{LONG, at, eventually, get, keys, locks, locks_at, nothing_left, within};
use crate::redlock::quorum::{TestNodes, quorum_locks};

const DATA: &str = "important hunter2";
const FOREIGN_LOCK_VALUES: [&str; 2] = ["0123456789abcdef0123456789abcdef", "3f2504e0-4f89-11d3-9a0c-0305e82c3301"];

/// Runs every operation on a mutex, and returns the errors.
async fn errors_from_all_operations(locks: &pilotman_core::Locks, name: &str) -> Vec<Error> {
    vec![
        locks.mutex(name).try_acquire().await.unwrap_err(),
        within("an answer", LONG, locks.mutex(name).acquire()).await.unwrap_err(),
        locks.inspect(name, Primitive::Mutex).await.unwrap_err(),
        locks.force_release(name, Primitive::Mutex).await.unwrap_err(),
    ]
}

#[track_caller]
fn assert_refused(errors: &[Error], key: &str) {
    for error in errors {
        let shown = format!("{error} {error:?}");
        assert_eq!(error.kind(), ErrorKind::Misconfigured, "{shown}");
        assert!(!shown.contains("hunter2"), "{shown}");
        assert!(shown.contains(key) || shown.contains("not a lock"), "{shown}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn data_is_neither_shown_nor_touched() {
    let node = Node::start(&[]).unwrap();
    let locks = locks_at(node.port());
    node.cli(&["SET", "users", DATA]).unwrap();
    let errors = errors_from_all_operations(&locks, "users").await;
    assert_refused(&errors, "users");
    assert!(errors[0].advice().unwrap().contains("foreign=no-expiry"));
    eventually("nobody waits for it", LONG, || keys(&node) == ["users"]).await;
    assert_eq!(get(&node, "users").as_deref(), Some(DATA));
    for (name, create_command) in [
        ("hash", &["HSET", "hash", "f", DATA][..]),
        ("list", &["RPUSH", "list", DATA]),
        ("set", &["SADD", "set", DATA]),
        ("sorted", &["ZADD", "sorted", "1", DATA]),
    ] {
        node.cli(create_command).unwrap();
        let before = node.cli(&["DUMP", name]).unwrap().to_string();
        assert_refused(&errors_from_all_operations(&locks, name).await, name);
        assert_eq!(node.cli(&["DUMP", name]).unwrap().to_string(), before);
    }
    // Data that starts with `pm:`, as our lock values do, doesn't make `list` fail.
    node.cli(&["SET", "almost", "pm:hunter2"]).unwrap();
    assert_eq!(locks.list().await.unwrap(), []);
    // With this option, a string without an expiry counts as another program's lock.
    let lenient = self::locks(at(node.port()).foreign_without_expiry(true));
    assert!(lenient.mutex("users").try_acquire().await.unwrap().is_none());
    let broken = lenient.force_release("users", Primitive::Mutex).await.unwrap();
    assert!(broken.len() == 1 && !format!("{broken:?}").contains("hunter2"), "{broken:?}");
    assert_eq!(get(&node, "users"), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_locks_are_respected_and_broken_without_showing_their_value() {
    let node = Node::start(&[]).unwrap();
    let locks = locks(at(node.port()).key_format("{}").unwrap());
    let without_expiry = FOREIGN_LOCK_VALUES.map(|token| vec!["SET", "m", token]);
    for set in without_expiry.into_iter().chain([vec!["SET", "m", DATA, "PX", "60000"]]) {
        node.cli(&set).unwrap();
        assert!(locks.mutex("m").try_acquire().await.unwrap().is_none(), "{set:?}");
        let holders = locks.inspect("m", Primitive::Mutex).await.unwrap().holders;
        let shown = format!("{holders:?}");
        assert!(holders.len() == 1 && shown.contains("another program") && !shown.contains(&set[2][..8]), "{shown}");
        let broken = locks.force_release("m", Primitive::Mutex).await.unwrap();
        assert_eq!((broken.len(), &broken[0].owner), (1, &holders[0].owner));
        assert!(locks.mutex("m").try_acquire().await.unwrap().is_some(), "the force release should free the lock");
        nothing_left(&node, LONG).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn data_on_the_nodes_of_a_quorum_is_neither_shown_nor_touched() {
    let quorum = TestNodes::start_initialized(3).await;
    let locks = quorum.ready().await;
    for node in &quorum.0 {
        node.cli(&["SET", "users", DATA]).unwrap();
        node.cli(&["SET", "m", FOREIGN_LOCK_VALUES[0]]).unwrap();
    }
    assert_refused(&errors_from_all_operations(&locks, "users").await, "users");
    let lenient = quorum_locks(
        pilotman_redis::Redlock::new(quorum.ports().into_iter().map(|port| at(port).foreign_without_expiry(true)))
            .name("test"),
    );
    assert!(lenient.mutex("users").try_acquire().await.unwrap().is_none());
    for node in &quorum.0 {
        eventually("nobody waits for it", LONG, || get(node, "users").as_deref() == Some(DATA)).await;
    }
    assert!(locks.mutex("m").try_acquire().await.unwrap().is_none());
    assert_eq!(lenient.force_release("m", Primitive::Mutex).await.unwrap().len(), 1);
    assert_eq!(quorum.0[0].cli(&["EXISTS", "m"]).unwrap(), Reply::Integer(0));
    assert!(locks.mutex("m").try_acquire().await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_of_another_program_is_named_by_its_key() {
    let node = Node::start(&[]).unwrap();
    let ours = locks(at(node.port()).key_format("shop:{}").unwrap());
    let physical = ours.with_physical_names();
    assert_eq!(
        node.cli(&["SET", "job-lock:nightly", FOREIGN_LOCK_VALUES[0], "NX", "PX", "60000"]).unwrap().to_string(),
        "OK"
    );
    let mutex = physical.mutex("job-lock:nightly");
    assert!(mutex.try_acquire().await.unwrap().is_none());
    assert_eq!(physical.inspect("job-lock:nightly", Primitive::Mutex).await.unwrap().holders.len(), 1);
    node.cli(&["DEL", "job-lock:nightly"]).unwrap();
    let guard = within("the lock is free", LONG, mutex.acquire()).await.unwrap();
    let set = node.cli(&["SET", "job-lock:nightly", FOREIGN_LOCK_VALUES[0], "NX", "PX", "60000"]).unwrap();
    assert_eq!(set, Reply::Nil, "our hold must exclude the other program");
    guard.release().await.unwrap();
}

/// Starts a job that runs at most once in this interval, and returns whether it ran.
async fn job_runs(locks: &pilotman_core::Locks, name: &str, interval: Duration) -> bool {
    let has_run = AtomicBool::new(false);
    let work = |_| {
        has_run.store(true, Ordering::SeqCst);
        async { Ok::<_, std::io::Error>(()) }
    };
    let _ = locks.mutex(name).job().at_least(interval).run(work).await.unwrap();
    has_run.into_inner()
}

#[tokio::test(flavor = "multi_thread")]
async fn record_belongs_to_the_key_of_its_lock() {
    let node = Node::start(&[]).unwrap();
    let (ours, hour) = (locks(at(node.port()).key_format("app:{}").unwrap()), Duration::from_secs(3600));
    assert!(job_runs(&ours, "j", hour).await);
    assert!(job_runs(&ours.with_physical_names(), "j", hour).await, "the key `j` is another lock");
    assert!(!job_runs(&ours.with_physical_names(), "app:j", hour).await, "the key `app:j` is the same lock");
}

#[tokio::test(flavor = "multi_thread")]
async fn record_is_kept_if_the_interval_is_duration_max() {
    let node = Node::start(&[]).unwrap();
    for runs in [true, false] {
        assert_eq!(job_runs(&locks_at(node.port()), "once", Duration::MAX).await, runs);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_whose_key_is_the_prefix_is_listed() {
    let node = Node::start(&[]).unwrap();
    let ours = locks(at(node.port()).key_format("app{}").unwrap());
    let _guard = ours.with_physical_names().mutex("app").acquire().await.unwrap();
    assert_eq!(ours.list().await.unwrap().into_iter().map(|lock| lock.physical).collect::<Vec<_>>(), ["app"]);
}

/// The .NET layouts use the keys `NAME`, `NAME.readers` and `NAME.writer`, which may already hold other data.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it starts a server"]
async fn data_under_the_keys_of_dotnet_layouts_is_not_touched() {
    let quorum = TestNodes::start_initialized(1).await;
    let node = &quorum.0[0];
    node.cli(&["ZADD", "scores", "7", DATA]).unwrap();
    node.cli(&["SADD", "blog.readers", DATA]).unwrap();
    node.cli(&["SET", "book.writer", DATA]).unwrap();
    let state = || {
        ["scores", "blog.readers", "book.writer"]
            .map(|key| ["DUMP", "PTTL"].map(|read| node.cli(&[read, key]).unwrap()))
    };
    let before = state();
    let single = locks(at(node.port()).dotnet_rw(true).dotnet_semaphore(true));
    let redlock = quorum_locks(quorum.redlock().dotnet_rw(true));
    for (locks, name, primitive) in [
        (&single, "scores", Primitive::Permit(std::num::NonZeroU32::MIN)),
        (&single, "blog", Primitive::Read),
        (&single, "book", Primitive::Write),
        (&redlock, "blog", Primitive::Read),
        (&redlock, "book", Primitive::Write),
    ] {
        let (acquired, force_released) =
            (locks.lock(name, primitive).try_acquire().await, locks.force_release(name, primitive).await);
        assert_eq!(state(), before, "{name}");
        assert_refused(&[acquired.unwrap_err(), force_released.unwrap_err()], name);
    }
}
