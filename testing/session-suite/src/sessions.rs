//! Tests how holds and waits share the session pool.

use futures_util::FutureExt;
use pilotman_core::Locks;
use pilotman_core::clock::ManualClock;
use pilotman_testkit::wait::{until_async, within};
use tokio::runtime::Builder;

use crate::helpers::{TIMEOUT, acquire, client, granted, ms, release, spawn_acquire, until_no_session, until_queued};
use crate::{Fixture, assert_nothing_is_left};

/// A slow acquire may open the second session, to probe the server.
pub async fn thousand_holds_need_at_most_two_sessions_under_load(server: &impl Fixture) {
    let (locks, mut guards) = (client(server).counted().locks(), Vec::new());
    for nth in 0..1000 {
        guards.push(acquire(&locks.mutex(format!("m{nth}"))).await);
    }
    assert!(server.sessions().await.len() <= 2);
    assert_eq!(server.requests().await.len(), 1000);
    drop(guards);
    assert_nothing_is_left(server).await;
    locks.close().await;
    until_no_session(server).await;
}

/// Waits beyond `max_waiting` queue in the process, and all get their locks.
pub async fn waits_beyond_the_limit_queue_locally(server: &impl Fixture) {
    let holder = client(server).locks();
    let limited = client(server).counted().sessions(|options| options.max_waiting = 3).locks();
    let mut contended = Vec::new();
    for name in (0..10).map(|nth| format!("m{nth}")) {
        contended.push((acquire(&holder.mutex(&name)).await, spawn_acquire(&limited.mutex(&name))));
    }
    tokio::time::sleep(ms(500)).await;
    // Cancelling a displaced wait can take another connection for a moment. A surplus session would stay for a minute.
    let has_four = until_async("four sessions", async || server.sessions().await.len() <= 4);
    within("at most three sessions wait, and one polls", TIMEOUT, has_four).await;
    // Release the last lock first: the waits on the server must not block those that are queued in the process.
    for (guard, wait) in contended.into_iter().rev() {
        release(guard).await;
        release(granted(wait).await).await;
    }
}

/// The limits overflow nothing.
pub async fn session_limits_may_be_huge(server: &impl Fixture) {
    let [one, other] = [client(server), client(server).counted()].map(|client| {
        client.sessions(|options| (options.max_sessions, options.max_waiting) = (usize::MAX, usize::MAX)).locks()
    });
    let guard = acquire(&one.mutex("m")).await;
    let wait = spawn_acquire(&other.mutex("m"));
    until_queued(server).await;
    release(guard).await;
    release(granted(wait).await).await;
}

/// The client's clock stands still, so it never polls.
pub async fn waiter_is_woken_when_a_session_can_take_its_attempt(server: &impl Fixture) {
    let backend = client(server).counted().sessions(|options| options.max_sessions = 1).backend();
    let full = Locks::builder(backend).clock(ManualClock::new()).build();
    let guard = acquire(&client(server).locks().mutex("contended")).await;
    let contended = spawn_acquire(&full.mutex("contended"));
    until_queued(server).await;
    let free = spawn_acquire(&full.mutex("free"));
    tokio::time::sleep(ms(100)).await;
    release(guard).await;
    let guard = granted(contended).await;
    release(granted(free).await).await;
    release(guard).await;
}

/// Sessions without holds are closed after a while, except for the number that the pool keeps open (`warm`).
pub async fn idle_sessions_are_closed_except_the_warm_ones(server: &impl Fixture) {
    let holder = client(server).locks();
    let locks = client(server).counted().sessions(|options| options.idle = ms(300)).locks();
    let mut contended = Vec::new();
    for name in ["a", "b"] {
        let guard = acquire(&holder.mutex(name)).await;
        assert!(locks.mutex(name).try_acquire().await.unwrap().is_none());
        contended.push((guard, spawn_acquire(&locks.mutex(name))));
    }
    until_async("two sessions wait", async || server.sessions().await.len() >= 2).await;
    for (guard, wait) in contended {
        release(guard).await;
        release(granted(wait).await).await;
    }
    until_async("one session is left", async || server.sessions().await.len() == 1).await;
    tokio::time::sleep(ms(700)).await;
    assert_eq!(server.sessions().await.len(), 1, "the warm session must stay open");
}

/// The only session serves other callers while that runtime is blocked, and after it is dropped.
pub async fn caller_whose_runtime_stops_during_a_request_delays_nobody(server: &impl Fixture) {
    let locks = client(server).sessions(|options| options.max_sessions = 1).locks();
    let case = move || {
        let runtime = || Builder::new_current_thread().enable_all().build().unwrap();
        let (blocked, sent) = (runtime(), locks.mutex("sent"));
        let held = blocked.block_on(acquire(&locks.mutex("held")));
        let mut attempt = Box::pin(sent.acquire());
        drop(blocked.block_on(async { (&mut attempt).now_or_never() }));
        let use_another_lock = async || release(acquire(&locks.mutex("other")).await).await;
        runtime().block_on(use_another_lock());
        drop(blocked);
        runtime().block_on(use_another_lock());
        runtime().block_on(release(held));
    };
    tokio::task::spawn_blocking(case).await.unwrap();
}
