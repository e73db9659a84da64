//! The same locks, elections and jobs for code without `async`.
//!
//! Start with [`Locks`], which has an example. You need no runtime, because the library's own threads renew your locks.
//! Another thread can end a wait with a [`CancelToken`].
//!
//! Synchronous work can't be dropped when its lock is lost. Call [`ensure_held`](crate::Guard::ensure_held) on the
//! guard between its steps.

use std::ops::Deref;

use pilotman_core::Result;
pub use pilotman_core::blocking::{
    CancelToken, Candidate, Election, Fenced, FencedGuard, FencedMultiGuard, Guard, Job, JobRun, JobStart,
    LeaderStatus, Leadership, Lock, MultiGuard, Mutex, Observer, RwLock, Semaphore, Term, UpgradeableGuard,
};

use crate::Builder;

/// The blocking form of [`crate::Locks`]. Dereferences to [`pilotman_core::blocking::Locks`].
///
/// ```
/// # fn main() -> pilotman::Result<()> {
/// let locks = pilotman::blocking::Locks::connect("memory://")?;
/// let guard = locks.mutex("send-invoice:42").acquire()?;
/// guard.finish()?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Locks(pilotman_core::blocking::Locks);

impl Locks {
    /// Opens the backend at `url`; see [`crate::Locks::connect`].
    pub fn connect(url: &str) -> Result<Self> {
        crate::Locks::open(url).map(Self::from)
    }

    /// Opens the backend configured in the environment; see [`crate::Locks::from_env`].
    pub fn from_env() -> Result<Self> {
        crate::Locks::from_env().map(Self::from)
    }

    /// Returns a builder that takes typed options. Convert its result to this type with [`From`].
    pub fn builder() -> Builder {
        Builder::new()
    }

    /// Creates in-process locks, shared only by clones of the returned value.
    pub fn memory() -> Self {
        crate::Locks::memory().into()
    }
}

impl From<crate::Locks> for Locks {
    fn from(locks: crate::Locks) -> Self {
        Self(locks.as_core().clone().into())
    }
}

impl From<pilotman_core::Locks> for Locks {
    fn from(locks: pilotman_core::Locks) -> Self {
        Self(locks.into())
    }
}

impl Deref for Locks {
    type Target = pilotman_core::blocking::Locks;

    fn deref(&self) -> &pilotman_core::blocking::Locks {
        &self.0
    }
}
