//! Retires a job, for `pilotman jobs --forget`.

use super::Job;
use super::history::History;
use super::run::{State, TICK_LIFETIME};
use crate::Result;
use crate::backend::{NewRecord, RecordKind, RecordVersion};
use crate::records::{Records, newer_record_error};

impl Job {
    /// See [`JobExt::retire`](super::extension::JobExt::retire).
    pub(crate) async fn mark_retired(&self) -> Result<bool> {
        let records = Records::new(&self.mutex, RecordKind::Job)?.of_holder();
        // A mistyped name must leave nothing behind.
        if records.read().await?.is_none() {
            return Ok(false);
        }

        let guard = self.mutex.fenced()?.0.attempt_in_turn().await?.ok_or_else(|| self.mutex.timed_out(None))?;
        // Read again under the lock. A run may have ended since the first read, and the write would erase it.
        let history = History::of(records.read().await?.as_ref());
        let token = guard.token().unwrap_or_default();
        let record = NewRecord {
            version: RecordVersion { token, revision: State::Withdrawn as u32 },
            value: history.text_retired(&self.owner()),
            keep: Some(history.schedule.map_or(TICK_LIFETIME, |schedule| schedule.keep)),
        };

        guard.ensure_held()?;
        if !records.write(record).await? {
            return Err(newer_record_error(token).with_lock(guard.name()));
        }
        guard.release_after_work().await.map(|()| true)
    }
}
