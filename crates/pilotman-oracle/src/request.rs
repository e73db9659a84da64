//! Lock requests and their `DBMS_LOCK` modes.

use pilotman_core::Primitive;
use pilotman_session::Request;

use crate::names::LockName;

/// A lock mode. The discriminants are the `DBMS_LOCK` mode numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// `SS`: compatible with other readers and one upgradeable read.
    Read = 2,
    /// `SSX`: compatible with readers.
    Upgradeable = 5,
    /// `X`: excludes all other holders.
    Exclusive = 6,
}

/// A lock request, prepared for an Oracle session.
#[derive(Debug, Clone)]
pub(crate) struct OracleRequest {
    /// The lock's name. For a semaphore, the names of its permits begin with it.
    pub(crate) name: LockName,
    pub(crate) mode: Mode,
    /// The number of permits, if the lock is a semaphore.
    pub(crate) permits: Option<u32>,
    /// Whether the hold needs a fencing token.
    pub(crate) wants_token: bool,
}

impl OracleRequest {
    pub(crate) fn new(name: LockName, primitive: Primitive, wants_token: bool) -> Self {
        let (mode, permits) = match primitive {
            Primitive::Mutex | Primitive::Write => (Mode::Exclusive, None),
            Primitive::Read => (Mode::Read, None),
            Primitive::UpgradeableRead => (Mode::Upgradeable, None),
            Primitive::Permit(permits) => (Mode::Exclusive, Some(permits.get())),
        };
        Self { name, mode, permits, wants_token }
    }
}

impl Request for OracleRequest {
    type Key = LockName;

    fn key(&self) -> &LockName {
        &self.name
    }

    fn needs_token(&self) -> bool {
        self.wants_token
    }

    fn can_join(&self, other: &Self) -> bool {
        // A session can't hold the same lock twice, so each reader needs its own session. Permits are separate locks.
        self.permits.is_some() && other.permits.is_some()
    }

    fn is_alone(&self) -> bool {
        // A later upgrade may block the session, so the session must carry no other holds.
        self.mode == Mode::Upgradeable
    }
}
