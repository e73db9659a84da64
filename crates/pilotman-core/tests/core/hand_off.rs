//! Tests what a holder learns from a release that passes its lock to another task, on simulated time.

use std::sync::atomic::Ordering;
use std::time::Duration;

use pilotman_core::{ErrorKind, Guard, HoldState, Lock, LossReason, Release, Result};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::common::distant::{ROUND_TRIP, Server, Sharing};
use crate::sharing::open;

const LEASE: Duration = Duration::from_secs(30);

/// Returns a guard, and a task of the same process that waits for it.
async fn holder_and_waiter(lock: &Lock) -> (Guard, JoinHandle<Result<Guard>>) {
    let holder = lock.acquire().await.unwrap();
    let lock = lock.clone();
    let waiter = tokio::spawn(async move { lock.acquire().await });
    sleep(ROUND_TRIP).await;
    (holder, waiter)
}

#[tokio::test(start_paused = true)]
async fn finish_fails_after_a_loss_that_only_the_server_knows_of() {
    // The token shows the loss, or the check that readers use, or else a renewal.
    for (has_token, sharing) in [(true, Sharing::WithTokens), (false, Sharing::WithTokens), (false, Sharing::Never)] {
        let (locks, server) = open(Server { sharing, ..Server::default() });
        let mutex = locks.mutex("a").lease(LEASE);
        let mutex = if has_token { mutex } else { mutex.without_token() };
        let (holder, waiter) = holder_and_waiter(&mutex).await;
        server.lose_holds().await;
        let error = holder.finish().await.expect_err("a rival may have run beside this holder");
        assert_eq!(error.loss(), Some(&LossReason::Gone), "{has_token} {sharing:?}");

        // A waiter that needs a token gets a new hold instead. The other one must learn of the loss.
        let next = waiter.await.unwrap().unwrap();
        assert_eq!(next.state(), if has_token { HoldState::Held } else { HoldState::Lost });
    }
}

#[tokio::test(start_paused = true)]
async fn next_holder_does_not_wait_for_the_check() {
    for (has_token, expected) in [(true, ROUND_TRIP), (false, Duration::ZERO)] {
        let (locks, _) = open(Server::default());
        let mutex = if has_token { locks.mutex("a") } else { locks.mutex("a").without_token() };
        let (holder, waiter) = holder_and_waiter(&mutex).await;
        let start = Instant::now();
        let finished = tokio::spawn(holder.finish());
        let _next = waiter.await.unwrap().unwrap();
        assert_eq!(start.elapsed(), expected);
        finished.await.unwrap().unwrap();
        assert!(start.elapsed() <= ROUND_TRIP * 2);
    }
}

#[tokio::test(start_paused = true)]
async fn dropped_guard_needs_no_check() {
    let (locks, server) = open(Server::default());
    let (holder, waiter) = holder_and_waiter(&locks.mutex("a").without_token()).await;
    drop(holder);
    let _next = waiter.await.unwrap().unwrap();
    sleep(ROUND_TRIP * 5).await;
    assert_eq!(server.checks.load(Ordering::SeqCst), 0);
}

#[tokio::test(start_paused = true)]
async fn release_that_ends_a_line_of_short_holds_answers_them_all() {
    for (is_lost, expected) in [(false, Release::Released), (true, Release::AlreadyLost(LossReason::Gone))] {
        let (locks, server) = open(Server::default());
        let mutex = locks.mutex("a").without_token();
        let holder = mutex.acquire().await.unwrap();
        let turn = |mutex: Lock| tokio::spawn(async move { mutex.acquire().await?.release().await });
        let turns: Vec<_> = (0..5).map(|_| turn(Lock::clone(&mutex))).collect();
        sleep(ROUND_TRIP).await;
        if is_lost {
            server.lose_holds().await;
        }

        assert_eq!(holder.release().await.unwrap(), expected);
        for turn in turns {
            assert_eq!(turn.await.unwrap().unwrap(), expected);
        }
        assert_eq!(server.checks.load(Ordering::SeqCst), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn release_that_overtakes_the_check_is_no_loss() {
    let (locks, server) = open(Server::default());
    let (holder, waiter) = holder_and_waiter(&locks.mutex("a").without_token()).await;
    let finished = tokio::spawn(holder.finish());
    let next = waiter.await.unwrap().unwrap();
    // The check waits for a connection, and then finds the lock released.
    server.is_reconnecting.store(true, Ordering::SeqCst);
    sleep(ROUND_TRIP * 5 / 4).await;
    server.is_reconnecting.store(false, Ordering::SeqCst);
    next.finish().await.unwrap();
    finished.await.unwrap().unwrap();
    assert_eq!(server.checks.load(Ordering::SeqCst), 1);
}

#[tokio::test(start_paused = true)]
async fn hold_limit_of_the_next_holder_is_no_loss_for_the_last() {
    let (locks, server) = open(Server::default());
    let limit = ROUND_TRIP * 10;
    let (holder, waiter) = holder_and_waiter(&locks.mutex("a").without_token().hold_at_most(limit)).await;
    server.is_silent.store(true, Ordering::SeqCst);
    let released = tokio::spawn(holder.finish());
    let next = waiter.await.unwrap().unwrap();
    assert_eq!(next.lost().await, LossReason::HoldLimit);
    drop(next);
    released.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn silent_server_fails_a_release_but_not_a_finish() {
    for has_waiter in [false, true] {
        let (locks, server) = open(Server::default());
        let mut holders = Vec::new();
        for name in ["a", "b"] {
            let (holder, waiter) = holder_and_waiter(&locks.mutex(name).lease(LEASE).without_token()).await;
            if !has_waiter {
                waiter.abort();
            }
            holders.push((holder, waiter));
        }
        sleep(ROUND_TRIP).await;
        server.is_silent.store(true, Ordering::SeqCst);
        let ((released, _next), (finished, _other)) = (holders.remove(0), holders.remove(0));
        assert_eq!(released.release().await.unwrap_err().kind(), ErrorKind::Unavailable);
        finished.finish().await.unwrap();
    }
}
