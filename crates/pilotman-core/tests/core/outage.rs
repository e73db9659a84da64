//! Tests that an outage is never reported as contention, nor the other way round.

use std::time::{Duration, Instant};

use crate::common::{Scripted, TIMEOUT, eventually, poll_once, with_timeout};
use pilotman_core::memory::MemoryBackend;
use pilotman_core::{ErrorKind, Locks, Primitive, blocking};

const WAIT_LIMIT: Duration = Duration::from_millis(100);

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
    let blocked = std::thread::spawn(move || locks.mutex("a").try_acquire_for(WAIT_LIMIT).map(drop));
    assert_eq!(blocked.join().unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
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
    // Long enough for an answer on a busy machine.
    let limit = Duration::from_secs(1);
    assert!(mutex.try_acquire_for(limit).await.unwrap().is_none());
    assert_eq!(mutex.acquire_timeout(limit).await.unwrap_err().kind(), ErrorKind::TimedOut);
    // Contention seen by an earlier wait doesn't count.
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
        assert!(mutex.try_acquire_for(Duration::from_secs(1)).await.unwrap().is_none());
        assert!(mutex.try_acquire().await.unwrap().is_none());
    }
    drop(other_guard);
    drop(with_timeout(first).await.unwrap());
}

#[tokio::test]
async fn local_holder_means_contention_even_if_the_server_hangs() {
    let (backend, script) = Scripted::remote();
    let locks = Locks::new(backend);
    let _guard = locks.mutex("a").acquire().await.unwrap();
    let _reader = locks.rw_lock("b").read().await.unwrap();
    script.hang();
    assert!(locks.mutex("a").try_acquire().await.unwrap().is_none());
    // Different options use a different lock queue.
    for mutex in [locks.mutex("a"), locks.mutex("a").hold_at_most(TIMEOUT)] {
        assert!(mutex.try_acquire_for(WAIT_LIMIT).await.unwrap().is_none());
    }
    assert!(locks.rw_lock("b").try_write_for(WAIT_LIMIT).await.unwrap().is_none());
    assert_eq!(locks.rw_lock("b").try_read_for(WAIT_LIMIT).await.unwrap_err().kind(), ErrorKind::Unavailable);
    assert_eq!(locks.semaphore("a", 1).try_acquire_for(WAIT_LIMIT).await.unwrap_err().kind(), ErrorKind::Unavailable);
}
