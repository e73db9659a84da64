//! Tests that the names of held locks are refreshed, because the database may forget a name after ten days.

use std::sync::Arc;
use std::time::Duration;

use pilotman_core::clock::ManualClock;
use pilotman_core::{Locks, LossReason, Release};
use pilotman_oracle::{OracleBackend, SessionOptions};

use crate::common::{Database, locks, until, with_timeout};

/// Returns a client with a long heartbeat, so that advancing its clock ends no session.
fn locks_with_clock(database: &Database) -> (Locks, Arc<ManualClock>) {
    let mut sessions = SessionOptions::default();
    sessions.heartbeat = Duration::from_secs(1_000_000);
    let backend = OracleBackend::new(database.options().sessions(sessions)).unwrap();
    let clock = ManualClock::new();
    (Locks::builder(backend).clock(clock.clone()).build(), clock)
}

/// Returns how many refreshes the database has received, including rejected ones.
fn refreshes(database: &Database) -> usize {
    database.count_statements(|text| text.contains("ALLOCATE_UNIQUE") && !text.contains("REQUEST"))
}

/// Shows why names are refreshed: once the database forgets a held name, that name maps to a different lock.
#[tokio::test]
async fn forgotten_name_maps_to_another_lock() {
    let database = Database::start();
    let (one, other) = (locks(&database), locks(&database));
    let guard = one.mutex("m").acquire().await.unwrap();
    assert!(other.mutex("m").try_acquire().await.unwrap().is_none());
    database.lock_table().expire("m");
    let fresh = locks(&database);
    assert!(fresh.mutex("m").try_acquire().await.unwrap().is_some());
    guard.release().await.unwrap();
}

/// Held names are refreshed twice a day.
#[tokio::test]
async fn held_name_is_refreshed_and_loss_is_reported_if_forgotten() {
    let database = Database::start();
    let (locks, clock) = locks_with_clock(&database);
    let guard = locks.mutex("m").acquire().await.unwrap();
    clock.advance(Duration::from_secs(3600));
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(refreshes(&database), 0, "the name was allocated an hour ago");
    clock.advance(Duration::from_secs(12 * 3600));
    until("the name is refreshed", || refreshes(&database) == 1).await;
    guard.ensure_held().unwrap();
    database.lock_table().expire("m");
    // The next refresh is due half a day after the response to the first, which may still be pending. So keep advancing
    // the clock.
    let loss = async {
        loop {
            clock.advance(Duration::from_secs(13 * 3600));
            if let Ok(reason) = tokio::time::timeout(Duration::from_millis(300), guard.lost()).await {
                return reason;
            }
        }
    };
    assert_eq!(with_timeout("the loss is reported", loss).await, LossReason::SessionEnded);
    assert_eq!(refreshes(&database), 2, "the next refresh finds the loss");
}

/// A refresh can be retried for days, so a rejected one must not end a hold.
#[tokio::test]
async fn rejected_refresh_is_retried() {
    let database = Database::start();
    let (locks, clock) = locks_with_clock(&database);
    let guard = locks.mutex("m").acquire().await.unwrap();
    // ORA-01653: a table can't grow.
    database.fail_at("", 1653);
    clock.advance(Duration::from_secs(13 * 3600));
    until("the refresh is rejected", || refreshes(&database) == 1).await;
    clock.advance(Duration::from_secs(60));
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(refreshes(&database), 1, "the refresh was rejected a minute ago");
    // The pause starts when the client reads the rejection, which may be after the clock has advanced.
    for _ in 0..10 {
        clock.advance(Duration::from_secs(600));
        tokio::time::sleep(Duration::from_millis(300)).await;
        if refreshes(&database) > 1 {
            break;
        }
    }
    until("the refresh is retried", || refreshes(&database) == 2).await;
    clock.advance(Duration::from_secs(3600));
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(refreshes(&database), 2, "the name was refreshed an hour ago");
    guard.ensure_held().unwrap();
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    assert_eq!(database.sessions().len(), 1, "the session should stay open");
}

/// A busy session is never silent for long enough to be pinged.
#[tokio::test]
async fn busy_session_refreshes_held_names() {
    let database = Database::start();
    let (locks, clock) = locks_with_clock(&database);
    let guard = locks.mutex("m").acquire().await.unwrap();
    // Let half a day pass during a statement, so that the session has no silence.
    database.freeze();
    let other = locks.mutex("other");
    let pass_time = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        clock.advance(Duration::from_secs(13 * 3600));
        database.thaw();
    };
    // The attempt may time out.
    drop(tokio::join!(other.try_acquire(), pass_time));
    for _ in 0..10 {
        with_timeout("the lock is free", locks.mutex("brief").acquire()).await.unwrap().release().await.unwrap();
        clock.advance(Duration::from_millis(100));
    }
    assert!(refreshes(&database) > 0, "the name should be refreshed");
    guard.ensure_held().unwrap();
}
