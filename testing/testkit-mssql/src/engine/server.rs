//! The state that all sessions share.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustls::ServerConfig;

use super::faults::Faults;
use super::sequences::Sequences;
use super::session::{Identity, Interrupt, Item, Session};
use super::settings::Settings;
use super::tables::Tables;
use crate::gate::Gate;
use crate::locks::Table;

/// The lowest user session id.
const FIRST_SESSION: i32 = 51;

/// A logged client request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Statement {
    /// The session that sent it (`@@SPID`).
    pub session: i32,
    /// The text of a batch, or a procedure call in `EXEC` syntax.
    pub text: String,
}

#[derive(Debug)]
pub(crate) struct Server {
    /// Blocks the server's threads while a test has frozen the server, and tells them when it shuts down.
    pub(crate) gate: Arc<Gate>,
    pub(crate) tls: Arc<ServerConfig>,
    pub(crate) faults: Faults,
    settings: Mutex<Settings>,
    locks: Mutex<Table>,
    sequences: Mutex<Sequences>,
    tables: Mutex<Tables>,
    table_writer: Mutex<()>,
    sessions: Mutex<BTreeMap<i32, Arc<Session>>>,
    statements: Mutex<Vec<Statement>>,
    /// The requests that the stand-in didn't understand.
    unknown_statements: Mutex<Vec<String>>,
    last_id: AtomicU64,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Server {
    pub(crate) fn new(settings: Settings, tls: Arc<ServerConfig>) -> Self {
        Self {
            gate: Arc::default(),
            tls,
            faults: Faults::default(),
            settings: Mutex::new(settings),
            locks: Mutex::default(),
            sequences: Mutex::default(),
            tables: Mutex::default(),
            table_writer: Mutex::default(),
            sessions: Mutex::default(),
            statements: Mutex::default(),
            unknown_statements: Mutex::default(),
            last_id: AtomicU64::new(0),
        }
    }

    pub(crate) fn settings(&self) -> Settings {
        locked(&self.settings).clone()
    }

    /// Changes the settings.
    pub(crate) fn set(&self, change: impl FnOnce(&mut Settings)) {
        change(&mut locked(&self.settings));
    }

    /// Takes the lock table's mutex. While the guard is held, the only other mutex that may be taken is `sessions`.
    pub(crate) fn locks(&self) -> MutexGuard<'_, Table> {
        locked(&self.locks)
    }

    pub(crate) fn sequences(&self) -> MutexGuard<'_, Sequences> {
        locked(&self.sequences)
    }

    pub(crate) fn tables(&self) -> MutexGuard<'_, Tables> {
        locked(&self.tables)
    }

    /// Lets one statement at a time change a table. Take it before any other mutex.
    pub(crate) fn table_writer(&self) -> MutexGuard<'_, ()> {
        locked(&self.table_writer)
    }

    /// Returns a unique id for a transaction, a sequence, a table or a prepared statement.
    pub(crate) fn next_id(&self) -> u64 {
        self.last_id.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// Wakes the sessions whose waits have ended.
    pub(crate) fn wake(&self, table: &mut Table) {
        let woken = table.take_woken();
        if woken.is_empty() {
            return;
        }
        let sessions = locked(&self.sessions);
        for session in woken.iter().filter_map(|id| sessions.get(id)) {
            session.woken.notify_all();
        }
    }

    /// Wakes a session. The session can't miss the wake-up: this method takes the lock table's mutex, and the session
    /// holds that mutex from its check for interrupts until its wait begins.
    pub(crate) fn wake_session(&self, session: &Session) {
        let _table = self.locks();
        session.woken.notify_all();
    }

    /// Sleeps for `time`, unless the session is interrupted.
    pub(crate) fn sleep(&self, session: &Session, time: Duration) -> Result<(), Interrupt> {
        let deadline = Instant::now() + time;
        let mut table = self.locks();
        loop {
            if let Some(interrupt) = session.interrupted() {
                return Err(interrupt);
            }
            let time_left = deadline.saturating_duration_since(Instant::now());
            if time_left.is_zero() {
                return Ok(());
            }
            table = session.woken.wait_timeout(table, time_left).unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    /// Opens a session with the lowest free id, like the real server.
    pub(crate) fn login(&self, identity: Identity, stream: TcpStream, client: SocketAddr) -> Arc<Session> {
        let mut sessions = locked(&self.sessions);
        let taken: BTreeSet<i32> = sessions.keys().copied().collect();
        let id = (FIRST_SESSION..).find(|id| !taken.contains(id)).unwrap_or(FIRST_SESSION);
        let session = Arc::new(Session::new(id, identity, stream, client));
        sessions.insert(id, Arc::clone(&session));
        session
    }

    /// Removes a session and its locks.
    pub(crate) fn logout(&self, session: &Session) {
        self.release_all_locks(session.id);
        let mut sessions = locked(&self.sessions);
        sessions.remove(&session.id);
    }

    fn release_all_locks(&self, session: i32) {
        let mut table = self.locks();
        table.forget(|owner| owner.session == session);
        self.wake(&mut table);
    }

    pub(crate) fn sessions(&self) -> Vec<Arc<Session>> {
        locked(&self.sessions).values().cloned().collect()
    }

    pub(crate) fn session(&self, id: i32) -> Option<Arc<Session>> {
        locked(&self.sessions).get(&id).cloned()
    }

    /// Kills a session. Returns `false` if there is no such session.
    pub(crate) fn kill(&self, id: i32) -> bool {
        let Some(session) = self.session(id) else { return false };
        session.post(Item::Killed);
        self.release_all_locks(id);
        self.wake_session(&session);
        true
    }

    pub(crate) fn log(&self, session: i32, text: String) {
        locked(&self.statements).push(Statement { session, text });
    }

    pub(crate) fn log_unknown(&self, what: String) {
        locked(&self.unknown_statements).push(what);
    }

    pub(crate) fn statements(&self) -> Vec<Statement> {
        locked(&self.statements).clone()
    }

    pub(crate) fn clear_statements(&self) {
        locked(&self.statements).clear();
    }

    pub(crate) fn unknown_statements(&self) -> Vec<String> {
        locked(&self.unknown_statements).clone()
    }

    /// Resolves deadlocks, as SQL Server's lock monitor does periodically.
    pub(crate) fn resolve_deadlocks(&self) {
        let mut table = self.locks();
        if table.has_waiters() {
            table.resolve_deadlocks();
            self.wake(&mut table);
        }
    }
}
