//! Tests a crowd of single attempts on one lock, on simulated time.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use pilotman_core::ErrorKind;
use tokio::time::{Instant, sleep};

use crate::common::distant::{ROUND_TRIP, Server};
use crate::sharing::open;
use crate::silence::behind_rival;

const CROWD: u32 = 200;

#[tokio::test(start_paused = true)]
async fn one_refusal_answers_the_attempts_that_began_before_it() {
    let (locks, server, _rival) = behind_rival("crowd").await;
    let (mutex, start) = (locks.mutex("b"), Instant::now());
    for answer in join_all((0..CROWD).map(|_| mutex.try_acquire())).await {
        assert!(answer.unwrap().is_none());
    }
    assert!(server.attempts.lock().unwrap().len() <= 3, "{} requests", server.attempts.lock().unwrap().len());
    assert!(start.elapsed() <= ROUND_TRIP * 2, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn refusal_does_not_answer_an_attempt_that_began_after_it_was_sent() {
    let (locks, _, rival) = behind_rival("later attempt").await;
    let mutex = locks.mutex("b");
    let later = async {
        // The server has refused the earlier attempts, and its replies are on their way.
        sleep(ROUND_TRIP * 3 / 4).await;
        rival.finish().await.unwrap();
        mutex.try_acquire().await
    };
    let (first, second, later) = tokio::join!(mutex.try_acquire(), mutex.try_acquire(), later);
    assert!(first.unwrap().is_none() && second.unwrap().is_none());
    assert!(later.unwrap().is_some(), "the lock was free when this call began");
}

#[tokio::test(start_paused = true)]
async fn crowd_gets_all_free_permits() {
    let (locks, _) = open(Server::default());
    let semaphore = locks.semaphore("s", 10);
    let answers = join_all((0..CROWD).map(|_| semaphore.try_acquire())).await;
    let permits: Vec<_> = answers.into_iter().filter_map(Result::unwrap).collect();
    assert_eq!(permits.len(), 10);
}

#[tokio::test(start_paused = true)]
async fn crowd_at_a_silent_server_fails_together() {
    let (locks, server, _rival) = behind_rival("silent crowd").await;
    server.is_silent.store(true, Ordering::SeqCst);
    let (mutex, start) = (locks.mutex("b"), Instant::now());
    for answer in join_all((0..CROWD).map(|_| mutex.try_acquire())).await {
        assert_eq!(answer.unwrap_err().kind(), ErrorKind::Unavailable);
    }
    // The time for which they follow the first request, and one operation timeout.
    assert!(start.elapsed() <= Duration::from_millis(2250), "{:?}", start.elapsed());
}
