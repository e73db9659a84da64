//! Tests of semaphores, ported from the .NET library DistributedLock.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Instant;

use futures_util::future::join_all;

use crate::helpers::{SECOND, acquire, client, granted, ms, release, spawn_acquire};
use crate::{Fixture, assert_nothing_is_left};

/// If two clients hold all permits between them, one of them can still wait for another permit.
pub async fn multiple_connections_cannot_trigger_self_deadlock(server: &impl Fixture) {
    let [one, other] = [(); 2].map(|()| client(server).locks().semaphore("s", 2));
    let (kept, awaited) = (acquire(&one).await, acquire(&other).await);
    let wait = spawn_acquire(&one);
    tokio::time::sleep(ms(200)).await;
    assert!(!wait.is_finished());
    release(awaited).await;
    release(granted(wait).await).await;
    release(kept).await;
}

/// Twenty callers of one client share two permits.
pub async fn waiters_of_one_client_cannot_trigger_self_deadlock(server: &impl Fixture) {
    let (semaphore, holders) = (client(server).locks().semaphore("s", 2), AtomicU32::new(0));
    let callers = (0..20).map(async |_| {
        let permit = granted(spawn_acquire(&semaphore)).await;
        assert!(holders.fetch_add(1, Ordering::SeqCst) < 2, "more holders than permits");
        tokio::time::sleep(ms(10)).await;
        holders.fetch_sub(1, Ordering::SeqCst);
        release(permit).await;
    });
    join_all(callers).await;
}

/// A holder of all permits can wait for one more. The wait lasts until it times out or is cancelled.
pub async fn self_deadlock_waits_on_specified_time_and_respects_cancellation_in_real_time(server: &impl Fixture) {
    let semaphore = client(server).locks().semaphore("s", 2);
    let permits = [acquire(&semaphore).await, acquire(&semaphore).await];
    assert!(semaphore.try_acquire().await.unwrap().is_none());
    let start = Instant::now();
    assert!(semaphore.try_acquire_for(SECOND).await.unwrap().is_none());
    assert!((SECOND..5 * SECOND).contains(&start.elapsed()), "{:?}", start.elapsed());
    assert!(tokio::time::timeout(ms(200), semaphore.acquire()).await.is_err());
    for permit in permits {
        release(permit).await;
    }
    assert_nothing_is_left(server).await;
    release(acquire(&semaphore).await).await;
}

/// There are never more holders than the larger number of permits, and each caller is bound by its own number.
pub async fn same_name_different_counts(server: &impl Fixture) {
    let (locks, mut held) = (client(server).locks(), Vec::new());
    for permits in [2, 5] {
        let semaphore = locks.semaphore("s", permits);
        while held.len() < permits as usize {
            held.push(acquire(&semaphore).await);
        }
        assert!(semaphore.try_acquire().await.unwrap().is_none());
    }
    for permit in held {
        release(permit).await;
    }
}
