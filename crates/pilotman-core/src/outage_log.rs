//! Logs an outage at its beginning, at its end, and rarely in between, however many jobs meet it.

use std::sync::Mutex;
use std::time::Duration;

use crate::Error;
use crate::clock::Time;
use crate::error::{spell_duration, with_causes};
use crate::sync::lock;

const REMINDER_INTERVAL: Duration = Duration::from_secs(5 * 60);

#[derive(Debug, Default)]
pub(crate) struct OutageLog(Mutex<Option<Outage>>);

#[derive(Debug, Clone, Copy)]
struct Outage {
    began: Time,
    next_warning: Time,
}

impl OutageLog {
    /// Logs an error after which a job tries again. `what` says what the job can't do.
    pub(crate) fn note_error(&self, now: Time, name: &str, what: &str, error: &Error) {
        if self.take_warning(now) {
            tracing::warn!(lock.name = name, error = %with_causes(error), "{what}, and will try again");
        } else {
            tracing::debug!(lock.name = name, %error, "{what}, and will try again");
        }
    }

    /// Returns whether a warning is due, and if so, postpones the next.
    fn take_warning(&self, now: Time) -> bool {
        let mut outage = lock(&self.0);
        let outage = outage.get_or_insert(Outage { began: now, next_warning: now });
        if now < outage.next_warning {
            return false;
        }
        outage.next_warning = now.after(REMINDER_INTERVAL);
        true
    }

    /// Logs the end of the outage, if there is one.
    pub(crate) fn note_success(&self, now: Time, name: &str) {
        let Some(outage) = lock(&self.0).take() else { return };
        let length = Duration::from_secs(now.since(outage.began).as_secs());
        tracing::info!(lock.name = name, "the backend serves jobs again, after {}", spell_duration(length));
    }
}
