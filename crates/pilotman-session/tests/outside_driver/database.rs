//! A database in this process, whose locks end with the session that has them.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard};

use tokio::sync::watch;

#[derive(Debug, Default)]
struct Tables {
    /// Which session has a lock.
    locks: HashMap<String, u64>,
    sessions: HashSet<u64>,
    last_session: u64,
    last_token: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Database {
    tables: Mutex<Tables>,
    changed: watch::Sender<()>,
}

impl Database {
    /// The database of this name, which everybody in the process shares.
    pub(crate) fn at(name: &str) -> Arc<Self> {
        static DATABASES: LazyLock<Mutex<HashMap<String, Arc<Database>>>> = LazyLock::new(Mutex::default);
        DATABASES.lock().unwrap().entry(name.to_owned()).or_default().clone()
    }

    fn tables(&self) -> MutexGuard<'_, Tables> {
        self.tables.lock().unwrap()
    }

    /// Completes with each change, of locks or of sessions.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    pub(crate) fn begin(&self) -> u64 {
        let mut tables = self.tables();
        tables.last_session += 1;
        let session = tables.last_session;
        tables.sessions.insert(session);
        session
    }

    pub(crate) fn is_open(&self, session: u64) -> bool {
        self.tables().sessions.contains(&session)
    }

    /// Ends a session and frees its locks.
    pub(crate) fn end(&self, session: u64) {
        let mut tables = self.tables();
        tables.sessions.remove(&session);
        tables.locks.retain(|_, holder| *holder != session);
        drop(tables);
        self.changed.send_replace(());
    }

    /// Whether the lock was free and is this session's now.
    pub(crate) fn lock(&self, session: u64, name: &str) -> bool {
        let mut tables = self.tables();
        let is_free = tables.sessions.contains(&session) && !tables.locks.contains_key(name);
        if is_free {
            tables.locks.insert(name.to_owned(), session);
        }
        is_free
    }

    /// Whether the lock was this session's.
    pub(crate) fn unlock(&self, session: u64, name: &str) -> bool {
        let mut tables = self.tables();
        let was_theirs = tables.locks.get(name) == Some(&session);
        if was_theirs {
            tables.locks.remove(name);
        }
        drop(tables);
        self.changed.send_replace(());
        was_theirs
    }

    pub(crate) fn next_token(&self) -> u64 {
        let mut tables = self.tables();
        tables.last_token += 1;
        tables.last_token
    }

    /// Ends the session that has a lock; whether there was one.
    pub(crate) fn end_holder(&self, name: &str) -> bool {
        let holder = self.tables().locks.get(name).copied();
        holder.map(|session| self.end(session)).is_some()
    }

    pub(crate) fn locked(&self) -> usize {
        self.tables().locks.len()
    }

    /// How many locks belong to sessions that have ended.
    pub(crate) fn orphans(&self) -> usize {
        let tables = self.tables();
        tables.locks.values().filter(|session| !tables.sessions.contains(session)).count()
    }
}
