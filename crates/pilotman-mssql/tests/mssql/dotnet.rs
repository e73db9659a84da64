//! Tests ported from the .NET library DistributedLock. The doc comments give their original names.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use pilotman_core::{LossReason, Release};
use pilotman_mssql::{SessionOptions, Wait, lock_on};
use pilotman_testkit_mssql::StandIn;

use crate::common::{
    assert_no_locks, connection, has_holders_and_waiters, has_upgraded, heartbeat, holder, locks, locks_with, options,
    server, until, with_timeout,
};

/// `TestConnectionDoesNotLeak`
#[tokio::test]
async fn connection_does_not_leak() {
    let server = server();
    let locks = locks(&server);
    for _ in 0..30 {
        // A slow wait would open a second session to probe the server.
        let guard = locks.mutex("m").try_acquire().await.unwrap().unwrap();
        assert_eq!(server.sessions().len(), 1);
        guard.release().await.unwrap();
        assert_eq!(server.sessions().len(), 1);
    }
    locks.close().await;
    until("the session has ended", || server.sessions().is_empty()).await;
}

/// `TestKeepaliveProtectsFromIdleSessionKiller`: the server ends sessions that are idle for four seconds. With a
/// heartbeat of two seconds, the client pings a session after one second of silence.
#[tokio::test]
async fn keepalive_protects_from_idle_session_killer() {
    let server = StandIn::builder().idle_limit(Duration::from_secs(4)).start().unwrap();
    let locks = locks_with(options(&server).sessions(heartbeat(Duration::from_secs(2))));
    let guard = locks.mutex("m").acquire().await.unwrap();
    tokio::time::sleep(Duration::from_secs(9)).await;
    assert_eq!(guard.release().await.unwrap(), Release::Released);
}

/// `TestIdleSessionKiller`: checks that the server does end idle sessions, which the test above relies on.
#[tokio::test]
async fn idle_session_killer() {
    let server = StandIn::builder().idle_limit(Duration::from_secs(2)).start().unwrap();
    let mut idle = connection(&server).await;
    assert!(lock_on(&mut idle, "m", Wait::No).await.unwrap());
    until("the server ends the idle session", || has_holders_and_waiters(&server, "m", 0, 0)).await;
}

/// `TestKeepaliveDoesNotCreateRaceCondition`
#[tokio::test]
async fn keepalive_does_not_create_race_condition() {
    let server = server();
    // A ping starts after one second of silence, just before each release. The server has another second to answer it.
    let locks = locks_with(options(&server).sessions(heartbeat(Duration::from_secs(2))));
    for _ in 0..4 {
        let guard = locks.mutex("m").acquire().await.unwrap();
        tokio::time::sleep(Duration::from_millis(1010)).await;
        assert_eq!(guard.release().await.unwrap(), Release::Released);
    }
}

/// Repeats the keepalive tests with upgrades. After a failed upgrade, the session is still kept alive.
#[tokio::test]
async fn keepalive_and_upgrades() {
    let server = StandIn::builder().idle_limit(Duration::from_secs(4)).start().unwrap();
    let locks = locks_with(options(&server).sessions(heartbeat(Duration::from_secs(2))));
    let reader = locks.rw_lock("r").read().await.unwrap();
    let mut upgradeable = locks.rw_lock("r").upgradeable_read().await.unwrap();
    assert!(!has_upgraded(upgradeable.try_upgrade_for(Duration::from_millis(100)).await));
    tokio::time::sleep(Duration::from_secs(6)).await;
    upgradeable.ensure_held().unwrap();
    reader.release().await.unwrap();
    upgradeable.upgrade().await.unwrap();
    upgradeable.release().await.unwrap();
    for _ in 0..3 {
        let mut upgradeable = locks.rw_lock("r").upgradeable_read().await.unwrap();
        tokio::time::sleep(Duration::from_millis(1003)).await;
        upgradeable.upgrade().await.unwrap();
        tokio::time::sleep(Duration::from_millis(1003)).await;
        assert_eq!(upgradeable.release().await.unwrap(), Release::Released);
    }
}

/// `TestLockAbandonmentWithTimeBasedCleanupRun`
#[tokio::test]
async fn lock_abandonment_with_time_based_cleanup_run() {
    let server = server();
    let (one, other) = (locks(&server), locks(&server));
    drop(one.mutex("m").acquire().await.unwrap());
    with_timeout("the lock is released", other.mutex("m").acquire()).await.unwrap().release().await.unwrap();
    // The lock is also released if the `Locks` is dropped with the guard.
    drop((one.mutex("m").acquire().await.unwrap(), one));
    with_timeout("the lock is released", other.mutex("m").acquire()).await.unwrap().release().await.unwrap();
    assert_no_locks(&server).await;
}

/// `TestHighConcurrencyWithSmallPool`
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn high_concurrency_with_small_pool() {
    let server = server();
    let mut sessions = SessionOptions::default();
    (sessions.max_sessions, sessions.max_waiting) = (2, 1);
    let locks = locks_with(options(&server).sessions(sessions));
    let tasks: Vec<_> = (0..200_usize)
        .map(|number| {
            let mutex = locks.mutex(format!("m{}", number * 7 % 20));
            tokio::spawn(async move {
                for _ in 0..5 {
                    if let Some(guard) = mutex.try_acquire_for(Duration::from_secs(20)).await.unwrap() {
                        guard.release().await.unwrap();
                    }
                }
            })
        })
        .collect();
    for task in tasks {
        with_timeout("the task finishes", task).await.unwrap();
    }
    assert!(server.sessions().len() <= 2);
    assert_no_locks(&server).await;
}

/// `TestBrokenConnectionDoesNotCorruptPool`
#[tokio::test]
async fn broken_connection_does_not_corrupt_pool() {
    let server = server();
    let locks = locks(&server);
    let broken = locks.mutex("m").acquire().await.unwrap();
    server.kill(holder(&server, "m"));
    // The next caller gets the lock, whether the loss is already known or not.
    locks.mutex("m-2").acquire().await.unwrap().release().await.unwrap();
    assert_eq!(with_timeout("the loss is reported", broken.lost()).await, LossReason::SessionEnded);
    for name in ["m", "m-2", "m-3"] {
        locks.mutex(name).acquire().await.unwrap().release().await.unwrap();
    }
    assert_no_locks(&server).await;
}

/// `TestMultipleConnectionsCannotTriggerSelfDeadlock`: several waiters of one program cause no deadlock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn multiple_connections_cannot_trigger_self_deadlock() {
    let server = server();
    let locks = locks(&server);
    let (held, max_held) = (Arc::new(AtomicU32::new(0)), Arc::new(AtomicU32::new(0)));
    let tasks: Vec<_> = (0..20)
        .map(|_| {
            let (semaphore, held, max_held) = (locks.semaphore("s", 2), held.clone(), max_held.clone());
            tokio::spawn(async move {
                let permit = semaphore.acquire().await.unwrap();
                max_held.fetch_max(held.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                tokio::time::sleep(Duration::from_millis(10)).await;
                held.fetch_sub(1, Ordering::SeqCst);
                permit.release().await.unwrap();
            })
        })
        .collect();
    for task in tasks {
        with_timeout("the task finishes", task).await.unwrap();
    }
    assert!((1..=2).contains(&max_held.load(Ordering::SeqCst)));
    assert_no_locks(&server).await;
}

/// `TestSelfDeadlockWaitsOnSpecifiedTime`, `TestSelfDeadlockWaitRespectsCancellation`: a client that holds all permits
/// can still wait for one more. The wait lasts until it times out or is cancelled.
#[tokio::test]
async fn self_deadlock_waits_on_specified_time_and_respects_cancellation() {
    let server = server();
    let semaphore = locks(&server).semaphore("s", 2);
    let permits = [semaphore.acquire().await.unwrap(), semaphore.acquire().await.unwrap()];
    assert!(semaphore.try_acquire().await.unwrap().is_none());
    assert!(semaphore.try_acquire_for(Duration::from_millis(200)).await.unwrap().is_none());
    assert!(tokio::time::timeout(Duration::from_millis(200), semaphore.acquire()).await.is_err());
    for permit in permits {
        permit.release().await.unwrap();
    }
    with_timeout("the lock is acquired", semaphore.acquire()).await.unwrap().release().await.unwrap();
    assert_no_locks(&server).await;
}

/// `TestSameNameDifferentCounts`: there are never more holders than the larger permit count, and each caller is bound
/// by its own count.
#[tokio::test]
async fn same_name_different_counts() {
    let server = server();
    let locks = locks(&server);
    let (two, five) = (locks.semaphore("s", 2), locks.semaphore("s", 5));
    let of_two = [two.acquire().await.unwrap(), two.acquire().await.unwrap()];
    assert!(two.try_acquire().await.unwrap().is_none());
    let of_five = [five.acquire().await.unwrap(), five.acquire().await.unwrap(), five.acquire().await.unwrap()];
    assert!(five.try_acquire().await.unwrap().is_none());
    for permit in of_two.into_iter().chain(of_five) {
        permit.release().await.unwrap();
    }
    assert_no_locks(&server).await;
}

#[tokio::test]
async fn caller_gets_no_permit_while_the_holders_reach_its_limit() {
    let server = server();
    let (holders, other) = (locks(&server), locks(&server));
    let mut held = Vec::new();
    for _ in 0..5 {
        let before: Vec<_> = server.locks().into_iter().map(|row| row.resource).collect();
        let guard = holders.semaphore("s", 5).acquire().await.unwrap();
        held.push((server.locks().into_iter().map(|row| row.resource).find(|new| !before.contains(new)), guard));
    }
    held.sort_by(|one, other| one.0.cmp(&other.0));
    let mut held = held.into_iter().map(|(_, guard)| guard);
    // The server grants permit 0 to this waiter. The waiter must release it again, because its limit is one holder and
    // other permits are still held.
    let one = other.semaphore("s", 1);
    let waiter = tokio::spawn(async move { one.try_acquire_for(Duration::from_secs(1)).await });
    until("the waiter queues", || waiter.is_finished() || server.locks().iter().any(|row| !row.granted)).await;
    for guard in held.by_ref().take(3) {
        guard.release().await.unwrap();
    }
    assert!(!matches!(waiter.await.unwrap(), Ok(Some(_))), "a caller with limit 1 was admitted despite other holders");
    until("the waiter has left", || server.locks().len() == 2).await;
    for locks in [&holders, &other] {
        assert!(locks.semaphore("s", 2).try_acquire().await.unwrap().is_none());
        locks.semaphore("s", 3).try_acquire().await.unwrap().unwrap().release().await.unwrap();
    }
    let two = other.semaphore("s", 2);
    let waiter = tokio::spawn(async move { two.acquire().await });
    until("the waiter has the gate", || server.locks().len() > 2).await;
    held.next().unwrap().release().await.unwrap();
    drop((with_timeout("one holder is left", waiter).await.unwrap().unwrap(), held));
    assert_no_locks(&server).await;
}

/// Permits use the same resource names as the .NET library's semaphore tickets.
#[tokio::test]
async fn permits_use_dotnet_resource_names() {
    let server = server();
    let permit = locks(&server).semaphore("a", 1).acquire().await.unwrap();
    let rows = server.locks();
    assert_eq!(rows[0].resource, "aca978112ca1bbdcafac231b39a23dc4da786eff8147c4e72b9807785afee48bbsemaphore0");
    permit.release().await.unwrap();
}
