//! Why a hold ended before it was released.

use std::borrow::Cow;
use std::fmt;

/// Why a hold ended before it was released.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum LossReason {
    /// The lease ended before a renewal succeeded. Unless the process was paused, the guard reports this before anyone
    /// else can hold the lock.
    Expired,
    /// The hold no longer exists at the backend: the lock was force-released, or the server lost its data.
    Gone,
    /// The connection or session that carried the hold ended.
    SessionEnded,
    /// The lock file or table was replaced or removed. Another client might hold the lock in the new file or table.
    Replaced,
    /// `hold_at_most` was reached.
    HoldLimit,
    /// A backend-specific reason.
    Other(Cow<'static, str>),
}

impl LossReason {
    /// Returns the stable lower-case name used in logs and metrics.
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Expired => "expired",
            Self::Gone => "gone",
            Self::SessionEnded => "session_ended",
            Self::Replaced => "replaced",
            Self::HoldLimit => "hold_limit",
            Self::Other(_) => "other",
        }
    }

    pub(crate) fn message(&self) -> Cow<'static, str> {
        match self {
            Self::Expired => "the lock was lost: its lease ended before it could be renewed".into(),
            Self::Gone => "the lock was lost: the backend no longer has a record of it".into(),
            Self::SessionEnded => "the lock was lost: its session ended".into(),
            Self::Replaced => "the lock was lost: its lock file or table was replaced or removed".into(),
            Self::HoldLimit => "the lock was released: hold-at-most was reached".into(),
            Self::Other(why) => format!("the lock was lost: {why}").into(),
        }
    }
}

impl fmt::Display for LossReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message())
    }
}
