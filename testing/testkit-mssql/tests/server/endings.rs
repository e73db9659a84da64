//! Tests the cleanup after each way in which a session can end.

use std::time::Duration;

use crate::common::{
    TIMEOUT, batch, config, connect, connect_with, error_number, lock, query_int, query_text, spid, until_free,
    until_waiting,
};
use pilotman_testkit_mssql::{Fault, Permissions, StandIn};

fn server() -> StandIn {
    StandIn::start().expect("a server")
}

#[tokio::test]
async fn disconnect_releases_locks() {
    let server = server();
    let (mut one, mut two) = (connect(&server).await, connect(&server).await);
    assert_eq!(lock(&mut one, "x", "Exclusive", 0).await, 0);
    let waiting = tokio::spawn(async move { (lock(&mut two, "x", "Exclusive", -1).await, two) });
    until_waiting(&server, "x", 1).await;
    drop(one);
    let (status, two) = tokio::time::timeout(TIMEOUT, waiting).await.expect("a grant").unwrap();
    // `sp_getapplock` returns 0 for an immediate grant, and 1 for a grant after a wait.
    assert_eq!(status, 1);
    drop(two);
    until_free(&server).await;
}

#[tokio::test]
async fn disconnected_waiter_never_gets_the_lock() {
    let server = server();
    let (mut one, mut two) = (connect(&server).await, connect(&server).await);
    assert_eq!(lock(&mut one, "x", "Exclusive", 0).await, 0);
    let waiting = tokio::spawn(async move { lock(&mut two, "x", "Exclusive", -1).await });
    until_waiting(&server, "x", 1).await;
    waiting.abort();
    assert!(waiting.await.unwrap_err().is_cancelled());
    until_waiting(&server, "x", 0).await;
    drop(one);
    until_free(&server).await;
}

#[tokio::test]
async fn a_session_that_is_killed_holds_nothing() {
    let server = server();
    let (mut one, mut two) = (connect(&server).await, connect(&server).await);
    assert_eq!(lock(&mut one, "x", "Exclusive", 0).await, 0);
    let victim = spid(&mut one).await;
    let own = spid(&mut two).await;
    // A session can't kill itself (6104) or an unknown session (6106), and needs the permission to kill (6102).
    assert_eq!(error_number(batch(&mut two, &format!("KILL {own}")).await), 6104);
    assert_eq!(error_number(batch(&mut two, "KILL 9999").await), 6106);
    server.permissions(Permissions { kill: false, ..Permissions::default() });
    assert_eq!(error_number(batch(&mut two, &format!("KILL {victim}")).await), 6102);
    server.permissions(Permissions::default());
    batch(&mut two, &format!("KILL {victim}")).await.unwrap();
    assert!(server.locks().is_empty());
    assert!(batch(&mut one, "SELECT 1").await.is_err());
    assert!(server.wait_until(TIMEOUT, |server| server.sessions().len() == 1));
}

#[tokio::test]
async fn kill_frees_locks_immediately() {
    let server = server();
    let mut one = connect(&server).await;
    assert_eq!(lock(&mut one, "x", "Exclusive", 0).await, 0);
    let victim = spid(&mut one).await;
    // Freeze the server, so that the session's own thread can't release the lock.
    server.freeze();
    assert!(server.kill(victim));
    assert!(server.locks().is_empty());
    server.thaw();
}

#[tokio::test]
async fn killed_waiter_gets_an_error() {
    let server = server();
    let (mut one, mut two) = (connect(&server).await, connect(&server).await);
    assert_eq!(lock(&mut one, "x", "Exclusive", 0).await, 0);
    let victim = spid(&mut two).await;
    let waiting =
        tokio::spawn(async move { crate::common::try_get(&mut two, "x", "Exclusive", "Session", Some(-1)).await });
    until_waiting(&server, "x", 1).await;
    assert!(server.kill(victim));
    assert!(!server.kill(9999));
    let result = tokio::time::timeout(TIMEOUT, waiting).await.expect("should not hang").unwrap();
    // Error 596 means that the session is being killed.
    assert_eq!(error_number(result), 596);
    assert_eq!(server.locks().len(), 1);
}

#[tokio::test]
async fn idle_limit_closes_idle_sessions() {
    let server = server();
    let mut one = connect(&server).await;
    assert_eq!(lock(&mut one, "x", "Exclusive", 0).await, 0);
    server.idle_limit(Some(Duration::from_millis(100)));
    until_free(&server).await;
    assert!(batch(&mut one, "SELECT 1").await.is_err());
}

#[tokio::test]
async fn frozen_server_is_silent_until_thawed() {
    let server = server();
    let mut one = connect(&server).await;
    server.freeze();
    let silence = tokio::time::timeout(Duration::from_millis(300), query_int(&mut one, "SELECT 1")).await;
    assert!(silence.is_err());
    let config = config(&server);
    let login = tokio::spawn(async move { connect_with(config).await.map(|_| ()) });
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(!login.is_finished());
    server.thaw();
    tokio::time::timeout(TIMEOUT, login).await.expect("a login").unwrap().unwrap();
}

#[tokio::test]
async fn dropping_even_a_frozen_server_closes_its_connections_and_port() {
    for is_frozen in [false, true] {
        let server = server();
        let (mut one, mut two) = (connect(&server).await, connect(&server).await);
        assert_eq!(lock(&mut one, "x", "Exclusive", 0).await, 0);
        let waiting =
            tokio::spawn(async move { crate::common::try_get(&mut two, "x", "Exclusive", "Session", None).await });
        until_waiting(&server, "x", 1).await;
        let address = server.address();
        if is_frozen {
            server.freeze();
        }
        tokio::time::timeout(TIMEOUT, tokio::task::spawn_blocking(move || drop(server)))
            .await
            .expect("should not hang")
            .unwrap();
        assert!(tokio::time::timeout(TIMEOUT, waiting).await.expect("should not hang").unwrap().is_err());
        assert!(std::net::TcpStream::connect(address).is_err());
    }
}

#[tokio::test]
async fn faults_can_be_injected_before_or_after_a_statement_runs() {
    let server = server();
    let mut watcher = connect(&server).await;
    batch(&mut watcher, "CREATE SEQUENCE steps AS int START WITH 1").await.unwrap();
    let select_current = "SELECT CAST(current_value AS int) FROM sys.sequences WHERE object_id = OBJECT_ID('steps')";
    let select_next = "SELECT NEXT VALUE FOR steps";
    assert_eq!(query_int(&mut watcher, select_next).await, 1);
    for (fault, expected) in [(Fault::CutBefore, 1), (Fault::CutAfter(0), 2), (Fault::CutAfter(9), 3)] {
        let mut one = connect(&server).await;
        server.fault("NEXT VALUE", fault.clone());
        assert!(batch(&mut one, select_next).await.is_err());
        assert_eq!(server.pending_faults(), 0);
        assert_eq!(query_int(&mut watcher, select_current).await, expected, "{fault:?}");
        // If the reply to a grant is lost, the lock is released when the connection closes.
        let mut one = connect(&server).await;
        server.fault("sp_getapplock", fault);
        assert!(crate::common::try_get(&mut one, "x", "Exclusive", "Session", Some(0)).await.is_err());
        until_free(&server).await;
    }
    let mut one = connect(&server).await;
    server.fault("sp_getapplock", Fault::StallAfter(5));
    let reply = crate::common::try_get(&mut one, "x", "Exclusive", "Session", Some(0));
    assert!(tokio::time::timeout(Duration::from_millis(300), reply).await.is_err());
    assert!(server.wait_until(TIMEOUT, |server| server.locks().len() == 1));
    drop(one);
    until_free(&server).await;
    server.fault("SELECT 5", Fault::Error(pilotman_testkit_mssql::SqlError::new(1205, "injected by the test")));
    assert_eq!(error_number(batch(&mut watcher, "SELECT 5").await), 1205);
    server.fault("SELECT 5", Fault::Garbage(0, vec![4, 1, 0, 12, 0, 0, 1, 0, 0x99, 1, 2, 3]));
    let garbage = tokio::time::timeout(TIMEOUT, batch(&mut watcher, "SELECT 5")).await.expect("should not hang");
    assert!(garbage.is_err());
    assert!(server.unknown_statements().is_empty());
}

#[tokio::test]
async fn hundreds_of_connections_wait_at_once() {
    const WAITERS: usize = 300;
    let server = server();
    let mut one = connect(&server).await;
    assert_eq!(lock(&mut one, "x", "Exclusive", 0).await, 0);
    let mut waiting = Vec::new();
    for _ in 0..WAITERS {
        let mut next = connect(&server).await;
        waiting.push(tokio::spawn(async move { (lock(&mut next, "x", "Shared", -1).await, next) }));
    }
    until_waiting(&server, "x", WAITERS).await;
    assert_eq!(server.sessions().len(), WAITERS + 1);
    assert_eq!(crate::common::release(&mut one, "x").await.unwrap(), 0);
    let mut held = Vec::new();
    for task in waiting {
        let (status, driver) = tokio::time::timeout(TIMEOUT, task).await.expect("a grant").unwrap();
        assert_eq!(status, 1);
        held.push(driver);
    }
    assert_eq!(server.locks().len(), WAITERS);
    drop(held);
    until_free(&server).await;
    assert_eq!(query_text(&mut one, "SELECT SUSER_SNAME()").await, "pilotman");
}
