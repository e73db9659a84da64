//! Tests how soon a loss is reported. The documented times come from these tests; run them with `--no-capture` to
//! print the times.

use std::time::{Duration, Instant};

use pilotman_core::{Guard, LossReason, Release};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::timing::mostly_within;

use crate::common::{holder, locks, locks_with, options, until, waiting_session, with_min_heartbeat, with_timeout};
use crate::fake::Database;

const SECOND: Duration = Duration::from_secs(1);
const HEARTBEAT: Duration = Duration::from_secs(2);

/// Waits for the loss, and returns the time since `start`.
async fn time_to_loss(guard: &Guard, start: Instant) -> Duration {
    assert_eq!(with_timeout("the loss is reported", guard.lost()).await, LossReason::SessionEnded);
    start.elapsed()
}

#[tokio::test]
async fn killed_session_is_reported_within_a_second_in_real_time() {
    let database = Database::start();
    let locks = locks(&database);
    let mut times = Vec::new();
    for _ in 0..5 {
        let guard = locks.mutex("m").acquire().await.unwrap();
        let start = Instant::now();
        database.kill(holder(&database, "m"));
        times.push(time_to_loss(&guard, start).await);
        assert!(matches!(guard.release().await, Ok(Release::AlreadyLost(_))));
    }
    mostly_within("a killed session", SECOND, &times);
}

#[tokio::test]
async fn closed_connection_is_reported_within_a_second_in_real_time() {
    let database = Database::start();
    let locks = locks(&database);
    let mut times = Vec::new();
    for _ in 0..5 {
        let guard = locks.mutex("m").acquire().await.unwrap();
        let start = Instant::now();
        database.disconnect(holder(&database, "m"));
        times.push(time_to_loss(&guard, start).await);
    }
    mostly_within("a closed connection", SECOND, &times);
}

#[tokio::test]
async fn frozen_database_is_reported_within_two_heartbeats_in_real_time() {
    keep_defaults();
    let database = Database::start();
    let locks = locks_with(&database, with_min_heartbeat(options()));
    let mut times = Vec::new();
    for _ in 0..3 {
        let guard = with_timeout("the lock is free", locks.mutex("m").acquire()).await.unwrap();
        let start = Instant::now();
        database.freeze();
        times.push(time_to_loss(&guard, start).await);
        database.thaw();
        until("the lock is released", || database.holders("m").is_empty()).await;
    }
    mostly_within("a frozen database, with a heartbeat of 2 s", HEARTBEAT * 2, &times);
}

#[tokio::test]
async fn silent_network_is_reported_within_two_heartbeats_in_real_time() {
    keep_defaults();
    let database = Database::start();
    let locks = locks_with(&database, with_min_heartbeat(options()));
    let mut times = Vec::new();
    for nth in 0..3 {
        let name = format!("cut-{nth}");
        let guard = with_timeout("the lock is free", locks.mutex(&name).acquire()).await.unwrap();
        let session = holder(&database, &name);
        let start = Instant::now();
        database.mute(session);
        times.push(time_to_loss(&guard, start).await);
        // The database doesn't notice the silence, so the lock stays held until the client kills the session.
        until("the client kills the silent session from another session", || database.holders(&name).is_empty()).await;
    }
    mostly_within("a network that is cut, with a heartbeat of 2 s", HEARTBEAT * 2, &times);
}

#[tokio::test]
async fn upgrade_reports_lost_session() {
    let database = Database::start();
    let locks = locks(&database);
    let reader = locks.rw_lock("x").read().await.unwrap();
    let mut upgradeable = locks.rw_lock("x").upgradeable_read().await.unwrap();
    let physical = locks.physical_name("x", pilotman_core::Primitive::Write).unwrap();
    let upgrade = tokio::spawn(async move { upgradeable.upgrade().await });
    database.kill(waiting_session(&database, &physical).await);
    let error = with_timeout("the loss is reported", upgrade).await.unwrap().unwrap_err();
    println!("{error}");
    assert!(!error.has_no_effect() || error.loss().is_some(), "{error}");
    drop(reader);
    with_timeout("the lock is free", locks.rw_lock("x").write()).await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn transparent_failover_is_a_loss() {
    let database = Database::start();
    let locks = crate::common::locks_with_driver_name(&database, "odpi");
    let guard = locks.mutex("m").acquire().await.unwrap();
    let checks = || database.log().iter().filter(|statement| statement.text.contains("SESSIONID")).count();
    until("the session passes a check", || checks() >= 3).await;
    guard.ensure_held().unwrap();
    database.fail_over(holder(&database, "m"));
    with_timeout("the loss is reported", guard.lost()).await;
}

#[tokio::test]
async fn other_holds_are_lost_when_a_release_finds_its_lock_gone() {
    let database = Database::start();
    let locks = locks(&database);
    let (first, second) = (locks.mutex("m").acquire().await.unwrap(), locks.mutex("n").acquire().await.unwrap());
    database.fail_over(holder(&database, "m"));
    assert!(matches!(first.release().await.unwrap(), pilotman_core::Release::AlreadyLost(_)));
    with_timeout("the loss is reported", second.lost()).await;
}
