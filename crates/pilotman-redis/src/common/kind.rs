//! The kinds of locks and of their holders, as the scripts know them.

use pilotman_core::Primitive;
use redis::Value;

use crate::keys::Keys;
use crate::options::RedisNode;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A string key, as in other libraries.
    Mutex,
    /// Holders in a sorted set. `mode` is `r` (read), `w` (write) or `p` (permit).
    Shared { mode: char, permits: u32 },
}

impl Kind {
    pub(crate) fn of(primitive: Primitive) -> Self {
        match primitive {
            Primitive::Mutex => Self::Mutex,
            Primitive::Read => Self::Shared { mode: 'r', permits: 0 },
            Primitive::Write | Primitive::UpgradeableRead => Self::Shared { mode: 'w', permits: 0 },
            Primitive::Permit(permits) => Self::Shared { mode: 'p', permits: permits.get() },
        }
    }

    /// Returns the keys that the scripts need for a lock's notes: NOTES, and DUE unless this is a mutex.
    pub(crate) fn note_keys(self, spec: &RedisNode, keys: &Keys) -> Vec<String> {
        match self {
            Self::Mutex => vec![spec.shared_key("notes", keys.slot)],
            Self::Shared { .. } => vec![keys.shared_notes(&spec.key_format), spec.shared_key("due", keys.slot)],
        }
    }
}

/// The kind of holder that blocks an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HolderKind {
    /// A pilotman client, which hands the lock to the waiters in our queue.
    Queued,
    /// Like [`Self::Queued`], and known not to be this client.
    OtherClient,
    /// Another program.
    OtherProgram,
    /// A value that neither expires nor looks like a lock.
    Data,
    /// A value that expires, but doesn't look like a lock.
    Cached,
    /// No holder, but the waiter's queue entry has vanished. The server may have lost a holder too.
    Vanished,
    /// No holder: during a free turn, only single attempts can acquire the lock.
    Nobody,
}

impl HolderKind {
    pub(crate) fn read(value: &Value) -> Self {
        match value {
            Value::Int(1) => Self::OtherProgram,
            Value::Int(2) => Self::Data,
            Value::Int(3) => Self::Nobody,
            Value::Int(4) => Self::OtherClient,
            Value::Int(5) => Self::Cached,
            Value::Int(6) => Self::Vanished,
            _ => Self::Queued,
        }
    }

    /// Returns the kind of a holder that an inspection reports; see `shown.lua`.
    pub(crate) fn of_shown(shown: &str) -> Self {
        match shown.split_once(':') {
            Some(("lock", _)) => Self::OtherProgram,
            Some(("data", _)) => Self::Data,
            Some(("cache", _)) => Self::Cached,
            _ => Self::Queued,
        }
    }

    /// Returns whether the holder releases without notifying our waiters.
    pub(crate) fn is_foreign(self) -> bool {
        matches!(self, Self::OtherProgram | Self::Data | Self::Cached)
    }
}
