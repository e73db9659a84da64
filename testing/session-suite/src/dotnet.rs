//! Tests of the pool, ported from the .NET library DistributedLock under their original names.

use std::time::Duration;

use futures_util::future::join_all;
use pilotman_core::Release;
use pilotman_testkit::wait::{with_timeout, within};
use tokio::task::JoinSet;

use crate::Fixture;
use crate::helpers::{TIMEOUT, acquire, acquire_at_once, assert_lost, client, holder, ms, release, until_no_session};

/// One session serves all attempts, and `close` ends it.
pub async fn connection_does_not_leak(server: &impl Fixture) {
    let locks = client(server).counted().locks();
    for _ in 0..30 {
        let guard = acquire_at_once(&locks.mutex("m")).await;
        assert_eq!(server.sessions().await.len(), 1);
        release(guard).await;
        assert_eq!(server.sessions().await.len(), 1);
    }
    within("the client closes", TIMEOUT, locks.close()).await;
    until_no_session(server).await;
}

/// Releases race with the session's ping, which is sent after half a heartbeat of silence.
pub async fn keepalive_does_not_create_race_condition_under_load(server: &impl Fixture) {
    let heartbeat = ms(4000);
    let races = (0..20).map(async |nth| {
        // All clients log in at once, which can take long on a busy machine.
        let locks = client(server).heartbeat(heartbeat).connect_timeout(TIMEOUT).locks();
        let mutex = locks.mutex(format!("m{nth}"));
        for step in [Duration::from_micros(200), Duration::from_micros(600)] {
            let guard = acquire(&mutex).await;
            tokio::time::sleep(heartbeat / 2 - ms(2) + step * nth).await;
            release(guard).await;
        }
    });
    join_all(races).await;
}

/// A release reports the loss, even if it is the first to notice it.
pub async fn idle_session_killer(server: &impl Fixture) {
    let guard = acquire(&client(server).locks().mutex("m")).await;
    server.kill(holder(server).await).await;
    assert!(matches!(guard.release().await.unwrap(), Release::AlreadyLost(_)));
}

/// A dropped guard releases its lock without a cleanup run, even if its client is dropped too.
pub async fn lock_abandonment_with_time_based_cleanup_run(server: &impl Fixture) {
    let (one, other) = (client(server).locks(), client(server).locks());
    drop(acquire(&one.mutex("m")).await);
    release(acquire(&other.mutex("m")).await).await;
    let guard = acquire(&one.mutex("m")).await;
    drop((guard, one));
    release(acquire(&other.mutex("m")).await).await;
}

/// Two sessions serve a thousand waits.
pub async fn high_concurrency_with_small_pool_under_load(server: &impl Fixture) {
    let pool = client(server).counted().sessions(|options| (options.max_sessions, options.max_waiting) = (2, 1));
    let (locks, mut tasks) = (pool.locks(), JoinSet::new());
    for task in 0..200 {
        let mutex = locks.mutex(format!("m{}", task * 7 % 20));
        tasks.spawn(async move {
            for _ in 0..5 {
                if let Some(guard) = mutex.try_acquire_for(Duration::from_secs(20)).await.unwrap() {
                    release(guard).await;
                }
            }
        });
    }
    with_timeout("the tasks finish", tasks.join_all()).await;
    assert!(server.sessions().await.len() <= 2);
}

/// One session serves a thousand attempts.
pub async fn high_concurrency_with_one_session_under_load(server: &impl Fixture) {
    let locks = client(server).counted().sessions(|options| options.max_sessions = 1).locks();
    let mut tasks = JoinSet::new();
    for task in 0..20 {
        let locks = locks.clone();
        tasks.spawn(async move {
            for step in 0..50 {
                let mutex = locks.mutex(format!("m{}", (task * 31 + step * 17) % 20));
                if let Some(guard) = mutex.try_acquire().await.unwrap() {
                    release(guard).await;
                }
            }
        });
    }
    within("the tasks finish", TIMEOUT, tasks.join_all()).await;
    assert_eq!(server.sessions().await.len(), 1);
}

/// The next caller gets its lock, whether the loss is already known or not.
pub async fn broken_connection_does_not_corrupt_pool(server: &impl Fixture) {
    let locks = client(server).locks();
    let broken = acquire(&locks.mutex("a")).await;
    server.kill(holder(server).await).await;
    let next = acquire(&locks.mutex("b")).await;
    assert_lost(&broken).await;
    for name in ["a", "c"] {
        release(acquire(&locks.mutex(name)).await).await;
    }
    assert!(matches!(broken.release().await.unwrap(), Release::AlreadyLost(_)));
    release(next).await;
    release(acquire(&locks.mutex("b")).await).await;
}
