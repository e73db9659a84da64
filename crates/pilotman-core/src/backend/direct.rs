//! Requests that bypass the I/O thread.

use std::sync::Arc;

use super::{Attempt, BoxFuture, Holding, Outcome, Released};
use crate::Result;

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
