//! Waits for conditions and futures, and panics if they take too long.

use std::panic::Location;
use std::time::{Duration, Instant};

/// A time limit that only a failing test reaches, even on a busy machine.
pub const LIMIT: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Blocks until the condition holds. Panics after [`LIMIT`].
#[track_caller]
pub fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < LIMIT, "not within {LIMIT:?}: {what}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Waits until the condition holds. Panics after [`LIMIT`].
#[track_caller]
pub fn until(what: &str, condition: impl FnMut() -> bool) -> impl Future<Output = ()> {
    until_within(what, LIMIT, condition)
}

/// Waits until the condition holds. Panics after `limit`.
#[track_caller]
pub fn until_within(what: &str, limit: Duration, mut condition: impl FnMut() -> bool) -> impl Future<Output = ()> {
    let caller = Location::caller();
    async move {
        let start = Instant::now();
        while !condition() {
            assert!(start.elapsed() < limit, "not within {limit:?}: {what} ({caller})");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Waits until a condition holds that has to ask a server. Panics after [`LIMIT`].
pub async fn until_async(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let start = Instant::now();
    while !condition().await {
        pause_or_panic(what, start).await;
    }
}

/// Like [`until_async`], but the wait can be `Send`. In return, the condition's future can't borrow mutably.
pub async fn until_send<F: Future<Output = bool>>(what: &str, mut condition: impl FnMut() -> F) {
    let start = Instant::now();
    while !condition().await {
        pause_or_panic(what, start).await;
    }
}

async fn pause_or_panic(what: &str, start: Instant) {
    assert!(start.elapsed() < LIMIT, "not within {LIMIT:?}: {what}");
    tokio::time::sleep(POLL_INTERVAL * 2).await;
}

/// Returns the output of `work`. Panics after [`LIMIT`].
#[track_caller]
pub fn with_timeout<T>(what: &str, work: impl Future<Output = T>) -> impl Future<Output = T> {
    within(what, LIMIT, work)
}

/// Returns the output of `work`. Panics after `limit`.
#[track_caller]
pub fn within<T>(what: &str, limit: Duration, work: impl Future<Output = T>) -> impl Future<Output = T> {
    let caller = Location::caller();
    async move {
        tokio::time::timeout(limit, work).await.unwrap_or_else(|_| panic!("not within {limit:?}: {what} ({caller})"))
    }
}
