//! Test helpers for creating backends on the fake database, and for waiting on conditions.

use std::sync::Arc;
use std::time::Duration;

use pilotman_core::Locks;
use pilotman_oracle::{Oracle, OracleBackend, SessionOptions};
pub(crate) use pilotman_testkit::wait::{until, with_timeout};

use crate::fake::{Database, FakeDriver};

/// Longer than any successful step takes.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns options as an application would set them. `FakeDriver` ignores the connect string.
pub(crate) fn options() -> Oracle {
    Oracle::new("localhost/TESTS").unwrap().user("APP").password("app")
}

/// Sets the heartbeat interval to its minimum.
pub(crate) fn with_min_heartbeat(oracle: Oracle) -> Oracle {
    let mut sessions = SessionOptions::default();
    sessions.heartbeat = Duration::from_secs(2);
    oracle.sessions(sessions)
}

pub(crate) fn backend_with(database: &Database, oracle: Oracle) -> OracleBackend {
    OracleBackend::with_driver(oracle, Arc::new(FakeDriver::new(database.port))).unwrap()
}

pub(crate) fn locks_with(database: &Database, oracle: Oracle) -> Locks {
    pilotman_testkit::locks!(backend_with(database, oracle))
}

/// Returns a new `Locks` client for this database.
pub(crate) fn locks(database: &Database) -> Locks {
    locks_with(database, options())
}

/// Returns the only session that holds this lock.
#[track_caller]
pub(crate) fn holder(database: &Database, name: &str) -> u64 {
    let holders = database.holders(name);
    assert_eq!(holders.len(), 1, "{name}: {:?}", database.locks.entries());
    holders[0]
}

/// Returns a `Locks` client whose fake driver reports the name of a real one: `thin` or `odpi`.
pub(crate) fn locks_with_driver_name(database: &Database, name: &'static str) -> Locks {
    let driver = FakeDriver { name, ..FakeDriver::new(database.port) };
    pilotman_testkit::locks!(OracleBackend::with_driver(options(), Arc::new(driver)).unwrap())
}

/// Acquires and releases a mutex, and returns its fencing token.
pub(crate) async fn token(locks: &Locks) -> pilotman_core::Result<u64> {
    let guard = locks.mutex("m").fenced()?.acquire().await?;
    let token = guard.token();
    guard.release().await?;
    Ok(token)
}

/// Returns a session that waits for the lock. It reads the queue only once per poll, because a waiter leaves the queue
/// between two slices.
pub(crate) async fn waiting_session(database: &Database, name: &str) -> u64 {
    let mut waiting = None;
    until("a session waits", || {
        waiting = database.lock_entries(name).into_iter().find(|entry| entry.requested_mode.is_some());
        waiting.is_some()
    })
    .await;
    waiting.unwrap().session
}
