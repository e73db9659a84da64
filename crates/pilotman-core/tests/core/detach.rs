//! Tests holds that outlive their guard.

use std::time::Duration;

use pilotman_core::testing::TestLocks;
use pilotman_core::{ErrorKind, HoldState, LeaseId, LossReason, Release, blocking};
use tokio::time::{Instant, sleep};

use crate::jobs::ticks::locks;

const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test(start_paused = true)]
async fn detached_hold_keeps_a_local_waiter_out_for_its_time() {
    let (mutex, began) = (locks().mutex("a").lease(Duration::from_secs(30)), Instant::now());
    let guard = mutex.acquire().await.unwrap();
    let held = guard.held();
    let (next, id) = tokio::join!(mutex.acquire(), async {
        sleep(HOUR).await;
        guard.detach(HOUR).await.unwrap()
    });
    assert_eq!((began.elapsed().as_secs(), held.state()), (7200, HoldState::Released));
    assert_eq!(mutex.release_lease(&id).await.unwrap(), Release::AlreadyLost(LossReason::Gone));
    next.unwrap().finish().await.unwrap();
}

#[test]
fn refused_detach_releases_the_lock() {
    let locks = blocking::Locks::memory();
    let mutex = locks.mutex("a");
    for (mutex, duration) in
        [(&mutex, Duration::ZERO), (&mutex, 169 * HOUR), (&mutex.clone().hold_at_most(HOUR), 2 * HOUR)]
    {
        assert_eq!(
            mutex.try_acquire().unwrap().unwrap().detach(duration).unwrap_err().kind(),
            ErrorKind::Misconfigured
        );
    }
    assert_eq!(locks.rw_lock("a").write().unwrap().detach(HOUR).unwrap_err().kind(), ErrorKind::Unsupported);
    let id = mutex.fenced().unwrap().try_acquire().unwrap().unwrap().detach(168 * HOUR).unwrap();
    assert_eq!(mutex.release_lease(&id).unwrap(), Release::Released);
}

#[test]
fn lease_under_test_locks_ends_at_its_renewed_time() {
    let test = TestLocks::new();
    let mutex = blocking::Locks::from(test.locks()).mutex("a");
    let id = mutex.try_acquire().unwrap().unwrap().detach(HOUR).unwrap();
    for refused in [Duration::ZERO, 169 * HOUR] {
        assert_eq!(mutex.renew_lease(&id, refused).unwrap_err().kind(), ErrorKind::Misconfigured);
    }
    mutex.renew_lease(&id, 3 * HOUR).unwrap();
    test.advance(2 * HOUR);
    assert!(mutex.try_acquire().unwrap().is_none());
    test.advance(HOUR);
    assert_eq!(mutex.renew_lease(&id, HOUR).unwrap_err().kind(), ErrorKind::Lost);
}

/// Later releases must keep reading this text.
#[test]
fn lease_id_keeps_its_format_and_stays_out_of_logs() {
    let text = "pm1-0123456789abcdef0123456789abcdef";
    let id: LeaseId = text.parse().unwrap();
    assert!(id.to_string() == text && !format!("{id:?}").contains("0123"));
}
