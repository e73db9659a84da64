//! Ports of the applicable SQL tests from the .NET DistributedLock library, under their original names.

use std::time::{Duration, Instant};

use pilotman_core::{Locks, NameRule, Primitive, Release};
use pilotman_testkit::wait::{LIMIT, within};
use tokio::task::JoinSet;

use crate::common::{holder, locks, locks_with, options, until, with_timeout};
use crate::fake::Database;

#[tokio::test]
async fn test_connection_does_not_leak() {
    let database = Database::start();
    let locks = locks_with(&database, options().application_name("leak"));
    for _ in 0..30 {
        // A slow wait would open a second session to probe the server.
        locks.mutex("m").try_acquire().await.unwrap().unwrap().release().await.unwrap();
        assert_eq!(database.sessions_of("leak").len(), 1);
    }
    with_timeout("the backend closes", locks.close()).await;
    until("no session is left", || database.sessions_of("leak").is_empty()).await;
}

async fn assert_holders_are_pinged(database: &Database) {
    let entries = database.lock_entries("");
    assert!(!entries.is_empty());
    for entry in entries {
        let before = database.requests(entry.session);
        until("the idle holder sends heartbeats", || database.requests(entry.session) >= before + 2).await;
    }
}

/// A session that holds a lock is never idle for long, because the backend pings it.
#[tokio::test]
async fn test_keepalive_protects_from_idle_session_killer() {
    let database = Database::start();
    let locks = locks(&database);
    let guard = locks.mutex("m").acquire().await.unwrap();
    let upgradeable = locks.rw_lock("x").upgradeable_read().await.unwrap();
    assert_holders_are_pinged(&database).await;
    guard.ensure_held().unwrap();
    guard.release().await.unwrap();
    upgradeable.release().await.unwrap();
}

#[tokio::test]
async fn test_keepalive_does_not_create_race_condition() {
    let database = Database::start();
    let locks = locks(&database);
    for _ in 0..25 {
        let guard = locks.mutex("m").acquire().await.unwrap();
        tokio::time::sleep(Duration::from_millis(10)).await;
        assert_eq!(guard.release().await.unwrap(), Release::Released);
        let mut upgradeable = locks.rw_lock("x").upgradeable_read().await.unwrap();
        upgradeable.upgrade().await.unwrap();
        upgradeable.release().await.unwrap();
    }
}

#[tokio::test]
async fn test_keepalive_protects_from_idle_session_killer_after_failed_upgrade() {
    let database = Database::start();
    let locks = locks(&database);
    let reader = locks.rw_lock("x").read().await.unwrap();
    let mut upgradeable = locks.rw_lock("x").upgradeable_read().await.unwrap();
    assert!(!upgradeable.try_upgrade().await.unwrap());
    assert_holders_are_pinged(&database).await;
    reader.release().await.unwrap();
    with_timeout("the upgrade succeeds", upgradeable.upgrade()).await.unwrap();
    upgradeable.release().await.unwrap();
}

#[tokio::test]
async fn test_idle_session_killer() {
    let database = Database::start();
    let locks = locks(&database);
    let guard = locks.mutex("m").acquire().await.unwrap();
    database.kill(holder(&database, "m"));
    with_timeout("the loss is reported", guard.lost()).await;
    assert!(matches!(guard.release().await.unwrap(), Release::AlreadyLost(_)));
}

#[tokio::test]
async fn test_lock_abandonment_with_time_based_cleanup_run() {
    let database = Database::start();
    let locks = locks(&database);
    drop(locks.mutex("m").acquire().await.unwrap());
    until("the lock is released", || database.holders("m").is_empty()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn test_high_concurrency_with_small_pool() {
    let database = Database::start();
    let mut sessions = pilotman_oracle::SessionOptions::default();
    sessions.max_sessions = 1;
    let locks = locks_with(&database, options().sessions(sessions));
    let mut tasks = JoinSet::new();
    for task in 0..10u64 {
        let locks: Locks = locks.clone();
        tasks.spawn(async move {
            for round in 0..100 {
                let mutex = locks.mutex(format!("m-{}", (task * 7 + round * 13) % 20));
                if let Some(guard) = mutex.try_acquire().await.unwrap() {
                    guard.release().await.unwrap();
                }
            }
        });
    }
    let start = Instant::now();
    while let Some(done) = within("all tasks end", 5 * LIMIT, tasks.join_next()).await {
        done.unwrap();
    }
    println!("1000 attempts in {:?}", start.elapsed());
    assert!(database.sessions() <= 1);
}

#[tokio::test]
async fn test_broken_connection_does_not_corrupt_pool() {
    let database = Database::start();
    let locks = locks(&database);
    let guard = locks.mutex("a").acquire().await.unwrap();
    database.kill(holder(&database, "a"));
    for name in ["b", "c", "a"] {
        with_timeout("the lock is acquired", locks.mutex(name).acquire()).await.unwrap().release().await.unwrap();
    }
    assert!(matches!(guard.release().await.unwrap(), Release::AlreadyLost(_)));
}

/// Checks the shape of mapped names. Other tests compare the hashes with the .NET library's test vectors.
#[tokio::test]
async fn oracle_name_compatibility() {
    let database = Database::start();
    let (default_locks, dotnet_rw_locks) = (locks(&database), locks_with(&database, options().dotnet_rw(true)));
    let physical = |locks: &Locks, name: &str, primitive| locks.physical_name(name, primitive).unwrap();
    for name in ["abc", "ABC", "\\", " ", &"a".repeat(128)] {
        assert_eq!(physical(&default_locks, name, Primitive::Mutex), name);
        assert_eq!(physical(&dotnet_rw_locks, name, Primitive::Write), name);
    }
    let long = physical(&default_locks, &"a".repeat(129), Primitive::Mutex);
    assert!(long.starts_with(&"a".repeat(40)) && long.len() == 128 && long.ends_with("=="), "{long}");
}

/// Checks that a reader-writer lock and a mutex with the same name exclude each other, as in the .NET provider.
#[tokio::test]
async fn oracle_provider() {
    let database = Database::start();
    let locks = locks_with(&database, options().dotnet_rw(true));
    let reader = locks.rw_lock("x").read().await.unwrap();
    let mut upgradeable = locks.rw_lock("x").upgradeable_read().await.unwrap();
    assert!(locks.rw_lock("x").try_write().await.unwrap().is_none());
    assert!(locks.mutex("x").try_acquire().await.unwrap().is_none(), "with dotnet_rw they are one lock");
    reader.release().await.unwrap();
    upgradeable.upgrade().await.unwrap();
    assert!(locks.rw_lock("x").try_read().await.unwrap().is_none());
    upgradeable.release().await.unwrap();
    let mutex = locks.mutex("x").acquire().await.unwrap();
    assert!(locks.rw_lock("x").try_read().await.unwrap().is_none());
    mutex.release().await.unwrap();
}

#[tokio::test]
async fn oracle_options() {
    let database = Database::start();
    let locks = locks_with(&database, options().application_name("named").names(NameRule::Strict).prefix("app."));
    let guard = locks.mutex("m").acquire().await.unwrap();
    assert_eq!(database.sessions_of("named").len(), 1);
    assert!(locks.physical_name("m", Primitive::Mutex).unwrap().starts_with("app_m."));
    guard.release().await.unwrap();
}
