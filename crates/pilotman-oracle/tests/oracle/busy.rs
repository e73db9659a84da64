//! Tests a session that is never silent for long enough to be pinged.

use std::sync::Arc;
use std::time::Duration;

use pilotman_core::Locks;
use pilotman_core::clock::ManualClock;
use pilotman_oracle::{OracleBackend, SessionOptions};

use crate::common::{holder, options, with_timeout};
use crate::fake::{Database, FakeDriver};

/// Returns a client with a long heartbeat, so that advancing its clock ends no session.
fn locks_with_clock(database: &Database, driver_name: &'static str) -> (Locks, Arc<ManualClock>) {
    let mut sessions = SessionOptions::default();
    sessions.heartbeat = Duration::from_secs(1_000_000);
    let driver = FakeDriver { name: driver_name, ..FakeDriver::new(database.port) };
    let backend = OracleBackend::with_driver(options().sessions(sessions), Arc::new(driver)).unwrap();
    let clock = ManualClock::new();
    (Locks::builder(backend).clock(clock.clone()).build(), clock)
}

/// Acquires and releases a lock every 100 ms for one second of `clock`.
async fn keep_busy(locks: &Locks, clock: &ManualClock) {
    for _ in 0..10 {
        with_timeout("the lock is free", locks.mutex("brief").acquire()).await.unwrap().release().await.unwrap();
        clock.advance(Duration::from_millis(100));
    }
}

#[tokio::test]
async fn busy_session_refreshes_held_names() {
    let database = Database::start();
    let (locks, clock) = locks_with_clock(&database, "thin");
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
    keep_busy(&locks, &clock).await;
    let is_refresh = |text: &str| text.contains("ALLOCATE_UNIQUE") && !text.contains("REQUEST");
    assert!(database.log().iter().any(|statement| is_refresh(&statement.text)), "the name should be refreshed");
    guard.ensure_held().unwrap();
}

#[tokio::test]
async fn busy_session_reports_transparent_failover() {
    let database = Database::start();
    let (locks, clock) = locks_with_clock(&database, "odpi");
    let guard = locks.mutex("m").acquire().await.unwrap();
    keep_busy(&locks, &clock).await;
    guard.ensure_held().unwrap();
    database.fail_over(holder(&database, "m"));
    keep_busy(&locks, &clock).await;
    with_timeout("the loss is reported", guard.lost()).await;
}
