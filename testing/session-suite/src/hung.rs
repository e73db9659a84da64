//! Tests how the pool replaces sessions that hang or break.

use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use futures_util::future::join_all;
use pilotman_core::Locks;
use pilotman_testkit::proxy::{Cut, Proxy};
use pilotman_testkit::wait::{until, until_async};

use crate::Fixture;
use crate::helpers::{SECOND, TIMEOUT, acquire, client, granted, ms, proxy, release, spawn_acquire};

/// Two sessions are enough, unless the machine is so slow that the replacement seems hung too.
const MAX_SESSIONS: usize = 5;

/// Returns a client with one idle session behind a proxy. No heartbeat ends a stalled session during the case.
async fn behind_proxy<F: Fixture>(server: &F) -> (Proxy, Arc<F::Backend>, Locks) {
    let proxy = proxy(server);
    let backend = Arc::new(client(server).behind(&proxy).heartbeat(10 * TIMEOUT).backend());
    let locks = Locks::builder_shared(backend.clone()).build();
    until_async("a session is open", async || locks.check().await.is_ok()).await;
    release(acquire(&locks.mutex("first")).await).await;
    (proxy, backend, locks)
}

async fn assert_free_locks_share_sessions<F: Fixture>(backend: &F::Backend, locks: &Locks) {
    let _guards = join_all((0..30).map(|nth| granted(spawn_acquire(&locks.mutex(format!("m{nth}")))))).await;
    let count = F::open_sessions(backend);
    assert!(count <= MAX_SESSIONS, "{count}");
}

/// Thirty concurrent acquires don't open a session each.
pub async fn acquires_share_the_replacement_of_a_hung_session<F: Fixture>(server: &F) {
    let (proxy, backend, locks) = behind_proxy(server).await;
    proxy.stall_existing();
    assert_free_locks_share_sessions::<F>(&backend, &locks).await;
}

/// Thirty concurrent acquires don't open a session each.
pub async fn acquires_share_the_replacement_of_broken_sessions<F: Fixture>(server: &F) {
    let (proxy, backend, locks) = behind_proxy(server).await;
    // A query reserves its session, so concurrent queries open another.
    proxy.delay(ms(20), ms(20));
    until_async("two sessions are open", async || {
        let checks = join_all((0..4).map(|_| locks.check())).await;
        checks[0].is_ok() && F::open_sessions(&backend) >= 2
    })
    .await;
    proxy.pass().unwrap();
    proxy.cut(Cut::Close);
    assert_free_locks_share_sessions::<F>(&backend, &locks).await;
}

/// The engine also drops and repeats attempts whose caller has stalled for two seconds.
pub async fn acquires_need_no_sessions_to_outwait_their_dropped_attempts<F: Fixture>(server: &F) {
    let (proxy, backend, locks) = behind_proxy(server).await;
    let mutexes: Vec<_> = (0..12).map(|nth| locks.mutex(format!("m{nth}"))).collect();
    let mut attempts: Vec<_> = mutexes.iter().map(|mutex| Box::pin(mutex.acquire())).collect();
    // The delay keeps the answers from arriving during the only poll.
    proxy.delay(Duration::ZERO, ms(10));
    let polled: Vec<_> =
        attempts.iter_mut().map(|attempt| attempt.as_mut().poll(&mut Context::from_waker(Waker::noop()))).collect();
    // Best effort: on a slow machine, the engine abandons the attempts first.
    let all_granted = until_async("all are granted", async || server.requests().await.len() == mutexes.len());
    let _ = tokio::time::timeout(2 * SECOND, all_granted).await;
    proxy.stall_existing();
    proxy.pass().unwrap();
    drop((attempts, polled));
    let waits: Vec<_> = mutexes.iter().map(|mutex| spawn_acquire(mutex)).collect();
    // Long enough for each acquire to open a session.
    tokio::time::sleep(SECOND).await;
    proxy.resume_existing();
    for wait in waits {
        release(granted(wait).await).await;
    }
    let count = F::open_sessions(&backend);
    assert!(count <= MAX_SESSIONS, "{count}");
}

/// The attempt on the silent session is abandoned only when that session ends, which takes a heartbeat.
pub async fn waiter_notices_a_release_while_its_earlier_attempt_hangs<F: Fixture>(server: &F) {
    let (proxy, backend, locks) = behind_proxy(server).await;
    let guard = acquire(&client(server).locks().mutex("m")).await;
    proxy.stall_existing();
    let wait = spawn_acquire(&locks.mutex("m"));
    until("a second session is open", || F::open_sessions(&backend) >= 2).await;
    // Long enough for the attempt on the second session.
    tokio::time::sleep(SECOND).await;
    release(guard).await;
    release(granted(wait).await).await;
}
