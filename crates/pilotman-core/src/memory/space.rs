//! A namespace of in-memory locks.

use std::collections::HashMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};

use super::entry::{Context, LockEntry, State};
use super::records::Records;
use crate::backend::Inspection;
use crate::clock::Time;
use crate::sync::lock;
use crate::{Primitive, Target};

/// The locks, records and token counter of one namespace.
#[derive(Default)]
pub(super) struct Space {
    entries: Mutex<HashMap<Key, State>>,
    tokens: AtomicU64,
    /// Whether leases behave as if every renewal came in time, however fast the clock moves.
    is_always_renewed: bool,
    pub(super) records: Mutex<Records>,
    pub(super) record_written: tokio::sync::Notify,
    pub(super) hold_detached: tokio::sync::Notify,
}

/// Identifies a lock. Different kinds of lock with the same name are independent.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Key {
    name: Arc<str>,
    kind: Kind,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Kind {
    Mutex,
    RwLock,
    Semaphore,
}

impl Key {
    pub(super) fn for_target(target: &Target) -> Self {
        let kind = match target.primitive {
            Primitive::Mutex => Kind::Mutex,
            Primitive::Read | Primitive::UpgradeableRead | Primitive::Write => Kind::RwLock,
            Primitive::Permit(_) => Kind::Semaphore,
        };
        Self { name: target.name.shared(), kind }
    }
}

impl Space {
    pub(super) fn always_renewed() -> Self {
        Self { is_always_renewed: true, ..Self::default() }
    }

    fn context(&self, now: Time) -> Context<'_> {
        Context { tokens: &self.tokens, now, lease_start: if self.is_always_renewed { Time::NEVER } else { now } }
    }

    /// Runs `work` on a lock's entry. Creates the entry if necessary, and removes it afterwards if it has no holders or
    /// waiters. Expires leases and grants the lock to waiters both before and after `work`.
    pub(super) fn with<T>(&self, key: &Key, now: Time, work: impl FnOnce(&mut LockEntry<'_>) -> T) -> T {
        let mut entries = lock(&self.entries);
        let context = self.context(now);
        if let Some(state) = entries.get_mut(key) {
            let mut entry = LockEntry { state, context };
            entry.expire_and_grant();
            let result = work(&mut entry);
            entry.expire_and_grant();
            if state.is_idle() {
                entries.remove(key);
            }
            return result;
        }
        let mut state = State::default();
        let result = work(&mut LockEntry { state: &mut state, context });
        if !state.is_idle() {
            entries.insert(key.clone(), state);
        }
        result
    }

    pub(super) fn list(&self, now: Time) -> Vec<Inspection> {
        let mut entries = lock(&self.entries);
        let context = self.context(now);
        entries.retain(|_, state| {
            LockEntry { state, context }.expire_and_grant();
            !state.is_idle()
        });
        let inspect = |(key, state): (&Key, &mut State)| LockEntry { state, context }.inspect(&key.name, now);
        entries.iter_mut().map(inspect).collect()
    }
}
