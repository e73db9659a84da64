//! The lock request that the backend passes to the session pool.

use pilotman_core::{Primitive, Target};
use pilotman_session::Request;

use crate::key::PostgresKey;
use crate::options::Scope;

/// The mode of a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Exclusive,
    /// An exclusive hold on a reader-writer lock.
    Write,
    Shared,
    /// One permit of a semaphore. The value is the semaphore's number of permits.
    Permit(u32),
}

/// A request for one lock.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PostgresRequest {
    pub(crate) key: PostgresKey,
    pub(crate) mode: Mode,
    /// Whether the caller wants a fencing token.
    pub(crate) wants_token: bool,
    pub(crate) scope: Scope,
}

impl PostgresRequest {
    pub(crate) fn new(target: &Target, key: PostgresKey, wants_token: bool, scope: Scope) -> Self {
        let mode = match target.primitive {
            Primitive::Mutex => Mode::Exclusive,
            Primitive::Write | Primitive::UpgradeableRead => Mode::Write,
            Primitive::Read => Mode::Shared,
            Primitive::Permit(permits) => Mode::Permit(permits.get()),
        };
        Self { key, mode, wants_token, scope }
    }
}

impl Request for PostgresRequest {
    type Key = PostgresKey;

    fn key(&self) -> &PostgresKey {
        &self.key
    }

    fn needs_token(&self) -> bool {
        self.wants_token
    }

    fn can_join(&self, other: &Self) -> bool {
        // The server grants any request for a key that the session already holds. So only holds that don't exclude each
        // other may share a session.
        match (self.mode, other.mode) {
            (Mode::Shared, Mode::Shared) | (Mode::Permit(_), Mode::Permit(_)) => self.scope == Scope::Session,
            _ => false,
        }
    }

    fn can_try_with(&self, other: &Self) -> bool {
        // One statement makes these attempts, and it has one limit of permits.
        self.mode == other.mode
    }
}
