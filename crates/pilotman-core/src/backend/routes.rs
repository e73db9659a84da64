//! The interfaces through which a caller reaches a backend without the engine's I/O thread.

use std::sync::Arc;

use super::{Attempt, BoxFuture, Holding, Outcome, Released};
use crate::Result;

/// Lock operations that need only local system calls. They must not block for long.
pub trait LocalBackend {
    /// Tries once to acquire the lock, without waiting for holders.
    ///
    /// # Errors
    ///
    /// Any failure other than contention.
    fn try_acquire(&self, attempt: &Attempt) -> Result<Outcome>;

    /// Makes the first attempt for a caller that is willing to wait. Must not grant the lock during a [free
    /// turn](super::FreeTurns).
    fn begin_wait(&self, attempt: &Attempt) -> Result<Outcome> {
        self.try_acquire(attempt)
    }

    /// Called when a wait has timed out. A backend that can't read its locks for a moment may answer a waiter's
    /// attempts with [`Outcome::Contended`], so that the wait continues.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the last attempt got such an answer. The wait then ends with this error.
    fn confirm_contention(&self) -> Result<()> {
        Ok(())
    }

    /// Releases one hold.
    ///
    /// # Errors
    ///
    /// If the hold could not be released.
    fn release(&self, hold: &Holding) -> Result<Released>;

    /// Creates a fencing token for a local hand-off.
    ///
    /// # Errors
    ///
    /// If the token could not be created.
    fn mint(&self, hold: &Holding) -> Result<u64>;
}

/// Requests that can run in the caller's own task. The futures may be polled on any thread, with or without a runtime,
/// or left unpolled. They must not depend on a particular runtime, and a release must never overtake the acquire that
/// it undoes.
pub trait DirectBackend: Sync {
    /// Tries once to acquire the lock. `None` means that nothing was granted and the attempt needs the I/O thread.
    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Option<Outcome>>>;

    /// Makes the first attempt for a caller that is willing to wait. Must not grant the lock during a [free
    /// turn](super::FreeTurns).
    fn begin_wait<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Option<Outcome>>> {
        self.try_acquire(attempt)
    }

    /// Releases one hold.
    fn release<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<Released>>;
}
