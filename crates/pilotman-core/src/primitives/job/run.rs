//! Writes the record of one run: its start, and its end or its withdrawal.

use std::sync::Arc;
use std::time::Duration;

use super::history::{History, RecordedSchedule};
use super::{Job, JobState, LastRun, retries};
use crate::Result;
use crate::backend::{NewRecord, RecordVersion};
use crate::clock::Time;
use crate::primitives::records::Records;

/// The least time for which the record of a run is kept, so that an operator can look it up.
const RECORD_LIFETIME: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// The same for a record with ticks. It outlasts a quarter of a year.
pub(super) const TICK_LIFETIME: Duration = Duration::from_secs(100 * 24 * 60 * 60);

/// A run whose start has been recorded. It counts as crashed unless [`finish`](Self::finish) records its end.
#[derive(Debug, Clone)]
pub struct JobRun {
    /// `None` if the job has neither a tick nor an interval.
    pub(super) start: Option<Arc<Start>>,
    pub(super) token: u64,
    pub(super) warning: Option<String>,
    pub(super) exit_status: Option<u32>,
    /// When the work ended. The time that it takes to record that is not part of the run.
    pub(super) ended: Option<Time>,
}

/// What all writes of one run share.
#[derive(Debug)]
pub(super) struct Start {
    pub(super) job: Job,
    pub(super) records: Records,
    /// The runs before this one.
    pub(super) history: History,
    pub(super) time: Time,
    /// The number of attempts, including this one.
    pub(super) attempts: u32,
}

impl JobRun {
    /// Returns what an operator should know about this start, such as a last run that was ignored because it is dated
    /// in the future. The warning is also logged.
    pub fn warning(&self) -> Option<&str> {
        self.warning.as_deref()
    }

    /// Records how the run ended. Call it before the guard is released.
    ///
    /// The release may then report that the lock was lost. For that case, keep a clone of this `JobRun` and call
    /// `finish(false)` on the clone: a recorded failure overrides a recorded success.
    ///
    /// # Errors
    ///
    /// If the backend can't write the record within one lease, or 30 s if it has no leases. The run then counts as
    /// crashed.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the end may or may not be recorded.
    ///
    /// # Cost
    ///
    /// A durable write, and for a failure also a read; nothing without a tick or [`at_least`](Job::at_least).
    pub async fn finish(self, succeeded: bool) -> Result<()> {
        self.record_end(if succeeded { State::Succeeded } else { State::Failed }).await
    }

    /// Records that the work never began, so that this run uses up neither its tick nor the interval. Call it
    /// instead of [`finish`](Self::finish), which has the same errors, cancel safety and cost.
    pub async fn withdraw(self) -> Result<()> {
        self.record_end(State::Withdrawn).await
    }

    pub(super) fn note_end(&mut self) {
        if let Some(start) = &self.start {
            self.ended.get_or_insert(start.records.engine.clock.now());
        }
    }

    pub(super) async fn record_end(mut self, state: State) -> Result<()> {
        self.note_end();
        let Some((start, ended)) = self.start.as_deref().zip(self.ended) else { return Ok(()) };
        retries::record_end(&start.job, ended, || self.try_record_end(&start.records, state)).await
    }

    async fn try_record_end(&self, records: &Records, state: State) -> Result<()> {
        // A run may have failed because the server lost its lock and its record. A new record would start the interval
        // again, and so could skip the next run.
        if matches!(state, State::Failed) {
            match records.read().await {
                Ok(stored) if stored.as_ref().is_none_or(|stored| stored.version.token != self.token) => return Ok(()),
                Err(error) if error.is_outage() => return Err(error),
                // The write replaces an unreadable record, or reports why it can't.
                _ => {}
            }
        }
        // A rejected write is not an error: it means that a later holder has replaced the record.
        self.write(state).await.map(drop)
    }

    /// Returns `false` if a later holder has already written the record.
    pub(super) async fn write(&self, state: State) -> Result<bool> {
        match self.start.as_ref().zip(self.to_record(state)) {
            Some((start, record)) => start.records.write(record).await,
            None => Ok(true),
        }
    }

    pub(super) fn to_record(&self, state: State) -> Option<NewRecord> {
        let Start { job, records, history, time, attempts } = self.start.as_deref()?;
        let owner = job.owner();
        // A backfill keeps the schedule. A job that was retired starts afresh.
        let carried = history.schedule.as_ref().filter(|_| !history.is_retired);
        let schedule = job.due.as_ref().map(|due| &due.recorded).or(carried);
        let text = |state, duration| {
            let run = LastRun::new(state, &owner, Duration::ZERO, job.tick.as_deref());
            let run = LastRun { duration, exit_status: self.exit_status, attempts: *attempts, ..run };
            history.text_with(&run, schedule, &records.key.name)
        };
        let duration = self.ended.map(|ended| ended.since(*time));
        let value = match state {
            State::Running => text(JobState::Running, None),
            State::Succeeded => text(JobState::Succeeded, duration),
            State::Failed => text(JobState::Failed, duration),
            State::Withdrawn => history.text_withdrawn(&owner),
        };
        let keep = Some(job.record_lifetime(history, schedule));
        Some(NewRecord { version: RecordVersion { token: self.token, revision: state as u32 }, value, keep })
    }
}

impl Job {
    /// Returns how long the backend must keep the record.
    pub(super) fn record_lifetime(&self, history: &History, schedule: Option<&RecordedSchedule>) -> Duration {
        let has_ticks = self.tick.is_some() || history.runs_with_ticks().next().is_some();
        let usual = if has_ticks { TICK_LIFETIME } else { RECORD_LIFETIME };
        let for_schedule = schedule.map_or(Duration::ZERO, |schedule| schedule.keep);
        usual.max(self.at_least.unwrap_or_default()).max(for_schedule)
    }

    /// Describes this process for the record.
    pub(super) fn owner(&self) -> String {
        let pid = self.owner_pid.unwrap_or_else(std::process::id);
        crate::labels::describe_pid(pid, self.mutex.engine().labels.as_str())
    }
}

/// The recorded state of a run. The discriminant is the record's revision, so a later variant overrides an earlier one.
#[derive(Clone, Copy)]
pub(super) enum State {
    Running,
    Succeeded,
    Failed,
    /// The start may have been recorded, but the work never began.
    Withdrawn,
}
