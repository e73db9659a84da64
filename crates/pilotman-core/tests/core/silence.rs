//! Tests how a wait ends if its server falls silent after a refusal, on simulated time.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use pilotman_core::memory::MemoryBackend;
use pilotman_core::{ErrorKind, Guard, Locks};
use tokio::time::{Instant, sleep};

use crate::common::distant::Server;
use crate::sharing::open;

const SECOND: Duration = Duration::from_secs(1);

/// Returns a client whose lock `b` another process holds.
pub(crate) async fn behind_rival(space: &str) -> (Locks, Arc<Server>, Guard) {
    let rival = Locks::new(MemoryBackend::shared(space)).mutex("b").acquire().await.unwrap();
    let (locks, server) = open(Server { inner: MemoryBackend::shared(space), ..Server::default() });
    (locks, server, rival)
}

async fn fall_silent(server: &Server, after: Duration) {
    sleep(after).await;
    server.is_silent.store(true, Ordering::SeqCst);
}

#[tokio::test(start_paused = true)]
async fn silence_at_the_end_of_a_wait_is_no_holder() {
    for (limit, silent_after) in [(4, 1), (10, 1), (10, 7), (3600, 3590)] {
        let (locks, server, _rival) = behind_rival(&format!("silence {limit} {silent_after}")).await;
        let (mutex, start) = (locks.mutex("b"), Instant::now());
        let (answer, ()) =
            tokio::join!(mutex.try_acquire_for(limit * SECOND), fall_silent(&server, silent_after * SECOND));
        let error = answer.expect_err("the lock may be free");
        assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains("may be free"), "{error}");
        assert_eq!(start.elapsed(), limit * SECOND);
    }
}

#[tokio::test(start_paused = true)]
async fn silence_at_the_end_of_a_wait_for_several_locks_is_no_holder() {
    let (locks, server, _rival) = behind_rival("silence of several").await;
    let (answer, ()) = tokio::join!(locks.try_acquire_all_for(["a", "b"], 10 * SECOND), fall_silent(&server, SECOND));
    assert_eq!(answer.expect_err("the lock may be free").kind(), ErrorKind::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn real_holder_is_reported_after_at_most_one_more_request() {
    for (limit, requests) in [(1, 2), (2, 2), (3, 3), (60, 3)] {
        let (locks, server, _rival) = behind_rival(&format!("holder {limit}")).await;
        let mutex = locks.mutex("b");
        let waits = (0..20).map(|_| mutex.try_acquire_for(limit * SECOND));
        for answer in futures_util::future::join_all(waits).await {
            assert!(answer.unwrap().is_none());
        }
        // The first attempt, the wait in the server's queue, and the last probe.
        assert!(server.attempts.lock().unwrap().len() <= requests, "in a wait of {limit} s");
        assert!(locks.try_acquire_all_for(["a", "b"], limit * SECOND).await.unwrap().is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn holder_that_was_seen_just_before_the_silence_counts() {
    let (locks, server, _rival) = behind_rival("recent holder").await;
    let mutex = locks.mutex("b");
    let (answer, ()) = tokio::join!(mutex.try_acquire_for(10 * SECOND), fall_silent(&server, 9 * SECOND));
    assert!(answer.unwrap().is_none());
}
