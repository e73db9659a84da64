//! Test helpers for creating backends on the stand-in, and for observing it.

use std::ops::Deref;
use std::time::Duration;

use pilotman_core::Locks;
use pilotman_oracle::{Oracle, OracleBackend, SessionOptions, oracledb};
pub(crate) use pilotman_testkit::wait::{until, with_timeout};
use pilotman_testkit_oracle::database::OraError;
use pilotman_testkit_oracle::dbms_lock::{Entry, Sid};
use pilotman_testkit_oracle::{Moment, Sequence, Settings, StandIn};

/// Longer than any successful step takes.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// A stand-in with the user `APP`.
pub(crate) struct Database(StandIn);

impl Deref for Database {
    type Target = StandIn;

    fn deref(&self) -> &StandIn {
        &self.0
    }
}

impl Database {
    pub(crate) fn start() -> Self {
        Self::start_with(Settings::default())
    }

    pub(crate) fn start_with(settings: Settings) -> Self {
        Self(StandIn::start_with(Settings { user: "APP".into(), ..settings }).unwrap())
    }

    pub(crate) fn options(&self) -> Oracle {
        options_for(format!("{}/STANDIN", self.address()))
    }

    /// Opens a connection of another program.
    pub(crate) fn connect(&self) -> oracledb::Connection {
        let config = oracledb::Config::default().set_credentials("APP", "a-password");
        oracledb::connect(config.set_connect_string(self.options().connect_string()).unwrap()).unwrap()
    }

    /// Returns an entry for each holder and waiter of a lock.
    pub(crate) fn lock_entries(&self, name: &str) -> Vec<Entry> {
        self.locks().into_iter().filter(|entry| entry.name.as_deref() == Some(name)).collect()
    }

    pub(crate) fn holders(&self, name: &str) -> Vec<Sid> {
        self.lock_entries(name).iter().filter(|entry| entry.held.is_some()).map(|entry| entry.sid).collect()
    }

    /// Returns the sessions whose `MODULE` (the application name) is `module`.
    pub(crate) fn sessions_of(&self, module: &str) -> Vec<Sid> {
        let sessions = self.sessions().into_iter();
        let sessions = sessions.filter(|session| session.labels.get("module").is_some_and(|label| label == module));
        sessions.map(|session| session.sid).collect()
    }

    pub(crate) fn statements_with(&self, text: &str) -> usize {
        self.count_statements(|statement| statement.contains(text))
    }

    /// Makes the next statement that contains `text` fail with this error code.
    pub(crate) fn fail_at(&self, text: &str, code: u32) {
        self.fail(Moment::Before, text, OraError::new(code, "injected"));
    }

    pub(crate) fn change_sequences(&self, change: impl FnMut(&mut Sequence)) {
        self.configure(|catalog| catalog.sequences.values_mut().for_each(change));
    }
}

/// Returns the options with which the user `APP` logs in.
pub(crate) fn options_for(connect_string: impl Into<String>) -> Oracle {
    Oracle::new(connect_string).unwrap().user("APP").password("a-password").connect_timeout(Duration::from_secs(20))
}

/// Sets the heartbeat interval to its minimum.
pub(crate) fn with_min_heartbeat(oracle: Oracle) -> Oracle {
    let mut sessions = SessionOptions::default();
    sessions.heartbeat = Duration::from_secs(2);
    oracle.sessions(sessions)
}

pub(crate) fn locks_with(oracle: Oracle) -> Locks {
    pilotman_testkit::locks!(OracleBackend::new(oracle).unwrap())
}

/// Returns a new `Locks` client for this database.
pub(crate) fn locks(database: &Database) -> Locks {
    locks_with(database.options())
}

/// Returns the only session that holds this lock.
#[track_caller]
pub(crate) fn holder(database: &Database, name: &str) -> Sid {
    let holders = database.holders(name);
    assert_eq!(holders.len(), 1, "{name}: {:?}", database.locks());
    holders[0]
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
pub(crate) async fn waiting_session(database: &Database, name: &str) -> Sid {
    let mut waiting = None;
    until("a session waits", || {
        waiting = database.lock_entries(name).into_iter().find(|entry| entry.wanted.is_some());
        waiting.is_some()
    })
    .await;
    waiting.unwrap().sid
}
