//! Tests of `close`, and of runtimes that shut down while their locks are in use.

use std::time::Duration;

use crate::common::{Scripted, TIMEOUT, eventually, poll_once, run_with_timeout, with_timeout};
use pilotman_core::memory::MemoryBackend;
use pilotman_core::{ErrorKind, HoldState, Locks, Primitive};
use tokio::runtime::Runtime;

fn runtime() -> Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

#[test]
fn a_release_does_not_hang_when_the_runtime_is_gone() {
    let runtime = runtime();
    let locks = Locks::builder(Scripted::remote().0).runtime(runtime.handle().clone()).build();
    let [one, other] = ["a", "b"].map(|name| pollster::block_on(locks.mutex(name).acquire()).unwrap());
    drop(runtime);
    let released = run_with_timeout(move || pollster::block_on(one.release()));
    assert_eq!(released.unwrap_err().kind(), ErrorKind::Closed);
    run_with_timeout(move || drop(other));
}

#[test]
fn an_acquire_does_not_hang_when_the_runtime_is_gone() {
    let runtime = runtime();
    let locks = Locks::builder(Scripted::remote().0).runtime(runtime.handle().clone()).build();
    drop(runtime);
    let mutex = locks.mutex("a");
    run_with_timeout(move || {
        // The first failure must not leave the lock reserved.
        for _ in 0..2 {
            assert!(pollster::block_on(mutex.try_acquire()).is_err());
        }
        assert!(pollster::block_on(mutex.acquire()).is_err());
    });
}

#[tokio::test]
async fn close_abandons_waits_before_closing_the_backend() {
    // Repeat to expose a race between abandoning the wait and closing the backend.
    for round in 0..50 {
        let space = format!("closing {round}");
        let (backend, script) = Scripted::remote_shared(&space);
        let (locks, other_client) = (Locks::new(backend), Locks::new(MemoryBackend::shared(&space)));
        let _other_guard = other_client.mutex("a").acquire().await.unwrap();
        let waiting = tokio::spawn({
            let mutex = locks.mutex("a");
            async move { mutex.acquire().await.map(drop) }
        });
        wait_for_waiter(&other_client).await;
        with_timeout(locks.close()).await;
        assert_eq!(script.log(), ["abandon", "close"]);
        assert_eq!(with_timeout(waiting).await.unwrap().unwrap_err().kind(), ErrorKind::Closed);
    }
}

#[tokio::test]
async fn backend_closes_after_the_last_release() {
    let (backend, script) = Scripted::remote();
    let locks = Locks::new(backend);
    let guard = locks.mutex("a").acquire().await.unwrap();
    // Give the waiter different options from the holder, so that it waits at the backend, not in the local queue.
    let waiting = tokio::spawn({
        let mutex = locks.mutex("a").hold_at_most(TIMEOUT);
        async move { mutex.acquire().await.map(drop) }
    });
    wait_for_waiter(&locks).await;
    with_timeout(locks.close()).await;
    assert_eq!(script.log(), ["abandon"]);
    assert_eq!(with_timeout(waiting).await.unwrap().unwrap_err().kind(), ErrorKind::Closed);
    assert_eq!(guard.state(), HoldState::Held);
    drop(guard);
    eventually("the backend should close", async || script.log() == ["abandon", "release", "close"]).await;
}

#[tokio::test]
async fn close_continues_after_its_future_is_dropped() {
    for closes_again in [false, true] {
        let (backend, script) = Scripted::remote();
        let locks = Locks::new(backend);
        let guard = locks.mutex("a").acquire().await.unwrap();
        // Give the first `close` something to wait for.
        script.delay_releases(Duration::from_millis(300));
        drop(guard);
        let mut close = Box::pin(locks.close());
        // The poll may or may not complete the future. Only the order of the backend calls matters.
        let _ = poll_once(close.as_mut());
        drop(close);
        if closes_again {
            with_timeout(locks.close()).await;
        }
        eventually("the backend should close after the release", async || script.log() == ["release", "close"]).await;
    }
}

#[tokio::test]
async fn dropped_close_still_ends_waits_and_closes_the_backend() {
    let space = "closing and dropped";
    let (backend, script) = Scripted::remote_shared(space);
    let (locks, other_client) = (Locks::new(backend), Locks::new(MemoryBackend::shared(space)));
    let _other_guard = other_client.mutex("a").acquire().await.unwrap();
    let mutex = locks.mutex("a");
    let mut waiting = Box::pin(mutex.acquire());
    assert!(poll_once(waiting.as_mut()).is_pending());
    wait_for_waiter(&other_client).await;
    let mut close = Box::pin(locks.close());
    let _ = poll_once(close.as_mut());
    drop(close);
    // There is no hold whose release could close the backend, so `close` must have done it.
    eventually("the backend should close", async || script.log() == ["abandon", "close"]).await;
    assert_eq!(with_timeout(waiting).await.unwrap_err().kind(), ErrorKind::Closed);
}

/// Waits until the mutex has a waiter at the backend.
async fn wait_for_waiter(locks: &Locks) {
    eventually("a waiter should reach the backend", async || {
        locks.inspect("a", Primitive::Mutex).await.unwrap().waiters.is_some_and(|waiters| waiters > 0)
    })
    .await;
}
