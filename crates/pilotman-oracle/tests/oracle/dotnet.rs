//! Ports of the Oracle tests of the .NET DistributedLock library. The session suite has those that all databases share.

use pilotman_core::{Locks, NameRule, Primitive};

use crate::common::{Database, locks, locks_with};

/// Checks the shape of mapped names. Other tests compare the hashes with the .NET library's test vectors.
#[tokio::test]
async fn oracle_name_compatibility() {
    let database = Database::start();
    let (default_locks, dotnet_rw_locks) = (locks(&database), locks_with(database.options().dotnet_rw(true)));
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
    let locks = locks_with(database.options().dotnet_rw(true));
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
    let locks = locks_with(database.options().application_name("named").names(NameRule::Strict).prefix("app."));
    let guard = locks.mutex("m").acquire().await.unwrap();
    assert_eq!(database.sessions_of("named").len(), 1);
    assert!(locks.physical_name("m", Primitive::Mutex).unwrap().starts_with("app_m."));
    guard.release().await.unwrap();
}
