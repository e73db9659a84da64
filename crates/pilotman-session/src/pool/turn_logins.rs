//! Paces the logins that only give a waiter its turn. After a refusal, the waiter can poll instead.

use std::time::Duration;

use pilotman_core::clock::Time;
use pilotman_core::{Error, ErrorKind};

use crate::pool::limits::{FIRST_PASSWORD_PAUSE, LOGIN_PAUSE};

/// What has happened since the pool's last successful login.
#[derive(Default)]
pub(crate) struct TurnLogins {
    pause: Duration,
    paused_until: Time,
}

impl TurnLogins {
    pub(crate) fn are_paused(&self, now: Time) -> bool {
        now < self.paused_until
    }

    pub(crate) fn note_failure(&mut self, error: &Error, now: Time) {
        // Several waiters can share one failure.
        if self.are_paused(now) {
            return;
        }
        self.pause = match error.kind() {
            ErrorKind::Misconfigured => self.pause.saturating_mul(2).max(FIRST_PASSWORD_PAUSE),
            _ => LOGIN_PAUSE,
        };
        self.paused_until = now.after(self.pause);
    }
}
