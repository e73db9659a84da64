//! Tests sessions that end, and servers that hang or stop.

use std::time::{Duration, Instant};

use pilotman_core::Primitive;
use pilotman_mysql::{SessionOptions, TlsMode};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::servers::mysql::{Flavour, MySql as Server};

use crate::common::{
    SqlSession, TIMEOUT, is_timeout, locks, locks_with, mariadb, options, server_ports, unique, until, with_timeout,
};

#[tokio::test]
async fn grant_with_a_lost_reply_is_released() {
    let port = mariadb();
    let proxy = Proxy::in_front_of(port).unwrap();
    let (one, other, name) =
        (locks_with(options(proxy.port()).tls(TlsMode::Disable)), locks(port), unique("lost-reply"));
    one.check().await.unwrap();
    let hex: String = name.bytes().map(|byte| format!("{byte:02x}")).collect();
    proxy.lose_reply(hex, 0);
    let mutex = one.mutex(&name);
    let attempt = tokio::spawn(async move { mutex.acquire_timeout(TIMEOUT).await });
    let _ = with_timeout("the attempt ends", attempt).await.unwrap();
    assert!(proxy.wait_lost_replies(1, Duration::from_secs(10)));
    with_timeout("it is free", other.mutex(&name).acquire()).await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn sessions_that_ended_while_idle_are_replaced() {
    let port = mariadb();
    let application = unique("idle");
    let mut sessions = SessionOptions::default();
    sessions.max_waiting = 6;
    let locks = locks_with(options(port).application_name(&application).tls(TlsMode::Disable).sessions(sessions));
    let (other, name, mut admin) = (crate::common::locks(port), unique("idle"), SqlSession::admin(port).await);
    for is_contended in [false, true] {
        // Each wait opens a session, which stays open for a while after the wait has ended.
        let mut taken = Vec::new();
        let mut waiting = Vec::new();
        for number in 0..6 {
            let name = format!("{name}-{number}");
            taken.push(other.mutex(&name).acquire().await.unwrap());
            let mutex = locks.mutex(&name);
            waiting.push(tokio::spawn(async move { mutex.acquire().await.unwrap() }));
        }
        let start = Instant::now();
        while admin.count_sessions(&application).await < 6 {
            assert!(start.elapsed() < Duration::from_secs(20), "timed out waiting for six sessions");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        drop(taken);
        for waiting in waiting {
            with_timeout("it is granted", waiting).await.unwrap().release().await.unwrap();
        }
        let sql = "SELECT PROCESSLIST_ID FROM performance_schema.session_connect_attrs WHERE ATTR_VALUE";
        while let Some(id) = admin.value(&format!("{sql}='{application}' LIMIT 1")).await {
            admin.execute_ignoring_errors(&format!("KILL CONNECTION {id}")).await;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        if is_contended {
            let guard = other.mutex(&name).acquire().await.unwrap();
            let mutex = locks.mutex(&name);
            let waiting = tokio::spawn(async move { mutex.acquire().await });
            tokio::time::sleep(Duration::from_millis(200)).await;
            guard.release().await.unwrap();
            with_timeout("it is granted", waiting).await.unwrap().unwrap().release().await.unwrap();
        } else {
            for number in 0..3 {
                let guard = locks.mutex(format!("{name}-{number}")).try_acquire().await.unwrap();
                guard.expect("it is free").release().await.unwrap();
            }
        }
    }
}

#[tokio::test]
async fn status_check_skips_sessions_that_ended_while_idle() {
    let port = mariadb();
    let (locks, name, mut admin) = (locks(port), unique("status"), SqlSession::admin(port).await);
    for _ in 0..3 {
        locks.mutex(&name).acquire().await.unwrap().release().await.unwrap();
        let guard = locks.mutex(&name).acquire().await.unwrap();
        let session = admin.holder(&name).await.unwrap();
        guard.release().await.unwrap();
        admin.execute_ignoring_errors(&format!("KILL CONNECTION {session}")).await;
        assert!(locks.inspect(&name, Primitive::Mutex).await.unwrap().holders.is_empty());
    }
}

#[tokio::test]
async fn wait_is_cancelled_even_at_the_connection_limit_in_real_time() {
    let server = Server::start(Flavour::MariaDb, &["--max-user-connections=2"]).unwrap();
    let mut sessions = SessionOptions::default();
    sessions.heartbeat = TIMEOUT;
    let (one, other) = (locks(server.port()), locks_with(options(server.port()).sessions(sessions)));
    let guard = one.mutex("m").acquire().await.unwrap();
    let start = Instant::now();
    let error = other.mutex("m").acquire_timeout(Duration::from_millis(300)).await.unwrap_err();
    assert!(is_timeout(&error), "{error}");
    with_timeout("close returns", other.close()).await;
    assert!(start.elapsed() < TIMEOUT / 2, "the wait must end before the heartbeat expires: {:?}", start.elapsed());
    let sql = "SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE STATE='User lock'";
    until("nobody waits", || async { server.sql(sql).unwrap().trim() == "0" }).await;
    guard.release().await.unwrap();
    let new_client = locks(server.port());
    // The connections of the dropped wait need a moment to end.
    until("it is free", || async {
        match new_client.mutex("m").try_acquire().await {
            Ok(Some(guard)) => guard.release().await.is_ok(),
            _ => false,
        }
    })
    .await;
}

/// Makes the proxy act like a firewall. Existing connections stay open, but never deliver anything again. New
/// connections are refused until `accept_again` is called.
fn block(firewall: &Proxy) {
    firewall.refuse();
    firewall.stall_existing();
}

/// Regression: the client stopped trying to end the session after some seconds, and the server kept its locks until the
/// TCP timeout.
#[tokio::test]
#[ignore = "long: many attempts to end a session fail first"]
async fn disconnected_session_is_ended_when_the_server_is_reachable() {
    keep_defaults();
    let port = mariadb();
    let firewall = Proxy::in_front_of(port).unwrap();
    let mut sessions = SessionOptions::default();
    sessions.heartbeat = Duration::from_secs(1);
    let short_timeouts =
        options(firewall.port()).tls(TlsMode::Disable).connect_timeout(Duration::from_secs(1)).sessions(sessions);
    let (locks, other, name) = (locks_with(short_timeouts), locks(port), unique("blocked"));
    let guard = locks.mutex(&name).acquire().await.unwrap();
    block(&firewall);
    with_timeout("the loss is reported", guard.lost()).await;
    tokio::time::sleep(Duration::from_secs(12)).await;
    assert!(other.mutex(&name).try_acquire().await.unwrap().is_none(), "the server has already released the lock");
    firewall.accept_again().unwrap();
    with_timeout("the lock is free again", other.mutex(&name).acquire()).await.unwrap().release().await.unwrap();
}

/// Regression: the wait lasted until the TCP timeout, more than ten minutes.
#[tokio::test]
async fn disconnected_wait_continues_in_another_session() {
    let port = mariadb();
    let firewall = Proxy::in_front_of(port).unwrap();
    let mut sessions = SessionOptions::default();
    sessions.heartbeat = Duration::from_secs(1);
    let short_timeouts = options(firewall.port()).tls(TlsMode::Disable).sessions(sessions);
    let (locks, other, name) = (locks_with(short_timeouts), locks(port), unique("blocked-wait"));
    let guard = other.mutex(&name).acquire().await.unwrap();
    let mutex = locks.mutex(&name);
    let waiting = tokio::spawn(async move { mutex.acquire().await });
    let mut admin = SqlSession::admin(port).await;
    while admin.count_lock_rows(&name, "PENDING").await == 0 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    block(&firewall);
    tokio::time::sleep(Duration::from_secs(3)).await;
    firewall.accept_again().unwrap();
    guard.release().await.unwrap();
    with_timeout("the lock is granted", waiting).await.unwrap().unwrap().release().await.unwrap();
}

/// Another program waits for a lock that this session holds. That program also holds a second lock, which this session
/// tries to acquire.
#[tokio::test]
async fn attempt_does_not_deadlock_with_another_program() {
    for port in server_ports() {
        let (locks, name) = (locks(port), unique("cross"));
        let other_name = format!("{name}-other");
        let guard = locks.mutex(&name).acquire().await.unwrap();
        let mut sql_session = SqlSession::user(port).await;
        sql_session.value(&format!("SELECT GET_LOCK('{other_name}',0)")).await;
        let sql = format!("SELECT GET_LOCK('{name}',20)");
        let waiting = tokio::spawn(async move { sql_session.value(&sql).await });
        let mut admin = SqlSession::admin(port).await;
        while admin.count_lock_rows(&name, "PENDING").await == 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let result = locks.mutex(&other_name).try_acquire().await;
        assert!(result.unwrap().is_none());
        assert!(guard.ensure_held().is_ok());
        guard.release().await.unwrap();
        assert_eq!(waiting.await.unwrap().as_deref(), Some("1"));
    }
}
