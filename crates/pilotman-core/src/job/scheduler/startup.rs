//! What a scheduler does once, with the record that it finds at its start.

use std::time::{Duration, SystemTime};

use super::Scheduler;
use crate::backend::{NewRecord, Record, RecordVersion};
use crate::clock::Time;
use crate::job::JobNotice;
use crate::job::history::{FirstDue, History};
use crate::job::run::TICK_LIFETIME;
use crate::job::status::read_history;
use crate::records::Records;
use crate::schedule::{MAX_LEAD, ScheduleExt};
use crate::{Job, JobState, Name, Result, Schedule, logs};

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
    /// Reads the record for the first time, records the schedule of a new job, and decides how far to catch up.
    pub(super) async fn start_up(&mut self) -> Result<()> {
        self.job.mutex.fenced()?;
        let records = self.records()?;
        let (record, history) = read_history(&self.job.mutex).await?;
        self.retries.note_success();
        self.job.metrics().last_success(&*self.clock, history.last_success);

        let first_due = self.first_due(record.as_ref(), &history)?;
        let name = &records.key.name;
        let changed = first_due.as_ref().and_then(|it| record_expecting(it, name, record.as_ref(), &history));
        match (changed, record) {
            (Some(changed), _) => self.job.write_at_start(&records, changed).await?,
            (None, Some(found)) => self.job.check_write_access(&records, found, &history).await,
            (None, None) => {}
        }
        self.note_recovery();

        let now = self.clock.now();
        let wall_time = self.clock.wall_time();
        let limit = match first_due {
            Some(first_due) if self.schedule.latest_at(wall_time) >= Schedule::due_of(&first_due.tick) => Duration::MAX,
            Some(_) => Duration::ZERO,
            None => self.job.catch_up_limit(&self.schedule, &history, wall_time),
        };
        // Due times after the scheduler's start always count.
        self.catch_up = Some(CatchUp { decided: now, max_age: limit.max(now.since(self.began)) });
        Ok(())
    }

    /// Returns from when on the job is due, unless the runs on record decide that.
    fn first_due(&self, record: Option<&Record>, history: &History) -> Result<Option<FirstDue>> {
        let schedule = self.schedule.to_string();
        match &history.first_due {
            Some(recorded) if recorded.schedule == schedule => return Ok(Some(recorded.clone())),
            // Nobody has expected the due times of a retired job.
            None if history.last.is_some() && !history.is_retired => return Ok(None),
            _ => {}
        }

        let began = self.wall_time_at(self.began);
        let (latest, next) = self.schedule.around(began)?;
        let unserved = history.first_due.as_ref().and_then(|recorded| Schedule::due_of(&recorded.tick));
        let is_owed = unserved.is_some_and(|unserved| unserved <= began && is_nearer_to(latest, next, unserved));

        // A write with the same token keeps the record's age, which pruning compares with this time.
        let age = record.map(|record| record.age).filter(|age| *age != Duration::MAX).unwrap_or_default();
        let two_due_times = self.schedule.next_after(next).unwrap_or(next).duration_since(began).unwrap_or_default();
        let keep = age.saturating_add(two_due_times + TICK_LIFETIME);
        Ok(Some(FirstDue { tick: Schedule::tick(if is_owed { latest } else { next }), keep, schedule }))
    }
}

/// Returns the write that puts `first_due` on record, if one is needed and safe.
///
/// It needs no lock, because the token of any later holder beats it. It follows only a withdrawal, which is the last
/// write of its token. After any other record, it could keep a run from recording its end.
fn record_expecting(first_due: &FirstDue, name: &Name, found: Option<&Record>, history: &History) -> Option<NewRecord> {
    if history.first_due.as_ref() == Some(first_due) || found.is_some() && !history.is_withdrawn {
        return None;
    }
    // The first revision also beats the placeholder of an older release.
    let RecordVersion { token, revision } =
        found.map_or(RecordVersion { token: 0, revision: 0 }, |found| found.version);
    let version = RecordVersion { token, revision: revision.saturating_add(1) };
    let value = history.text_expecting(first_due, (!name.is_physical()).then(|| name.as_str()))?;
    Some(NewRecord { version, value, keep: Some(first_due.keep) })
}

/// Returns whether a run that another schedule has not made at `unserved` moves to `due` rather than to `next`.
fn is_nearer_to(due: SystemTime, next: SystemTime, unserved: SystemTime) -> bool {
    unserved < due + next.duration_since(due).unwrap_or_default() / 2
}

impl Job {
    /// Returns how old a due time from before the scheduler's start may be to get a catch-up run.
    fn catch_up_limit(&self, schedule: &Schedule, history: &History, now: SystemTime) -> Duration {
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
        Some(is_nearer_to(due, next, unserved))
    }

    /// Fails only during an outage. Any other error gets a warning, so that it shows before the first due time.
    async fn write_at_start(&self, records: &Records, record: NewRecord) -> Result<()> {
        match records.write(record).await {
            // A refusal means that a run or another scheduler has been faster.
            Ok(_) => {}
            Err(error) if error.is_outage() => return Err(error),
            Err(error) => self.notify(JobNotice::NotWritable(error)),
        }
        Ok(())
    }

    /// Warns if the record can't be written.
    ///
    /// The write needs no lock. It stores what is there already, and can't replace a later version.
    async fn check_write_access(&self, records: &Records, found: Record, history: &History) {
        let keep = Some(self.record_lifetime(history, history.schedule.as_ref()));
        let unchanged = NewRecord { version: found.version, value: found.value, keep };
        if let Err(error) = self.write_at_start(records, unchanged).await {
            logs::debug!(lock.name = self.mutex.name(), %error, "can't check whether the job may write its record");
        }
    }
}
