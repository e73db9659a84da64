//! How a hold stands, and how it has ended.

use crate::{Error, LossReason, Result};

/// The state of a hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum HoldState {
    /// The lock is held.
    Held,
    /// The lock is held, but a renewal failed. Unless a later renewal succeeds, the lock is lost when its lease ends.
    AtRisk,
    /// The lock was lost. This is final.
    Lost,
    /// The lock was released.
    Released,
}

impl HoldState {
    /// Returns the stable lower-case name used in logs.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Held => "held",
            Self::AtRisk => "at_risk",
            Self::Lost => "lost",
            Self::Released => "released",
        }
    }
}

/// The result of a release.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Release {
    /// The lock was held until the release, as far as its server can say.
    Released,
    /// The lock had been lost before the release. Others may have held it since.
    AlreadyLost(LossReason),
}

impl Release {
    /// Converts `AlreadyLost` into an error.
    pub(crate) fn finished(self, name: &str, backend: &'static str) -> Result<()> {
        match self {
            Self::Released => Ok(()),
            Self::AlreadyLost(reason) => Err(Error::lost(reason).with_lock(name).with_backend(backend)),
        }
    }
}
