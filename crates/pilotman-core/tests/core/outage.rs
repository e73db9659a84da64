//! Tests that an outage is never reported as contention, nor the other way round.

use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use crate::common::{Scripted, TIMEOUT, eventually, poll_once, with_timeout};
use pilotman_core::backend::BackendError;
use pilotman_core::clock::{Clock, ManualClock};
use pilotman_core::memory::MemoryBackend;
use pilotman_core::random::SeededRandom;
use pilotman_core::testing::TestLocks;
use pilotman_core::{Error, ErrorKind, LockOptions, Locks, Primitive, blocking};

const WAIT_LIMIT: Duration = Duration::from_millis(100);
/// Long enough for an answer on a busy machine.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);

#[tokio::test]
async fn silent_server_is_unavailable() {
    let (backend, script) = Scripted::remote();
    let locks = Locks::new(backend);
    // The server works at first.
    locks.mutex("a").acquire().await.unwrap().release().await.unwrap();
    script.hang();
    let mutex = locks.mutex("a");
    let start = Instant::now();
    assert_eq!(mutex.try_acquire_for(WAIT_LIMIT).await.unwrap_err().kind(), ErrorKind::Unavailable);
    assert!(start.elapsed() >= WAIT_LIMIT, "the wait should last for the full timeout");
    let error = mutex.acquire_timeout(WAIT_LIMIT).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(!error.to_string().contains("others"), "{error}");
    assert_eq!(locks.try_acquire_all_for(["a", "b"], WAIT_LIMIT).await.unwrap_err().kind(), ErrorKind::Unavailable);
    let locks = blocking::Locks::from(locks);
    let blocking_caller = std::thread::spawn(move || locks.mutex("a").try_acquire_for(WAIT_LIMIT).map(drop));
    assert_eq!(blocking_caller.join().unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
}

#[tokio::test]
async fn concurrent_attempts_on_a_silent_server_are_all_unavailable() {
    let (backend, script) = Scripted::remote();
    let mutex = Locks::new(backend).mutex("a").lease(Duration::from_secs(1));
    script.hang();
    let attempts = [mutex.clone(), mutex.clone(), mutex]
        .map(|mutex| tokio::spawn(async move { mutex.try_acquire().await.map(drop) }));
    for attempt in attempts {
        assert_eq!(with_timeout(attempt).await.unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
    }
}

#[tokio::test]
async fn lock_held_elsewhere_is_contended() {
    let (backend, script) = Scripted::remote_shared("held by others");
    let (locks, other_client) = (Locks::new(backend), Locks::new(MemoryBackend::shared("held by others")));
    let _other_guard = other_client.mutex("a").acquire().await.unwrap();
    let mutex = locks.mutex("a");
    assert!(mutex.try_acquire().await.unwrap().is_none());
    assert!(mutex.try_acquire_for(ANSWER_LIMIT).await.unwrap().is_none());
    assert_eq!(mutex.acquire_timeout(ANSWER_LIMIT).await.unwrap_err().kind(), ErrorKind::TimedOut);
    // Contention seen by an earlier wait must not hide a later outage.
    script.hang();
    assert_eq!(mutex.try_acquire_for(WAIT_LIMIT).await.unwrap_err().kind(), ErrorKind::Unavailable);
}

#[tokio::test]
async fn late_waiter_also_sees_contention() {
    let (backend, _) = Scripted::remote_shared("late waiter");
    let (locks, other_client) = (Locks::new(backend), Locks::new(MemoryBackend::shared("late waiter")));
    let other_guard = other_client.mutex("a").acquire().await.unwrap();
    let mutex = locks.mutex("a");
    let mut first = Box::pin(mutex.acquire());
    assert!(poll_once(first.as_mut()).is_pending());
    eventually("a waiter should reach the backend", async || {
        other_client.inspect("a", Primitive::Mutex).await.unwrap().waiters.is_some_and(|waiters| waiters > 0)
    })
    .await;
    for _ in 0..2 {
        assert!(mutex.try_acquire_for(ANSWER_LIMIT).await.unwrap().is_none());
        assert!(mutex.try_acquire().await.unwrap().is_none());
    }
    drop(other_guard);
    drop(with_timeout(first).await.unwrap());
}

#[tokio::test]
async fn short_wait_between_two_polls_of_another_waiter_sees_contention() {
    const TICK: Duration = Duration::from_millis(1);
    let clock = ManualClock::new();
    let locks = Locks::builder(Scripted::polling("between polls")).clock(clock.clone()).build();
    let _other_guard = Locks::new(MemoryBackend::shared("between polls")).mutex("a").acquire().await.unwrap();
    let mutex = locks.mutex("a");
    let mut first = pin!(mutex.acquire());
    assert!(poll_once(first.as_mut()).is_pending());
    // The I/O thread runs its tasks in order, so a check waits for the attempts before it.
    locks.check().await.unwrap();
    clock.advance(TICK);
    // This wait ends before the first waiter polls again.
    let mut short = pin!(mutex.try_acquire_for(4 * TICK));
    for _ in 0..4 {
        assert!(poll_once(short.as_mut()).is_pending());
        locks.check().await.unwrap();
        clock.advance(TICK);
    }
    assert!(matches!(poll_once(short), Poll::Ready(Ok(None))));
}

#[tokio::test]
async fn local_holder_means_contention_even_if_the_server_hangs() {
    let (backend, script) = Scripted::remote();
    let locks = Locks::new(backend);
    let _guard = locks.mutex("a").acquire().await.unwrap();
    let _reader = locks.rw_lock("b").read().await.unwrap();
    script.hang();
    assert!(locks.mutex("a").try_acquire().await.unwrap().is_none());
    // The second mutex has different options, and so a separate lock queue.
    for mutex in [locks.mutex("a"), locks.mutex("a").hold_at_most(TIMEOUT)] {
        assert!(mutex.try_acquire_for(WAIT_LIMIT).await.unwrap().is_none());
    }
    assert!(locks.rw_lock("b").try_write_for(WAIT_LIMIT).await.unwrap().is_none());
    assert_eq!(locks.rw_lock("b").try_read_for(WAIT_LIMIT).await.unwrap_err().kind(), ErrorKind::Unavailable);
    assert_eq!(locks.semaphore("a", 1).try_acquire_for(WAIT_LIMIT).await.unwrap_err().kind(), ErrorKind::Unavailable);
}

/// Primitives that have room for a second holder.
const SHARED: [Primitive; 2] = [Primitive::Read, Primitive::Permit(std::num::NonZeroU32::new(2).unwrap())];

#[tokio::test]
async fn loss_of_a_compatible_hold_is_not_contention() {
    let (backend, script) = Scripted::remote();
    let locks = Locks::new(backend);
    let [reader, permit] = SHARED.map(|primitive| locks.lock("a", primitive));
    let _guards = (reader.acquire().await.unwrap(), permit.acquire().await.unwrap());
    script.hang();
    for (lock, primitive) in [reader, permit].iter().zip(SHARED) {
        let mut wait = pin!(lock.try_acquire_for(WAIT_LIMIT));
        assert!(poll_once(wait.as_mut()).is_pending());
        locks.force_release("a", primitive).await.unwrap();
        assert_eq!(wait.await.unwrap_err().kind(), ErrorKind::Unavailable);
    }
}

/// An acquire in progress makes a second attempt fail only if the primitive has no room for both.
#[tokio::test]
async fn concurrent_acquire_is_contention_only_if_it_leaves_no_room() {
    for primitive in SHARED.into_iter().chain([Primitive::Mutex]) {
        let (backend, script) = Scripted::remote();
        script.hang_waits();
        let lock = Locks::new(backend).lock("a", primitive);
        let mut first = pin!(lock.acquire());
        assert!(poll_once(first.as_mut()).is_pending());
        assert_eq!(lock.try_acquire().await.unwrap().is_some(), primitive != Primitive::Mutex, "{primitive}");
        assert!(matches!(poll_once(first), Poll::Ready(Ok(_))), "the earlier waiter should get the lock");
    }
}

#[tokio::test]
async fn timeouts_of_several_releases_do_not_add_up() {
    let (backend, script) = Scripted::remote();
    let mut options = LockOptions::default();
    // With this lease, each release times out after 2 s, so a hundred in a row would exceed the test's timeout.
    options.lease = Some(Duration::from_secs(12));
    let locks = Locks::new(backend).with_options(options);
    let acquire = async |prefix: &str| locks.acquire_all((0..100).map(|n| format!("{prefix}{n}"))).await.unwrap();
    let (first, second) = (acquire("a").await, acquire("b").await);
    script.delay_releases(TIMEOUT);
    let (released, finished) = tokio::join!(with_timeout(first.release()), with_timeout(second.finish()));
    assert_eq!(released.unwrap_err().kind(), ErrorKind::Unavailable);
    finished.expect("the work is done, so a release that fails is no reason to repeat it");
}

#[tokio::test]
async fn releases_of_several_locks_all_start_at_once() {
    let (backend, script) = Scripted::remote();
    let (locks, names) = (Locks::new(backend), ["a", "b", "c"]);
    script.delay_releases(Duration::from_millis(50));
    // Each future is polled only once. If the releases ran in sequence, the later ones would never start.
    let mut release = pin!(locks.acquire_all(names).await.unwrap().release());
    let _ = poll_once(release.as_mut());
    let mut finish = pin!(with_timeout(locks.acquire_all(names)).await.unwrap().finish());
    let _ = poll_once(finish.as_mut());
    drop(with_timeout(locks.acquire_all(names)).await.unwrap());
}

#[tokio::test]
async fn backoff_of_acquire_all_ends_at_the_timeout() {
    let (clock, limit) = (ManualClock::new(), Duration::from_nanos(1));
    let locks =
        Locks::builder(MemoryBackend::new()).clock(clock.clone()).random(Arc::new(SeededRandom::new(1))).build();
    let _guard = locks.mutex("/b").acquire().await.unwrap();
    // Names that look like paths could be aliases of one lock. So the call doesn't wait for "/b" while it holds "/a",
    // but releases "/a" and backs off.
    let mut wait = pin!(locks.try_acquire_all_for(["/a", "/b"], limit));
    assert!(poll_once(wait.as_mut()).is_pending());
    clock.advance(limit);
    assert!(matches!(poll_once(wait), Poll::Ready(Ok(None))));
}

#[tokio::test]
async fn waiter_that_retries_a_failing_local_backend_is_not_contention() {
    let test = TestLocks::new();
    test.fail("a", Error::rejected("the disk is full"));
    let mutex = test.locks().mutex("a").retry_unreachable();
    let mut waiter = pin!(mutex.acquire());
    assert!(poll_once(waiter.as_mut()).is_pending());
    assert_eq!(with_timeout(mutex.try_acquire()).await.unwrap_err().kind(), ErrorKind::Unavailable);
    assert!(poll_once(waiter.as_mut()).is_pending(), "the waiter should keep waiting while the backend fails");
    test.restore("a");
    eventually("the waiter should get the lock", async || {
        test.advance(Duration::from_secs(1));
        poll_once(waiter.as_mut()).map(Result::unwrap).is_ready()
    })
    .await;
}

#[tokio::test]
async fn campaign_ends_at_its_timeout_even_if_the_candidate_has_just_recovered() {
    let ((backend, script), clock) = (Scripted::remote(), ManualClock::new());
    script.hang();
    let (locks, recovers_at) = (Locks::builder(backend).clock(clock.clone()).build(), clock.now().after(WAIT_LIMIT));
    let election = locks.election("a").health({
        let clock = clock.clone();
        move || clock.now() >= recovers_at
    });
    let mut campaign = pin!(election.try_campaign_for("me", WAIT_LIMIT));
    assert!(poll_once(campaign.as_mut()).is_pending());
    clock.advance(WAIT_LIMIT);
    assert!(matches!(poll_once(campaign), Poll::Ready(Ok(None))));
}

#[tokio::test]
async fn acquire_all_retries_an_unreachable_backend_for_names_that_may_be_aliases() {
    let (test, names) = (TestLocks::new(), ["/a", "/b"]);
    test.fail("/b", Error::unsent("the server is down"));
    assert_eq!(test.locks().acquire_all(names).await.unwrap_err().kind(), ErrorKind::Unavailable);
    let mut options = LockOptions::default();
    options.retry_unreachable = true;
    let locks = test.locks().with_options(options);
    assert_eq!(locks.try_acquire_all(names).await.unwrap_err().kind(), ErrorKind::Unavailable);
    let mut wait = pin!(locks.acquire_all(names));
    assert!(poll_once(wait.as_mut()).is_pending());
    test.restore("/b");
    eventually("the call should get both locks", async || {
        test.advance(Duration::from_secs(1));
        poll_once(wait.as_mut()).map(Result::unwrap).is_ready()
    })
    .await;
}
