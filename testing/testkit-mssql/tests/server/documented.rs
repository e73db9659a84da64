//! Tests each documented rule of application locks, with the real driver over a socket.

use std::time::{Duration, Instant};

use crate::common::{
    TIMEOUT, batch, connect, error_number, get, lock, query_int, query_text, release, spid, try_get, until_free,
    until_waiting,
};
use pilotman_testkit_mssql::{LockOwner, Mode, Permissions, StandIn};
use tiberius::Command;

fn server() -> StandIn {
    StandIn::builder().deadlock_interval(Duration::from_millis(50)).start().expect("a server")
}

#[tokio::test]
async fn locks_are_reentrant_and_each_grant_needs_a_release() {
    let server = server();
    let (mut one, mut two) = (connect(&server).await, connect(&server).await);
    for mode in ["Exclusive", "Shared", "Update", "IntentShared", "IntentExclusive"] {
        for _ in 0..3 {
            assert_eq!(lock(&mut one, "x", mode, 0).await, 0, "{mode}");
        }
        for references_left in [2, 1, 0] {
            assert_eq!(lock(&mut two, "x", "Exclusive", 0).await, -1);
            assert_eq!(release(&mut one, "x").await.unwrap(), 0);
            assert_eq!(server.locks().first().map_or(0, |row| row.references), references_left);
        }
        assert_eq!(lock(&mut two, "x", "Exclusive", 0).await, 0);
        assert_eq!(release(&mut two, "x").await.unwrap(), 0);
    }
    assert!(server.unknown_statements().is_empty());
}

#[tokio::test]
async fn contended_lock_is_refused_at_once_or_after_the_timeout_in_real_time() {
    let server = server();
    let (mut one, mut two) = (connect(&server).await, connect(&server).await);
    assert_eq!(lock(&mut one, "x", "Exclusive", 0).await, 0);
    let begin = Instant::now();
    assert_eq!(lock(&mut two, "x", "Exclusive", 0).await, -1);
    assert!(begin.elapsed() < TIMEOUT / 3);
    let begin = Instant::now();
    assert_eq!(lock(&mut two, "x", "Exclusive", 300).await, -1);
    assert!(begin.elapsed() >= Duration::from_millis(300));
    assert!(begin.elapsed() < TIMEOUT);
    // The timed-out request has left the queue.
    assert_eq!(server.locks().len(), 1);
}

#[tokio::test]
async fn grant_after_a_wait_returns_1() {
    let server = server();
    for timeout in [Some(20_000), Some(-1), None] {
        let (mut one, mut two) = (connect(&server).await, connect(&server).await);
        assert_eq!(lock(&mut one, "x", "Exclusive", 0).await, 0);
        let waiting = tokio::spawn(async move { (get(&mut two, "x", "Exclusive", "Session", timeout).await, two) });
        until_waiting(&server, "x", 1).await;
        assert_eq!(release(&mut one, "x").await.unwrap(), 0);
        let (status, two) = tokio::time::timeout(TIMEOUT, waiting).await.expect("a grant").unwrap();
        assert_eq!(status, 1);
        drop(two);
        until_free(&server).await;
    }
}

#[tokio::test]
async fn timeout_defaults_to_the_session_lock_timeout() {
    let server = server();
    let (mut one, mut two) = (connect(&server).await, connect(&server).await);
    assert_eq!(lock(&mut one, "x", "Exclusive", 0).await, 0);
    assert_eq!(query_int(&mut two, "SELECT @@LOCK_TIMEOUT").await, -1);
    batch(&mut two, "SET LOCK_TIMEOUT 100").await.unwrap();
    let begin = Instant::now();
    assert_eq!(get(&mut two, "x", "Exclusive", "Session", None).await, -1);
    assert!(begin.elapsed() >= Duration::from_millis(100) && begin.elapsed() < TIMEOUT);
}

#[tokio::test]
async fn mode_compatibility_matches_the_documentation_over_the_wire() {
    let modes = ["IntentShared", "Shared", "Update", "IntentExclusive", "Exclusive"];
    #[rustfmt::skip]
    let expected_statuses = [
        [ 0,  0,  0,  0, -1],
        [ 0,  0,  0, -1, -1],
        [ 0,  0, -1, -1, -1],
        [ 0, -1, -1,  0, -1],
        [-1, -1, -1, -1, -1],
    ];
    let server = server();
    let (mut one, mut two) = (connect(&server).await, connect(&server).await);
    for (held, row) in modes.into_iter().zip(expected_statuses) {
        for (asked, expected) in modes.into_iter().zip(row) {
            assert_eq!(lock(&mut one, "x", held, 0).await, 0);
            let query = format!("SELECT APPLOCK_TEST('public', 'x', '{asked}', 'Session')");
            // `APPLOCK_TEST` returns 1 or 0 where `sp_getapplock` returns 0 or -1.
            assert_eq!(query_int(&mut two, &query).await, expected + 1, "{held}, then {asked}");
            assert_eq!(lock(&mut two, "x", asked, 0).await, expected, "{held}, then {asked}");
            assert_eq!(query_text(&mut one, "SELECT APPLOCK_MODE('public', 'x', 'Session')").await, held);
            if expected == 0 {
                assert_eq!(release(&mut two, "x").await.unwrap(), 0);
            }
            assert_eq!(release(&mut one, "x").await.unwrap(), 0);
        }
    }
}

#[tokio::test]
async fn conversion_succeeds_without_other_holders_and_lasts_until_the_last_release() {
    let server = server();
    let (mut one, mut two) = (connect(&server).await, connect(&server).await);
    assert_eq!(lock(&mut one, "x", "Shared", 0).await, 0);
    assert_eq!(lock(&mut two, "x", "Shared", 0).await, 0);
    assert_eq!(lock(&mut one, "x", "Exclusive", 0).await, -1);
    assert_eq!(release(&mut two, "x").await.unwrap(), 0);
    assert_eq!(lock(&mut one, "x", "Exclusive", 0).await, 0);
    assert_eq!(query_text(&mut one, "SELECT APPLOCK_MODE('public', 'x', 'Session')").await, "Exclusive");
    // The lock stays exclusive until the last release.
    assert_eq!(release(&mut one, "x").await.unwrap(), 0);
    assert_eq!(query_text(&mut one, "SELECT APPLOCK_MODE('public', 'x', 'Session')").await, "Exclusive");
    assert_eq!(lock(&mut two, "x", "Shared", 0).await, -1);
    assert_eq!(release(&mut one, "x").await.unwrap(), 0);
    assert_eq!(lock(&mut two, "x", "Shared", 0).await, 0);
    assert_eq!(lock(&mut two, "x", "IntentExclusive", 0).await, 0);
    assert_eq!(query_text(&mut two, "SELECT APPLOCK_MODE('public', 'x', 'Session')").await, "SharedIntentExclusive");
}

#[tokio::test]
async fn deadlock_victim_gets_minus_3_and_the_other_session_gets_the_lock() {
    let server = server();
    let (mut one, mut two) = (connect(&server).await, connect(&server).await);
    assert_eq!(lock(&mut one, "a", "Exclusive", 0).await, 0);
    assert_eq!(lock(&mut two, "b", "Exclusive", 0).await, 0);
    let first = tokio::spawn(async move { (lock(&mut one, "b", "Exclusive", -1).await, one) });
    until_waiting(&server, "b", 1).await;
    let second =
        tokio::time::timeout(TIMEOUT, lock(&mut two, "a", "Exclusive", -1)).await.expect("the deadlock should end");
    // The victim is the most recent waiter, and it keeps its locks.
    assert_eq!(second, -3);
    assert_eq!(server.locks().iter().filter(|row| row.granted).count(), 2);
    assert_eq!(release(&mut two, "b").await.unwrap(), 0);
    let (status, _one) = tokio::time::timeout(TIMEOUT, first).await.expect("the deadlock should end").unwrap();
    assert_eq!(status, 1);
}

#[tokio::test]
async fn transaction_lock_needs_a_transaction_and_ends_with_it() {
    let server = server();
    let (mut one, mut two) = (connect(&server).await, connect(&server).await);
    // The default owner is the transaction.
    for owner in [Some("Transaction"), None] {
        let mut command = Command::new("sp_getapplock");
        command.bind_param("@Resource", "x".to_owned());
        command.bind_param("@LockMode", "Exclusive".to_owned());
        if let Some(owner) = owner {
            command.bind_param("@LockOwner", owner.to_owned());
        }
        // The procedure reports the missing transaction in an informational message, not as an error.
        let result = command.exec(&mut one).await.unwrap().into_command_result().await.unwrap();
        assert_eq!(result.return_code().cast_signed(), -999);
    }
    let sql = "DECLARE @r int; EXEC @r = sp_getapplock @Resource = 'x', @LockMode = 'Exclusive'; SELECT @r";
    assert_eq!(query_int(&mut one, sql).await, -999);
    for end in ["COMMIT", "ROLLBACK", "COMMIT TRANSACTION", "ROLLBACK TRAN"] {
        batch(&mut one, "BEGIN TRANSACTION").await.unwrap();
        assert_eq!(get(&mut one, "x", "Exclusive", "Transaction", Some(0)).await, 0);
        assert_eq!(server.locks()[0].owner, LockOwner::Transaction);
        assert_eq!(lock(&mut two, "x", "Exclusive", 0).await, -1);
        assert_eq!(query_text(&mut one, "SELECT APPLOCK_MODE('public', 'x', 'Transaction')").await, "Exclusive");
        assert_eq!(query_text(&mut one, "SELECT APPLOCK_MODE('public', 'x', 'Session')").await, "NoLock");
        batch(&mut one, end).await.unwrap();
        assert_eq!(lock(&mut two, "x", "Exclusive", 0).await, 0, "{end}");
        assert_eq!(release(&mut two, "x").await.unwrap(), 0);
    }
    // Nest a transaction inside one that the driver began. Only the outermost commit releases the lock.
    one.begin_transaction().await.unwrap();
    batch(&mut one, "BEGIN TRAN").await.unwrap();
    assert_eq!(get(&mut one, "x", "Exclusive", "Transaction", Some(0)).await, 0);
    batch(&mut one, "COMMIT").await.unwrap();
    assert_eq!(server.locks().len(), 1);
    assert_eq!(query_int(&mut one, "SELECT CAST(XACT_STATE() AS int)").await, 1);
    one.commit_transaction().await.unwrap();
    assert!(server.locks().is_empty());
    assert_eq!(error_number(batch(&mut one, "COMMIT").await), 3902);
    assert_eq!(error_number(batch(&mut one, "ROLLBACK").await), 3903);
}

#[tokio::test]
async fn session_lock_outlives_transactions() {
    let server = server();
    let mut one = connect(&server).await;
    one.begin_transaction().await.unwrap();
    assert_eq!(lock(&mut one, "x", "Exclusive", 0).await, 0);
    one.rollback_transaction().await.unwrap();
    assert_eq!(server.locks()[0].owner, LockOwner::Session);
}

#[tokio::test]
async fn only_the_owner_can_release() {
    let server = server();
    let (mut one, mut two) = (connect(&server).await, connect(&server).await);
    assert_eq!(error_number(release(&mut one, "x").await), 1223);
    assert_eq!(lock(&mut one, "x", "Exclusive", 0).await, 0);
    assert_eq!(error_number(release(&mut two, "x").await), 1223);
    let holder_spid = spid(&mut one).await;
    assert_eq!(server.holds(holder_spid, "x"), Some(Mode::Exclusive));
    let sql = "DECLARE @r int; EXEC @r = sp_releaseapplock 'y', 'Session'; SELECT 1 WHERE @r = -999";
    assert_eq!(error_number(two.simple_query(sql).await.unwrap().into_results().await), 1223);
}

/// With `XACT_ABORT`, releasing a lock that isn't held aborts the transaction.
#[tokio::test]
async fn failed_release_aborts_the_transaction_with_xact_abort() {
    let server = server();
    let mut one = connect(&server).await;
    batch(&mut one, "SET XACT_ABORT ON").await.unwrap();
    one.begin_transaction().await.unwrap();
    assert_eq!(get(&mut one, "x", "Exclusive", "Transaction", Some(0)).await, 0);
    assert_eq!(error_number(release(&mut one, "y").await), 1223);
    assert!(server.locks().is_empty(), "{:?}", server.locks());
}

#[tokio::test]
async fn bad_parameters_are_refused() {
    let server = server();
    let mut one = connect(&server).await;
    for (mode, owner) in [("Whatever", "Session"), ("SharedIntentExclusive", "Session"), ("Shared", "Nobody")] {
        assert_eq!(try_get(&mut one, "x", mode, owner, Some(0)).await.unwrap(), -999, "{mode} {owner}");
    }
    assert_eq!(error_number(try_get(&mut one, "x", "Shared", "Session", Some(-2)).await), 1227);
    let mut command = Command::new("sp_getapplock");
    command.bind_param("@Resource", "x".to_owned());
    assert_eq!(error_number(command.exec(&mut one).await.unwrap().into_command_result().await), 201);
    let mut command = Command::new("sp_getapplock");
    command.bind_param("@Resourse", "x".to_owned());
    assert_eq!(error_number(command.exec(&mut one).await.unwrap().into_command_result().await), 8145);
    server.permissions(Permissions { execute: false, ..Permissions::default() });
    assert_eq!(error_number(try_get(&mut one, "x", "Shared", "Session", Some(0)).await), 229);
    assert!(server.locks().is_empty());
}

#[tokio::test]
async fn names_are_case_sensitive_and_truncated_to_255_characters() {
    let server = server();
    let (mut one, mut two) = (connect(&server).await, connect(&server).await);
    assert_eq!(lock(&mut one, "r8", "Exclusive", 0).await, 0);
    assert_eq!(lock(&mut two, "R8", "Exclusive", 0).await, 0);
    let long = "ü".repeat(255);
    assert_eq!(lock(&mut one, &long, "Exclusive", 0).await, 0);
    assert_eq!(lock(&mut two, &format!("{long}x"), "Exclusive", 0).await, -1);
    assert_eq!(lock(&mut two, &"ü".repeat(254), "Exclusive", 0).await, 0);
}

#[tokio::test]
async fn applock_mode_and_applock_test_depend_on_the_session() {
    let server = server();
    let (mut one, mut two) = (connect(&server).await, connect(&server).await);
    assert_eq!(lock(&mut one, "x", "Exclusive", 0).await, 0);
    let (mode, test) =
        ("SELECT APPLOCK_MODE('public', 'x', 'Session')", "SELECT APPLOCK_TEST('public', 'x', 'Exclusive', 'Session')");
    assert_eq!(query_text(&mut one, mode).await, "Exclusive");
    assert_eq!(query_text(&mut two, mode).await, "NoLock");
    assert_eq!(query_int(&mut one, test).await, 1);
    assert_eq!(query_int(&mut two, test).await, 0);
    // Testing a lock for a transaction requires an open transaction.
    let transaction_query = "SELECT APPLOCK_TEST('public', 'x', 'Exclusive', 'Transaction')";
    assert_eq!(error_number(batch(&mut two, transaction_query).await), 3918);
    two.begin_transaction().await.unwrap();
    assert_eq!(query_int(&mut two, transaction_query).await, 0);
    two.rollback_transaction().await.unwrap();
    // The same name under another principal is a different lock.
    assert_eq!(query_int(&mut two, "SELECT APPLOCK_TEST('dbo', 'x', 'Exclusive', 'Session')").await, 1);
}

#[tokio::test]
async fn waiters_get_the_lock_in_queue_order() {
    let server = server();
    let mut one = connect(&server).await;
    assert_eq!(lock(&mut one, "x", "Exclusive", 0).await, 0);
    let mut waiting = Vec::new();
    for position in 0..6 {
        let mut next = connect(&server).await;
        waiting.push(tokio::spawn(async move { (lock(&mut next, "x", "Exclusive", -1).await, next) }));
        until_waiting(&server, "x", position + 1).await;
    }
    let order: Vec<i32> = server.locks().iter().filter(|row| !row.granted).map(|row| row.session).collect();
    let mut served = Vec::new();
    assert_eq!(release(&mut one, "x").await.unwrap(), 0);
    for task in waiting {
        let (status, mut driver) =
            tokio::time::timeout(TIMEOUT, task).await.expect("each waiter should get the lock").unwrap();
        assert_eq!(status, 1);
        served.push(spid(&mut driver).await);
        assert_eq!(server.locks().iter().filter(|row| row.granted).count(), 1);
        assert_eq!(release(&mut driver, "x").await.unwrap(), 0);
    }
    assert_eq!(served, order);
}
