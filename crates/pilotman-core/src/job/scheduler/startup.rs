//! What a scheduler does once, with the record that it finds at its start.

use std::time::{Duration, SystemTime};

use super::Scheduler;
use crate::backend::{NewRecord, Record};
use crate::clock::Time;
use crate::job::JobNotice;
use crate::job::history::History;
use crate::job::status::read_history;
use crate::records::Records;
use crate::schedule::MAX_LEAD;
use crate::{Job, JobState, Result, Schedule, logs};

/// How far back the catch-up goes. It counts in ages, because a step of the clock would falsify a date.
#[derive(Debug, Clone, Copy)]
pub(super) struct CatchUp {
    decided: Time,
    /// The age of the oldest due time that counted then.
    max_age: Duration,
}

impl CatchUp {
    /// Returns whether a due time counts that has this `age` at `now`.
    pub(super) fn includes(self, age: Duration, now: Time) -> bool {
        age < self.max_age.saturating_add(now.since(self.decided))
    }
}

impl Scheduler {
    /// Reads the record for the first time, and decides how far to catch up.
    pub(super) async fn start_up(&mut self) -> Result<()> {
        self.job.mutex.fenced()?;
        let records = self.records()?;
        let (record, history) = read_history(&self.job.mutex).await?;
        let now = self.clock.now();
        let limit = self.job.catch_up_limit(&self.schedule, &history, self.clock.wall_time());

        // Due times after the scheduler's start always count.
        self.catch_up = Some(CatchUp { decided: now, max_age: limit.max(now.since(self.began)) });
        self.retries.note_success();
        self.note_recovery();

        self.job.metrics().last_success(&*self.clock, history.last_success);
        self.job.check_write_access(&records, record, &history).await;
        Ok(())
    }
}

impl Job {
    /// Returns how old a due time from before the scheduler's start may be to get a catch-up run.
    fn catch_up_limit(&self, schedule: &Schedule, history: &History, now: SystemTime) -> Duration {
        // Nobody has expected the due times of a retired job.
        if history.is_retired {
            return Duration::ZERO;
        }
        if history.schedule.as_ref().is_some_and(|recorded| recorded.text == schedule.to_string()) {
            return Duration::MAX;
        }
        match (self.inherits_due_time(schedule, history, now), &history.last) {
            (Some(true), _) => Duration::MAX,
            // The last run had no schedule, and may have started early.
            (None, Some(last)) if last.ago != Duration::MAX => last.ago.saturating_sub(MAX_LEAD),
            _ => Duration::ZERO,
        }
    }

    /// Returns whether the latest due time of `schedule` stands for one that the recorded schedule has not served.
    /// Otherwise it would be an extra run. Returns `None` if the record has no schedule that can be read here.
    fn inherits_due_time(&self, schedule: &Schedule, history: &History, now: SystemTime) -> Option<bool> {
        let recorded = history.schedule.as_ref()?;
        let old_schedule: Schedule = recorded.text.parse().ok()?;
        let last_due = Schedule::due_of(&recorded.due)?;
        let (due, next) = schedule.around(now).ok()?;
        if due <= last_due {
            // If both schedules have that tick, its run on record decides.
            return Some(due == last_due);
        }

        let failed =
            history.run_of(&recorded.due).filter(|run| matches!(run.state, JobState::Failed | JobState::Crashed));
        let awaits_retry = failed.is_some_and(|run| self.retries_after(run.attempts));
        let unserved = if awaits_retry { last_due } else { old_schedule.next_after(last_due)? };
        let halfway = due + next.duration_since(due).ok()? / 2;
        Some(unserved < halfway)
    }

    /// Warns if the record can't be written, which would otherwise show only at the first due time.
    ///
    /// The write needs no lock. It stores what is there already, and can't replace a later version.
    async fn check_write_access(&self, records: &Records, found: Option<Record>, history: &History) {
        let unchanged = match found {
            Some(Record { version, value, .. }) => {
                let keep = self.record_lifetime(history, history.schedule.as_ref());
                NewRecord { version, value, keep: Some(keep) }
            }
            None => NewRecord::placeholder(),
        };
        let name = self.mutex.name();
        match records.write(unchanged).await {
            Ok(_) => {}
            Err(error) if error.is_outage() => {
                logs::debug!(lock.name = name, %error, "can't check whether the job may write its record");
            }
            Err(error) => self.notify(JobNotice::NotWritable(error)),
        }
    }
}
