//! Decides when an outage is logged: at its beginning, at its end, and rarely in between, however many jobs meet it.

use std::sync::Mutex;
use std::time::Duration;

use crate::Error;
use crate::clock::Time;
use crate::sync::lock;

const REMINDER_INTERVAL: Duration = Duration::from_secs(5 * 60);

#[derive(Debug, Default)]
pub(crate) struct OutageLog(Mutex<Option<Outage>>);

#[derive(Debug, Clone, Copy)]
struct Outage {
    began: Time,
    next_warning: Time,
    has_quarantine: bool,
}

impl OutageLog {
    /// Returns whether a warning is due, and if so, postpones the next.
    pub(crate) fn note_error(&self, now: Time, error: &Error) -> bool {
        let mut outage = lock(&self.0);
        let outage = outage.get_or_insert(Outage { began: now, next_warning: now, has_quarantine: false });
        // An operator who has brought the nodes back must hear why the jobs still wait.
        let begins_quarantine = error.is_quarantine() && !outage.has_quarantine;
        if now < outage.next_warning && !begins_quarantine {
            return false;
        }
        outage.has_quarantine |= begins_quarantine;
        outage.next_warning = now.after(REMINDER_INTERVAL);
        true
    }

    /// Ends the outage, if there is one, and returns its length.
    pub(crate) fn note_success(&self, now: Time) -> Option<Duration> {
        let outage = lock(&self.0).take()?;
        Some(now.since(outage.began))
    }
}
