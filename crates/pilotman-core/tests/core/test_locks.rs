//! Tests of the locks that users test their own code with.

use std::time::Duration;

use pilotman_core::testing::TestLocks;
use pilotman_core::{ErrorKind, LockProvider};

const LEASE: Duration = Duration::from_secs(10);
const MINUTE: Duration = Duration::from_secs(60);

#[tokio::test]
async fn every_primitive_can_be_lost() {
    let test = TestLocks::new();
    let locks = test.locks();
    let permit = locks.semaphore("permit", 3).acquire().await.unwrap();
    let write = locks.rw_lock("write").write().await.unwrap();
    let read = locks.rw_lock("read").read().await.unwrap();
    let other = locks.mutex("other").acquire().await.unwrap();
    for guard in [permit, write, read] {
        test.lose(guard.name());
        assert_eq!(guard.finish().await.unwrap_err().kind(), ErrorKind::Lost);
    }
    other.finish().await.unwrap();
}

#[test]
#[should_panic(expected = "nobody holds the lock 'a'")]
fn free_lock_cannot_be_lost() {
    TestLocks::new().lose("a");
}

#[tokio::test]
async fn healthy_hold_outlasts_its_lease() {
    let test = TestLocks::new();
    let mutex = test.locks().mutex("a").lease(LEASE);
    let guard = mutex.acquire().await.unwrap();
    test.advance(MINUTE);
    guard.ensure_held().unwrap();
    assert!(guard.remaining().is_some_and(|remaining| remaining > LEASE / 2 && remaining < LEASE));
    assert!(test.locks().mutex("a").try_acquire().await.unwrap().is_none());
    guard.finish().await.unwrap();

    let limited = mutex.hold_at_most(MINUTE).acquire().await.unwrap();
    test.advance(MINUTE);
    assert_eq!(limited.ensure_held().unwrap_err().kind(), ErrorKind::Lost);
}

#[tokio::test(start_paused = true)]
async fn timeouts_follow_paused_tokio_time() {
    let (test, start) = (TestLocks::with_tokio_time(), tokio::time::Instant::now());
    let mutex = test.locks().mutex("a").lease(LEASE);
    let other = test.hold("a");
    // In real time, this would outlast any test run.
    let day = 24 * 60 * MINUTE;
    assert!(mutex.try_acquire_for(day).await.unwrap().is_none());
    assert_eq!(start.elapsed().as_secs(), day.as_secs());

    let release = async {
        tokio::time::sleep(MINUTE).await;
        drop(other);
    };
    let (guard, ()) = tokio::join!(mutex.acquire_timeout(2 * MINUTE), release);
    tokio::time::sleep(day).await;
    guard.unwrap().finish().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn advance_adds_to_tokio_time() {
    let (test, start) = (TestLocks::with_tokio_time(), tokio::time::Instant::now());
    let guard = test.locks().mutex("a").hold_at_most(3 * MINUTE).acquire().await.unwrap();
    tokio::task::yield_now().await;
    test.advance(2 * MINUTE);
    guard.lost().await;
    assert_eq!(start.elapsed().as_secs(), MINUTE.as_secs());
}

#[tokio::test]
async fn provider_holds_elections() {
    let test = TestLocks::new();
    let provider: Box<dyn LockProvider> = Box::new(test.locks());
    let leadership = provider.election("a").campaign("web-1").await.unwrap();
    assert_eq!(test.locks().election("a").observe().next().await.unwrap().unwrap().value(), "web-1");
    leadership.resign().await.unwrap();
}

#[tokio::test]
async fn renewals_are_counted_and_never_come_too_late() {
    let test = TestLocks::new();
    let guard = test.locks().mutex("a").lease(Duration::from_secs(30)).acquire().await.unwrap();
    test.advance(Duration::from_secs(10));
    crate::common::eventually("the lease should be renewed", async || guard.renewals() == 1).await;
    test.advance(Duration::from_secs(3600));
    guard.finish().await.unwrap();
}

#[tokio::test]
async fn outage_of_any_lock_fails_the_check() {
    let test = TestLocks::new();
    let locks = test.locks();
    test.fail("a", pilotman_core::Error::invalid_name("refused for a test"));
    locks.check().await.unwrap();

    test.fail("b", pilotman_core::Error::unavailable("the server is down"));
    assert_eq!(locks.check().await.unwrap_err().kind(), ErrorKind::Unavailable);
    test.restore("b");
    locks.check().await.unwrap();
}
