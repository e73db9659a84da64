//! Tests that each alias in the public API refers to the same item as its original name.

use std::any::TypeId;
use std::time::Duration;

use pilotman::{Fencing, Locks, backend, blocking};

#[test]
fn aliases_are_the_same_types() {
    type Old = (pilotman::Fenced, pilotman::Held, pilotman::Release, blocking::Fenced);
    type New = (pilotman::FencedLock, pilotman::HoldHandle, pilotman::ReleaseOutcome, blocking::FencedLock);
    assert_eq!(TypeId::of::<Old>(), TypeId::of::<New>());
    assert_eq!(
        TypeId::of::<(backend::Holding, backend::Inspection, backend::Outcome, backend::Released)>(),
        TypeId::of::<(backend::BackendHold, backend::LockInfo, backend::AcquireOutcome, backend::ReleaseReply)>(),
    );
    assert!(matches!(Fencing::Free, Fencing::Always));
}

#[test]
fn max_poll_interval_sets_retry() {
    let pause = Duration::from_millis(70);
    let locks = Locks::builder().use_memory().max_poll_interval(pause).build().unwrap();
    assert_eq!(locks.default_options().retry, Some(pause));
}

#[test]
fn election_takes_an_owned_name_with_the_provider_trait_in_scope() {
    use pilotman::LockProvider;

    let (locks, shard) = (pilotman::Locks::memory(), 1);
    assert_eq!(locks.election(format!("shard-{shard}")).name(), "shard-1");
    assert_eq!(LockProvider::election(&locks, "a").name(), "a");
}
