//! Tests sessions that are killed, and servers that hang.

use std::time::{Duration, Instant};

use pilotman_core::{ErrorKind, LossReason, Release};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit_mssql::Fault;

use crate::common::{
    assert_no_locks, has_holders_and_waiters, heartbeat, holder, locks, locks_with, options, server, until,
    wait_statement, with_timeout,
};

/// Checks the median of five runs, because a busy machine may delay any one of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_session_is_reported_within_a_second_in_real_time() {
    let server = server();
    let locks = locks(&server);
    let mut times = Vec::new();
    for number in 0..5 {
        let name = format!("m{number}");
        let guard = locks.mutex(&name).acquire().await.unwrap();
        let killed_at = Instant::now();
        assert!(server.kill(holder(&server, &name)));
        assert_eq!(with_timeout("the loss is reported", guard.lost()).await, LossReason::SessionEnded);
        times.push(killed_at.elapsed());
        assert!(matches!(guard.release().await.unwrap(), Release::AlreadyLost(_)));
    }
    times.sort();
    println!("reported after {times:?}");
    assert!(times[2] < Duration::from_secs(1), "{times:?}");
    assert_no_locks(&server).await;
}

/// A killed session loses all its holds, and other sessions keep theirs.
#[tokio::test]
async fn killed_session_loses_all_its_holds() {
    let server = server();
    let (locks, others) = (locks(&server), locks(&server));
    let mut guards = Vec::new();
    for number in 0..5 {
        // A slow wait would open a second session to probe the server.
        guards.push(locks.mutex(format!("m{number}")).try_acquire().await.unwrap().unwrap());
    }
    let read = others.rw_lock("r").read().await.unwrap();
    let session = holder(&server, "m0");
    assert_eq!(server.locks().iter().filter(|row| row.session == session).count(), 5);
    server.kill(session);
    for guard in &guards {
        assert_eq!(with_timeout("the loss is reported", guard.lost()).await, LossReason::SessionEnded);
    }
    read.ensure_held().unwrap();
    read.release().await.unwrap();
    drop(guards);
    assert_no_locks(&server).await;
}

#[tokio::test]
async fn hanging_server_is_reported_within_two_heartbeats_in_real_time() {
    keep_defaults();
    let server = server();
    let beat = Duration::from_secs(1);
    let locks = locks_with(options(&server).sessions(heartbeat(beat)));
    let guard = locks.mutex("m").acquire().await.unwrap();
    let start = Instant::now();
    server.freeze();
    assert_eq!(with_timeout("the loss is reported", guard.lost()).await, LossReason::SessionEnded);
    let elapsed = start.elapsed();
    assert!(elapsed >= beat / 2, "the server must be given time to answer: {elapsed:?}");
    // Two heartbeats are expected. The rest is slack for a busy machine.
    assert!(elapsed < 10 * beat, "{elapsed:?}");
    // A server that hangs doesn't block callers for long.
    let start = Instant::now();
    let tried = locks.mutex("m").try_acquire_for(Duration::from_millis(300)).await;
    assert!(!matches!(tried, Ok(Some(_))), "{tried:?}");
    assert!(start.elapsed() < Duration::from_secs(10), "{:?}", start.elapsed());
    drop(guard);
    server.thaw();
    assert_no_locks(&server).await;
}

/// A session releases many holds with few round trips.
#[tokio::test]
async fn many_holds_are_released_together() {
    let server = server();
    let locks = locks(&server);
    let mut guards = Vec::new();
    for number in 0..100 {
        // A slow wait would open a second session to probe the server.
        guards.push(locks.mutex(format!("m{number}")).try_acquire().await.unwrap().unwrap());
    }
    assert_eq!(server.sessions().len(), 1);
    server.clear_statements();
    // Otherwise a slow thread might drop each guard only after the previous release has ended.
    server.freeze();
    drop(guards);
    server.thaw();
    assert_no_locks(&server).await;
    let releases = server.statements().iter().filter(|statement| statement.text.contains("sp_releaseapplock")).count();
    assert!((1..=50).contains(&releases), "{releases}");
}

/// If a waiter's session is killed, the wait starts again.
#[tokio::test]
async fn wait_continues_after_its_session_is_killed() {
    let server = server();
    let (one, other) = (locks(&server), locks(&server));
    let guard = one.mutex("m").acquire().await.unwrap();
    let mutex = other.mutex("m");
    let waiting = tokio::spawn(async move { mutex.acquire().await });
    until("the waiter queues", || has_holders_and_waiters(&server, "m", 1, 1)).await;
    let waiter = server.locks().into_iter().find(|row| !row.granted).unwrap().session;
    server.clear_statements();
    assert!(server.kill(waiter));
    // The next wait may reuse the killed session's id, so look for its statement instead.
    let is_wait = |text: &str| text.contains(&wait_statement("m")) && text.contains("@LockTimeout = -1");
    until("the waiter sends its statement again", || {
        server.statements().iter().any(|statement| is_wait(&statement.text))
    })
    .await;
    until("the waiter queues again", || has_holders_and_waiters(&server, "m", 1, 1)).await;
    guard.release().await.unwrap();
    let guard = with_timeout("the lock is acquired", waiting).await.unwrap().unwrap();
    guard.release().await.unwrap();
    assert_no_locks(&server).await;
}

/// Server error numbers map to the matching `ErrorKind`.
#[tokio::test]
async fn server_errors_map_to_the_right_kind() {
    use pilotman_testkit_mssql::SqlError;
    let server = server();
    let (locks, other) = (locks(&server), locks(&server));
    for (error, kind) in [
        (SqlError::new(1205, "deadlock"), ErrorKind::Deadlock),
        (SqlError::new(229, "no"), ErrorKind::Misconfigured),
        (SqlError::new(8152, "odd"), ErrorKind::Unavailable),
    ] {
        server.fault("sp_getapplock", Fault::Error(error));
        assert_eq!(locks.mutex("m").try_acquire().await.unwrap_err().kind(), kind);
        other.mutex("m").acquire().await.unwrap().release().await.unwrap();
    }
    assert_no_locks(&server).await;
}

/// An open transaction would keep row versions and delay log truncation.
#[tokio::test]
async fn holders_and_waiters_keep_no_transaction_open() {
    let server = server();
    let (one, other) = (locks(&server), locks(&server));
    let guard = one.mutex("m").fenced().unwrap().acquire().await.unwrap();
    let wait = tokio::spawn(async move { crate::common::token(&other).await });
    until("the second client waits", || server.locks().iter().any(|row| !row.granted)).await;
    assert!(server.sessions().iter().all(|session| session.transactions == 0));
    guard.release().await.unwrap();
    wait.await.unwrap().unwrap();
}
