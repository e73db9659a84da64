//! Remembers that the server is short of connections, so that the pool leaves the free ones to other clients.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use pilotman_core::Error;
use pilotman_core::clock::Time;

use crate::pool::limits::{LOGIN_PAUSE, SHORTAGE_DURATION};

#[derive(Default)]
pub(crate) struct Shortage {
    latest: Mutex<Option<Refusal>>,
    /// The [`Time`] until which visits count as slow.
    slow_until: AtomicU64,
}

/// A login that the server refused because it is full.
struct Refusal {
    time: Time,
    open_sessions: usize,
    error: Error,
    /// Whether the pool has had more than `open_sessions` since.
    is_outgrown: bool,
    /// When waiters may next try whether the server has room.
    next_probe: Time,
}

impl Refusal {
    fn session_limit(&self, now: Time) -> Option<usize> {
        let stands = !self.is_outgrown && now < self.time.after(SHORTAGE_DURATION);
        stands.then_some(self.open_sessions)
    }
}

impl Shortage {
    fn latest(&self) -> MutexGuard<'_, Option<Refusal>> {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn begin(&self, now: Time, open_sessions: usize, error: Error) {
        let next_probe = now.after(LOGIN_PAUSE);
        *self.latest() = Some(Refusal { time: now, open_sessions, error, is_outgrown: false, next_probe });
    }

    pub(crate) fn note_login(&self, open_sessions: usize) {
        if let Some(refusal) = self.latest().as_mut() {
            refusal.is_outgrown |= open_sessions > refusal.open_sessions;
        }
    }

    /// Returns how many sessions the server allows the pool, while it is known to be full.
    pub(crate) fn session_limit(&self, now: Time) -> Option<usize> {
        self.latest().as_ref()?.session_limit(now)
    }

    /// Returns whether it is the caller's turn to try a login beyond [`Self::session_limit`].
    pub(crate) fn begin_probe(&self, now: Time, open_sessions: usize) -> bool {
        let mut latest = self.latest();
        let Some(refusal) = latest.as_mut() else { return false };
        let is_due = now >= refusal.next_probe && refusal.session_limit(now) == Some(open_sessions);
        if is_due {
            refusal.next_probe = now.after(LOGIN_PAUSE);
        }
        is_due
    }

    pub(crate) fn lasts_at(&self, now: Time) -> bool {
        self.latest().as_ref().is_some_and(|refusal| now < refusal.time.after(SHORTAGE_DURATION))
    }

    /// Records that a visit has outlasted a heartbeat, which ends its session.
    pub(crate) fn note_slow_visit(&self, now: Time) {
        self.slow_until.store(now.after(SHORTAGE_DURATION).as_nanos(), Ordering::Relaxed);
    }

    /// Returns whether visits must stay off sessions with holds. A full server doesn't replace the session that a slow
    /// visit has ended, so the retry would end the next one.
    pub(crate) fn protects_holds_at(&self, now: Time) -> bool {
        self.lasts_at(now) && now.as_nanos() < self.slow_until.load(Ordering::Relaxed)
    }

    /// Returns whether it is too early for another login. A session that has ended since the refusal has left room for
    /// its replacement.
    pub(crate) fn pauses_logins(&self, now: Time, open_sessions: usize) -> bool {
        let stands =
            |refusal: &Refusal| now < refusal.time.after(LOGIN_PAUSE) && open_sessions >= refusal.open_sessions;
        self.latest().as_ref().is_some_and(stands)
    }

    pub(crate) fn latest_error(&self) -> Option<Error> {
        self.latest().as_ref().map(|refusal| refusal.error.clone())
    }
}
