//! Tests the helpers for application tests: in-memory locks, a manual clock and seeded randomness.

use std::sync::Arc;
use std::time::Duration;

use pilotman::clock::ManualClock;
use pilotman::random::SeededRandom;
use pilotman::{ErrorKind, Locks, blocking};

#[test]
fn blocking_memory_locks_are_shared_only_between_clones() {
    let locks = blocking::Locks::memory();
    let clone = locks.clone();
    let _guard = locks.mutex("m").acquire().unwrap();
    assert!(clone.mutex("m").try_acquire().unwrap().is_none());
    assert!(blocking::Locks::memory().mutex("m").try_acquire().unwrap().is_some());
}

#[tokio::test]
async fn injected_clock_expires_holds() {
    let (clock, hour) = (ManualClock::new(), Duration::from_secs(3600));
    let locks = Locks::builder().use_memory().clock(clock.clone()).hold_at_most(hour).build().unwrap();
    let guard = locks.mutex("m").acquire().await.unwrap();
    guard.ensure_held().unwrap();
    clock.advance(hour);
    assert_eq!(guard.ensure_held().unwrap_err().kind(), ErrorKind::Lost);
}

#[tokio::test]
async fn injected_random_source_determines_owner_ids() {
    let owner = async |seed| {
        let locks = Locks::builder().use_memory().random(Arc::new(SeededRandom::new(seed))).build().unwrap();
        locks.mutex("m").acquire().await.unwrap().owner_id()
    };
    assert_eq!(owner(1).await, owner(1).await);
    assert_ne!(owner(1).await, owner(2).await);
}

#[test]
fn election_takes_an_owned_name_with_the_provider_trait_in_scope() {
    use pilotman::LockProvider;

    let (locks, shard) = (pilotman::Locks::memory(), 1);
    assert_eq!(locks.election(format!("shard-{shard}")).name(), "shard-1");
    assert_eq!(LockProvider::election(&locks, "a").name(), "a");
}
