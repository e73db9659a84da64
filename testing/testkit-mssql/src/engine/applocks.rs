//! Acquires and releases application locks, with timeouts.

use std::sync::PoisonError;
use std::time::{Duration, Instant};

use super::server::Server;
use super::session::{Interrupt, Session};
use crate::locks::{Key, Mode, Owner, RequestOutcome, Waiting};

// The return codes of `sp_getapplock`.
pub(crate) const GRANTED: i32 = 0;
pub(crate) const GRANTED_AFTER_WAITING: i32 = 1;
pub(crate) const TIMED_OUT: i32 = -1;
pub(crate) const DEADLOCK_VICTIM: i32 = -3;
pub(crate) const BAD_CALL: i32 = -999;

impl Server {
    /// Requests a lock and waits up to `timeout`. `None` waits forever, and zero doesn't wait. The result is
    /// the return code of `sp_getapplock`.
    pub(crate) fn acquire(
        &self,
        session: &Session,
        owner: Owner,
        key: &Key,
        mode: Mode,
        timeout: Option<Duration>,
    ) -> Result<i32, Interrupt> {
        // A timeout that overflows the clock means no limit.
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        let mut table = self.locks();
        if let Some(interrupt) = session.interrupted() {
            return Err(interrupt);
        }
        let ticket = match table.ask(owner, key, mode, timeout != Some(Duration::ZERO)) {
            RequestOutcome::Granted => return Ok(GRANTED),
            RequestOutcome::Refused => return Ok(TIMED_OUT),
            RequestOutcome::Waits(ticket) => ticket,
        };
        loop {
            // A grant wins over a timeout or an interrupt. A client that cancels must therefore check whether it holds
            // the lock.
            let is_timed_out = deadline.is_some_and(|deadline| Instant::now() >= deadline);
            let interrupt = session.interrupted();
            if table.status(ticket) != Waiting::Still || is_timed_out || interrupt.is_some() {
                let outcome = table.end_wait(key, ticket);
                self.wake(&mut table);
                return match (outcome, interrupt) {
                    (Waiting::Granted, _) => Ok(GRANTED_AFTER_WAITING),
                    (Waiting::Victim, _) => Ok(DEADLOCK_VICTIM),
                    (Waiting::Still, Some(interrupt)) => Err(interrupt),
                    (Waiting::Still, None) => Ok(TIMED_OUT),
                };
            }
            table = match deadline {
                None => session.woken.wait(table).unwrap_or_else(PoisonError::into_inner),
                Some(deadline) => {
                    let time_left = deadline.saturating_duration_since(Instant::now());
                    session.woken.wait_timeout(table, time_left).unwrap_or_else(PoisonError::into_inner).0
                }
            };
        }
    }

    /// Decrements the reference count of a hold. Returns `false` if the owner doesn't hold the lock.
    pub(crate) fn release(&self, owner: Owner, key: &Key) -> bool {
        let mut table = self.locks();
        let released = table.release(owner, key).is_ok();
        self.wake(&mut table);
        released
    }

    /// Releases the locks of a transaction.
    pub(crate) fn end_transaction(&self, owner: Owner) {
        let mut table = self.locks();
        table.forget(|other| other == owner);
        self.wake(&mut table);
    }

    /// Releases the locks of a session that is reset.
    pub(crate) fn reset_session(&self, session: i32) {
        let mut table = self.locks();
        table.forget(|owner| owner.session == session);
        self.wake(&mut table);
    }
}
