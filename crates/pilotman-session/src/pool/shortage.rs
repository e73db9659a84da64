//! Remembers that the server is short of connections, so that the pool leaves the free ones to other clients.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pilotman_core::Error;
use pilotman_core::clock::Time;

use crate::pool::limits::{BRIEF_SHORTAGE, LOGIN_PAUSE, MAX_PROBE_PAUSE, SHORTAGE_DURATION};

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
    /// When the server was last asked for room.
    asked_at: Time,
    /// The time of the first refusal of this shortage.
    began: Time,
}

impl Refusal {
    /// Returns the pause before the next probe. Once the shortage is no longer brief, each is twice the last.
    fn probe_pause(&self) -> Duration {
        self.asked_at.since(self.began).saturating_sub(BRIEF_SHORTAGE).clamp(LOGIN_PAUSE, MAX_PROBE_PAUSE)
    }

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
        let mut latest = self.latest();
        let lasting = latest.as_ref().filter(|refusal| now < refusal.time.after(SHORTAGE_DURATION));
        let began = lasting.map_or(now, |refusal| refusal.began);
        *latest = Some(Refusal { time: now, open_sessions, error, is_outgrown: false, asked_at: now, began });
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
    pub(crate) fn begin_probe(&self, now: Time, open_sessions: usize, place_count: usize) -> bool {
        let mut latest = self.latest();
        let Some(refusal) = latest.as_mut() else { return false };
        // Without a place, no waiter can get a busy lock.
        let pause = if place_count == 0 { LOGIN_PAUSE } else { refusal.probe_pause() };
        let is_due = now >= refusal.asked_at.after(pause) && refusal.session_limit(now) == Some(open_sessions);
        if is_due {
            refusal.asked_at = now;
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds at which a pool of six sessions asks a server that stays full.
    fn probes(place_count: usize, seconds: u64) -> Vec<u64> {
        let shortage = Shortage::default();
        shortage.begin(Time::ZERO, 6, Error::unavailable("full"));
        let mut probes = Vec::new();
        for second in 0..=seconds {
            let now = Time::ZERO.after(Duration::from_secs(second));
            if shortage.begin_probe(now, 6, place_count) {
                shortage.begin(now, 6, Error::unavailable("full"));
                probes.push(second);
            }
        }
        probes
    }

    #[test]
    fn full_server_is_asked_less_and_less_often_unless_the_pool_has_no_place() {
        assert_eq!(probes(5, 100), [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 14, 18, 26, 42, 62, 82]);
        assert_eq!(probes(0, 100), Vec::from_iter(1..=100));
    }
}
