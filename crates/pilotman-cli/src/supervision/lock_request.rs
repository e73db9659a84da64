//! A request for one lock of any kind, or for several mutexes.

use std::time::Duration;

use pilotman::{Locks, Primitive, Result};

use super::hold::Hold;

/// The locks to acquire, and their options.
#[derive(Debug, Clone)]
pub(crate) struct LockRequest {
    pub(crate) names: Vec<String>,
    pub(super) primitive: Primitive,
    /// Whether the names come from `--all`.
    pub(super) is_all: bool,
    pub(crate) lease: Option<Duration>,
    pub(super) needs_token: bool,
    pub(super) only_waits_until_free: bool,
    pub(super) is_election: bool,
}

impl LockRequest {
    pub(crate) fn one(name: String, primitive: Primitive) -> Self {
        Self { primitive, is_all: false, ..Self::all(vec![name]) }
    }

    pub(crate) fn all(names: Vec<String>) -> Self {
        let primitive = Primitive::Mutex;
        Self {
            names,
            primitive,
            is_all: true,
            lease: None,
            needs_token: false,
            only_waits_until_free: false,
            is_election: false,
        }
    }

    /// Creates a request that waits until the lock is free. It doesn't acquire the lock, and so blocks nobody, unless
    /// the holders can't be queried.
    pub(crate) fn until_free(name: String, primitive: Primitive) -> Self {
        Self { only_waits_until_free: true, ..Self::one(name, primitive) }
    }

    /// Returns the comma-separated lock names, for use in messages.
    pub(crate) fn shown(&self) -> String {
        self.names.join(",")
    }

    /// Returns the name and primitive of each lock.
    pub(crate) fn locks(&self) -> Vec<(&str, Primitive)> {
        self.names.iter().map(|name| (name.as_str(), self.primitive)).collect()
    }

    /// Waits up to `limit`. Zero makes one attempt.
    pub(crate) async fn acquire(&self, locks: &Locks, limit: Duration) -> Result<Option<Hold>> {
        let ([name], false) = (&self.names[..], self.is_all) else {
            return Ok(locks.try_acquire_all_for(&self.names, limit).await?.map(Hold::All));
        };
        let lock = locks.lock(name, self.primitive);
        let lock = if let Some(lease) = self.lease { lock.lease(lease) } else { lock };
        Ok(if self.needs_token {
            lock.fenced()?.try_acquire_for(limit).await?.map(Hold::Fenced)
        } else {
            lock.try_acquire_for(limit).await?.map(Hold::One)
        })
    }
}
