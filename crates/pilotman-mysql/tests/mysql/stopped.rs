//! Tests waiters that stop running. To the server, a client behind a stalled proxy looks like a stopped process.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use pilotman_core::{Guard, Locks};
use pilotman_mysql::SessionOptions;
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::{Flow, Proxy};
use tokio::task::JoinHandle;

use crate::common::{
    SqlSession, TIMEOUT, locks, locks_with, mariadb, options, server_ports, unique, until, with_timeout,
};
use crate::proxy::start_rewriting_proxy;

const HEARTBEAT: Duration = Duration::from_secs(2);

/// Starts a wait behind its own proxy, and returns when the waiter is in the server's queue.
async fn queue_waiter(port: u16, name: &str) -> (Proxy, Locks, JoinHandle<Guard>) {
    let (proxy, mut sessions) = (Proxy::in_front_of(port).unwrap(), SessionOptions::default());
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
    keep_defaults();
    for port in server_ports() {
        let (others, name, mut admin) = (locks(port), unique("stopped"), SqlSession::admin(port).await);
        let guard = others.mutex(&name).acquire().await.unwrap();
        let (proxy, _, stopped) = queue_waiter(port, &name).await;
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
    keep_defaults();
    for (port, is_cancelled) in server_ports().into_iter().flat_map(|port| [(port, false), (port, true)]) {
        let (name, mut admin) = (unique("holder"), SqlSession::admin(port).await);
        let guard = locks(port).mutex(&name).acquire().await.unwrap();
        let (proxy, waiter, wait) = queue_waiter(port, &name).await;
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
    keep_defaults();
    let (name, matched_statements) = (unique("hangs"), Arc::new(AtomicU32::new(0)));
    let count = matched_statements.clone();
    // The first wait (recognized by its one-year timeout) fails, and the release that follows it hangs.
    let rewrite = move |sql: String| {
        let is_affected = sql.contains(",31536000)") || sql.contains("THEN RELEASE_LOCK");
        let fault = is_affected.then(|| count.fetch_add(1, Ordering::SeqCst));
        async move {
            match fault {
                Some(0) => "\x03SIGNAL SQLSTATE '45000'".to_owned(),
                Some(1) => std::future::pending().await,
                // The server must not close the connection, so that only the client can end the hang.
                _ => sql.replace("SET SESSION wait_timeout=", "DO "),
            }
        }
    };
    let guard = locks(mariadb()).mutex(&name).acquire().await.unwrap();
    let mutex = locks_with(start_rewriting_proxy(mariadb(), rewrite).await).mutex(&name);
    let wait = tokio::spawn(async move { mutex.acquire().await.unwrap() });
    until("the session hangs", async || matched_statements.load(Ordering::SeqCst) >= 2).await;
    guard.release().await.unwrap();
    with_timeout("the waiter gets the lock", wait).await.unwrap().finish().await.unwrap();
}
