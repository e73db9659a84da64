//! Tests waits that are dropped while the server's replies are delayed, cut or damaged at each byte offset in turn.
//! The client must leave no lock behind, and must not reuse a connection that is in an unknown state.

use std::sync::Arc;
use std::time::Duration;

use pilotman_core::Locks;
use pilotman_mssql::TlsMode;
use pilotman_testkit_mssql::{Fault, SqlError, StandIn};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::common::{
    TIMEOUT, assert_no_locks, has_holders_and_waiters, heartbeat, locks, locks_with, options, server, until,
    wait_statement, with_timeout,
};

/// The number of byte offsets at which faults are injected. Every reply to a wait or a cancellation has fewer
/// bytes than this, so the faults reach every byte.
const FAULT_OFFSETS: usize = 48;
/// The number of waits that are dropped at once. With more, a slow machine would look like a server that hangs.
const MAX_CONCURRENT: usize = 8;

fn with_short_heartbeat(server: &StandIn) -> Locks {
    locks_with(options(server).sessions(heartbeat(Duration::from_secs(2))))
}

/// Checks that both clients still work and exclude each other, which shows that replies match their requests.
async fn assert_still_works(server: &StandIn, client: &Locks, other_client: &Locks, name: &str) {
    for name in [name.to_owned(), format!("{name}-after")] {
        let guard = loop {
            let acquired = tokio::time::timeout(TIMEOUT, client.mutex(&name).acquire()).await;
            let guard = acquired.unwrap_or_else(|_| panic!("{name}: {:?}", server.locks())).unwrap();
            // If a probe has won the lock, the client's own wait may still be leaving the queue.
            until("no wait is left", || !has_holders_and_waiters(server, &name, 1, 1)).await;
            if has_holders_and_waiters(server, &name, 1, 0) {
                break guard;
            }
            // The connection was cut just after the grant. Wait for the loss report, then try again.
            with_timeout("the loss is reported", guard.lost()).await;
        };
        assert!(other_client.mutex(&name).try_acquire().await.unwrap().is_none(), "{name} is held");
        guard.release().await.unwrap();
        let other = with_timeout("the lock is released", other_client.mutex(&name).acquire()).await.unwrap();
        other.release().await.unwrap();
    }
}

/// A connection is reused after a cancelled wait, with and without encryption.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_waits_reuse_connections() {
    for mode in [TlsMode::Disable, TlsMode::LoginOnly, TlsMode::Require] {
        let server = server();
        let holder = locks(&server);
        let guard = holder.mutex("m").acquire().await.unwrap();
        server.clear_statements();
        let waiter = locks_with(options(&server).tls(mode));
        for _ in 0..20 {
            let mutex = waiter.mutex("m");
            let waiting = tokio::spawn(async move { mutex.acquire().await });
            until("the waiter queues", || has_holders_and_waiters(&server, "m", 1, 1)).await;
            waiting.abort();
            until("the wait is cancelled", || has_holders_and_waiters(&server, "m", 1, 0)).await;
        }
        let logins = server.statements().iter().filter(|statement| statement.text.starts_with("LOGIN")).count();
        assert!(logins <= 4, "{logins} connections with {mode:?}");
        guard.release().await.unwrap();
        with_timeout("the lock is free", waiter.mutex("m").acquire()).await.unwrap().release().await.unwrap();
        assert_no_locks(&server).await;
    }
}

/// Drops a wait while the reply that grants the lock is affected by `fault`.
async fn drop_wait_during_grant(fault: impl Fn(usize) -> Fault) {
    let server = Arc::new(server());
    let holder = locks(&server);
    let (mut tasks, limiter) = (JoinSet::new(), Arc::new(Semaphore::new(MAX_CONCURRENT)));
    for byte in 0..FAULT_OFFSETS {
        let (server, holder, fault, limiter) = (server.clone(), holder.clone(), fault(byte), limiter.clone());
        tasks.spawn(async move {
            let _permit = limiter.acquire().await.unwrap();
            let (waiter, name) = (with_short_heartbeat(&server), format!("m{byte:02}"));
            let guard = holder.mutex(&name).acquire().await.unwrap();
            server.fault(&wait_statement(&name), fault);
            let mutex = waiter.mutex(&name);
            let waiting = tokio::spawn(async move { mutex.acquire().await });
            until("the waiter queues", || has_holders_and_waiters(&server, &name, 1, 1)).await;
            guard.release().await.unwrap();
            // The server has granted the lock. Whether the waiter knows that depends on the fault.
            until("the lock is granted or freed", || {
                has_holders_and_waiters(&server, &name, 1, 0) || has_holders_and_waiters(&server, &name, 0, 0)
            })
            .await;
            waiting.abort();
            let _ = waiting.await;
            // Check this before acquiring again, because a new waiter would take over the dropped wait.
            until("the lock is released", || has_holders_and_waiters(&server, &name, 0, 0)).await;
            assert_still_works(&server, &waiter, &holder, &name).await;
            waiter.close().await;
        });
    }
    while let Some(done) = with_timeout("the next task finishes", tasks.join_next()).await {
        done.unwrap();
    }
    assert_no_locks(&server).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wait_is_dropped_during_a_delayed_grant() {
    drop_wait_during_grant(Fault::PauseAfter).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wait_is_dropped_during_an_incomplete_grant() {
    drop_wait_during_grant(Fault::StallAfter).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wait_is_dropped_while_the_connection_is_cut_mid_grant() {
    drop_wait_during_grant(Fault::CutAfter).await;
}

/// The injected bytes look like the rest of a length field, or the start of another TDS token.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wait_is_dropped_during_a_damaged_grant() {
    drop_wait_during_grant(|byte| Fault::Garbage(byte, [0, 0x79, 0, 0xFF].repeat(8))).await;
}

/// Drops a wait, and applies `fault` to the acknowledgement of its cancellation.
async fn drop_wait_with_faulty_acknowledgement(fault: impl Fn(usize) -> Fault) {
    let server = Arc::new(server());
    let holder = locks(&server);
    let (mut tasks, limiter) = (JoinSet::new(), Arc::new(Semaphore::new(MAX_CONCURRENT)));
    for byte in 0..FAULT_OFFSETS {
        server.fault_attention(fault(byte));
        let (server, holder, limiter) = (server.clone(), holder.clone(), limiter.clone());
        tasks.spawn(async move {
            let _permit = limiter.acquire().await.unwrap();
            let (waiter, name) = (with_short_heartbeat(&server), format!("m{byte:02}"));
            let guard = holder.mutex(&name).acquire().await.unwrap();
            let mutex = waiter.mutex(&name);
            let waiting = tokio::spawn(async move { mutex.acquire().await });
            until("the waiter queues", || has_holders_and_waiters(&server, &name, 1, 1)).await;
            waiting.abort();
            let _ = waiting.await;
            until("the wait is cancelled", || has_holders_and_waiters(&server, &name, 1, 0)).await;
            guard.release().await.unwrap();
            assert_still_works(&server, &waiter, &holder, &name).await;
            waiter.close().await;
        });
    }
    while let Some(done) = with_timeout("the next task finishes", tasks.join_next()).await {
        done.unwrap();
    }
    assert_no_locks(&server).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_wait_survives_an_incomplete_acknowledgement() {
    drop_wait_with_faulty_acknowledgement(Fault::StallAfter).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_wait_survives_a_truncated_acknowledgement() {
    drop_wait_with_faulty_acknowledgement(Fault::CutAfter).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_wait_survives_a_damaged_acknowledgement() {
    drop_wait_with_faulty_acknowledgement(|byte| Fault::Garbage(byte, [0, 0x79, 0, 0xFF].repeat(8))).await;
}

/// If the reply never completes, the session is closed and the wait starts again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wait_continues_after_an_incomplete_reply() {
    let server = server();
    let (holder, waiter) = (locks(&server), with_short_heartbeat(&server));
    for byte in [1, 8, 9, 20] {
        let guard = holder.mutex("m").acquire().await.unwrap();
        server.fault(&wait_statement("m"), Fault::StallAfter(byte));
        let mutex = waiter.mutex("m");
        let waiting = tokio::spawn(async move { mutex.acquire().await });
        until("the waiter queues", || has_holders_and_waiters(&server, "m", 1, 1)).await;
        guard.release().await.unwrap();
        let guard = with_timeout("the lock is acquired", waiting).await.unwrap().unwrap();
        guard.release().await.unwrap();
    }
    assert_no_locks(&server).await;
}

/// Replies to non-waiting attempts and to releases are also cut at every byte.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn truncated_replies_to_attempts_and_releases_leave_no_lock() {
    let server = server();
    let (client, other_client) = (locks(&server), locks(&server));
    for byte in 0..FAULT_OFFSETS {
        for statement in ["@LockTimeout = 0", "sp_releaseapplock"] {
            server.fault(statement, Fault::CutAfter(byte));
            // The attempt or the release can fail because the session ended, but must leave no lock behind.
            if let Ok(Some(guard)) = client.mutex("m").try_acquire().await {
                let _ = guard.release().await;
            }
            server.clear_faults();
            until("the lock is free", || server.locks().is_empty()).await;
            assert_still_works(&server, &client, &other_client, "m").await;
        }
    }
    assert_no_locks(&server).await;
}

/// The usual case: the session is reused after a cancelled wait.
#[tokio::test]
async fn cancelled_wait_leaves_no_lock_and_a_usable_session() {
    let server = server();
    let (holder, waiter) = (locks(&server), locks(&server));
    let guard = holder.mutex("m").acquire().await.unwrap();
    for _ in 0..10 {
        let mutex = waiter.mutex("m");
        let waiting = tokio::spawn(async move { mutex.acquire().await });
        until("the waiter queues", || has_holders_and_waiters(&server, "m", 1, 1)).await;
        waiting.abort();
        let _ = waiting.await;
        until("the wait is cancelled", || has_holders_and_waiters(&server, "m", 1, 0)).await;
    }
    let sessions = server.sessions().len();
    // A wait that starts while the previous one is still being cancelled gets another session. Later waits reuse these
    // sessions, so there are fewer sessions than waits.
    assert!(sessions <= 5, "too many sessions: {sessions}");
    guard.release().await.unwrap();
    let guard = waiter.mutex("m").acquire().await.unwrap();
    guard.release().await.unwrap();
    assert_no_locks(&server).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiter_polls_if_the_server_rejects_every_wait() {
    let server = server();
    for _ in 0..1000 {
        server.fault("WAITFOR", Fault::Error(SqlError::new(33_557_097, "WAITFOR is not supported")));
    }
    let guard = locks(&server).mutex("m").acquire().await.unwrap();
    let mutex = locks_with(options(&server).sessions(heartbeat(TIMEOUT))).mutex("m");
    let waiter = tokio::spawn(async move { mutex.try_acquire_for(TIMEOUT / 2).await });
    until("two waits are rejected", || server.pending_faults() < 999).await;
    guard.release().await.unwrap();
    assert!(waiter.await.unwrap().unwrap().is_some(), "nobody holds the lock");
}
