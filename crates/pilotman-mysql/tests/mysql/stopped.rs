//! Tests waiters that stop running. To the server, a client behind a stalled proxy looks like a stopped process.

use std::time::Duration;

use pilotman_core::{Guard, Locks};
use pilotman_mysql::SessionOptions;
use pilotman_testkit::proxy::{Flow, Proxy};
use tokio::task::JoinHandle;

use crate::common::{SqlSession, TIMEOUT, locks, locks_with, options, server_ports, unique, until, with_timeout};

const HEARTBEAT: Duration = Duration::from_secs(2);

/// Starts a wait behind its own proxy, and returns when the waiter is in the server's queue.
async fn queue(port: u16, name: &str) -> (Proxy, Locks, JoinHandle<Guard>) {
    let (proxy, mut sessions) = (Proxy::before(port).unwrap(), SessionOptions::default());
    sessions.heartbeat = HEARTBEAT;
    let locks = locks_with(options(proxy.port()).sessions(sessions).connect_timeout(2 * TIMEOUT));
    let mutex = locks.mutex(name);
    let wait = tokio::spawn(async move { mutex.acquire().await.unwrap() });
    let mut admin = SqlSession::admin(port).await;
    until("the waiter queues", async || admin.count_lock_rows(name, "PENDING").await == 1).await;
    (proxy, locks, wait)
}

#[tokio::test]
#[ignore = "long: waits for the server's idle timeout"]
async fn stopped_waiter_loses_its_turn_and_queues_again() {
    for port in server_ports() {
        let (others, name, mut admin) = (locks(port), unique("stopped"), SqlSession::admin(port).await);
        let guard = others.mutex(&name).acquire().await.unwrap();
        let (proxy, _, stopped) = queue(port, &name).await;
        proxy.requests(Flow::Hold);
        proxy.replies(Flow::Hold);
        guard.release().await.unwrap();
        let guard = with_timeout("another client gets the lock", others.mutex(&name).acquire()).await.unwrap();
        proxy.pass().unwrap();
        until("the waiter queues again", async || admin.count_lock_rows(&name, "PENDING").await == 1).await;
        guard.release().await.unwrap();
        with_timeout("the waiter gets the lock", stopped).await.unwrap().finish().await.unwrap();
    }
}

#[tokio::test]
#[ignore = "long: outlasts the server's idle timeout"]
async fn stopped_holder_keeps_its_lock_in_a_session_that_has_waited() {
    for (port, is_cancelled) in server_ports().into_iter().flat_map(|port| [(port, false), (port, true)]) {
        let (name, mut admin) = (unique("holder"), SqlSession::admin(port).await);
        let guard = locks(port).mutex(&name).acquire().await.unwrap();
        let (proxy, waiter, wait) = queue(port, &name).await;
        if is_cancelled {
            wait.abort();
            until("the wait ends", async || admin.count_lock_rows(&name, "PENDING").await == 0).await;
        }
        guard.release().await.unwrap();
        let _guard = if is_cancelled { waiter.mutex(&name).acquire().await.unwrap() } else { wait.await.unwrap() };
        proxy.requests(Flow::Hold);
        tokio::time::sleep(HEARTBEAT * 3 / 2).await;
        assert!(admin.holder(&name).await.is_some(), "after a cancelled wait: {is_cancelled}");
    }
}

#[tokio::test]
#[ignore = "long: waits for a heartbeat"]
async fn wait_continues_if_its_session_hangs_after_a_failure() {
    for port in server_ports() {
        let (name, mut admin) = (unique("hangs"), SqlSession::admin(port).await);
        let guard = locks(port).mutex(&name).acquire().await.unwrap();
        let (proxy, _, wait) = queue(port, &name).await;
        let sql = format!(
            "SELECT t.PROCESSLIST_ID FROM performance_schema.metadata_locks l JOIN performance_schema.threads t \
             ON t.THREAD_ID=l.OWNER_THREAD_ID WHERE l.OBJECT_NAME='{name}' AND l.LOCK_STATUS='PENDING'"
        );
        let (session, received) = (admin.number(&sql).await, proxy.reply_bytes());
        proxy.requests(Flow::Hold);
        admin.value(&format!("KILL QUERY {session}")).await;
        until("the wait fails", async || proxy.reply_bytes() > received).await;
        proxy.stick();
        proxy.requests(Flow::Pass);
        guard.release().await.unwrap();
        with_timeout("the waiter gets the lock", wait).await.unwrap().finish().await.unwrap();
    }
}
