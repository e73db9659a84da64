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
    was_refused: bool,
    password_changes: u32,
}

/// The pause after a refused login.
#[derive(Clone, Copy)]
pub(crate) struct PasswordPause {
    until: Time,
    /// How often to look for another password.
    pub(crate) read_interval: Duration,
    pub(crate) is_first: bool,
}

impl TurnLogins {
    pub(crate) fn are_paused(&self, now: Time) -> bool {
        now < self.paused_until
    }

    /// Begins a pause. Returns it if another password would end it.
    pub(crate) fn note_failure(&mut self, error: &Error, now: Time) -> Option<PasswordPause> {
        // Several waiters can share one failure.
        if self.are_paused(now) {
            return None;
        }
        let is_refusal = error.kind() == ErrorKind::Misconfigured;
        self.pause = if is_refusal { self.pause.saturating_mul(2).max(FIRST_PASSWORD_PAUSE) } else { LOGIN_PAUSE };
        self.paused_until = now.after(self.pause);
        if !is_refusal {
            return None;
        }

        let is_first = !std::mem::replace(&mut self.was_refused, true);
        // A signed token differs at each read. It must not cause a refused login every second.
        let read_interval = LOGIN_PAUSE.saturating_mul(2_u32.saturating_pow(self.password_changes));
        Some(PasswordPause { until: self.paused_until, read_interval, is_first })
    }

    pub(crate) fn is_in(&self, pause: PasswordPause, now: Time) -> bool {
        self.paused_until == pause.until && self.are_paused(now)
    }

    pub(crate) fn note_new_password(&mut self) {
        self.paused_until = Time::ZERO;
        self.password_changes += 1;
    }
}
