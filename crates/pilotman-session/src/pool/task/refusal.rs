//! A session whose login has [refused](Session::refusal) locks. It serves queries, so that an operator can still see
//! and break the locks. Only a new login shows that the reason has passed, so the session doesn't last.

use pilotman_core::clock::Time;
use pilotman_core::{Error, Result};

use super::Task;
use super::watchdog::{EndReason, SessionResult};
use crate::driver::{Attempted, Session};
use crate::pool::limits::REFUSAL_LIFETIME;
use crate::pool::session_handle::Purpose;

impl<S: Session> Task<S> {
    fn is_refusal_outdated(&self) -> bool {
        self.watchdog.clock().now() >= self.opened_at.after(REFUSAL_LIFETIME)
    }

    /// Returns the answer to an attempt, or `None` if the session may make it.
    pub(super) fn refuse_attempt(&self) -> Option<Result<Attempted<S::Cookie>>> {
        let refusal = self.session.refusal()?;
        Some(if self.is_refusal_outdated() { Ok(Attempted::Elsewhere) } else { Err(refusal.clone()) })
    }

    /// Returns the error for a wait, and what becomes of the session. `None` if the session may wait.
    pub(super) fn refuse_wait(&self) -> Option<(Error, SessionResult)> {
        let refusal = self.session.refusal()?.clone();
        if !self.is_refusal_outdated() {
            return Some((refusal, Ok(())));
        }
        // The waiter goes on with another session if this one has ended.
        self.handle.state().close();
        Some((refusal, Err(EndReason::Requested)))
    }

    /// Ends an idle session with a refusal after a heartbeat, so that a client that only reads moves on too. Returns
    /// that time, if it is still ahead.
    pub(super) fn expire_refusal(&self) -> SessionResult<Option<Time>> {
        if self.session.refusal().is_none() {
            return Ok(None);
        }
        let expiry = self.opened_at.after(self.watchdog.guard.heartbeat.max(REFUSAL_LIFETIME));
        if self.watchdog.clock().now() < expiry {
            return Ok(Some(expiry));
        }
        if self.handle.state().reserve(Purpose::Close) { Err(EndReason::Requested) } else { Ok(None) }
    }
}
