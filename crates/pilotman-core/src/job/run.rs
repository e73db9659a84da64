//! Writes the record of one run: its start, and its end or its withdrawal.

use std::sync::Arc;
use std::time::Duration;

use super::history::{History, RecordedSchedule, with_earlier_start};
use super::retries::EndRetries;
use super::{Job, JobState, LastRun, pages};
use crate::backend::{Neighbours, NewRecord, RecordVersion};
use crate::clock::Time;
use crate::records::Records;
use crate::{Error, Name, Result};

/// The least time for which the record of a run is kept, so that an operator can look it up.
const RECORD_LIFETIME: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// The same for a record with ticks. It outlasts a quarter of a year.
pub(super) const TICK_LIFETIME: Duration = Duration::from_secs(100 * 24 * 60 * 60);
/// Some servers tell a record's age only to within this time.
const AGE_TOLERANCE: Duration = Duration::from_secs(2);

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

    async fn record_end(self, state: State) -> Result<()> {
        // A rejected write is not an error: it means that a later holder has replaced the record.
        EndWrite::new(self, state).send_with_retries().await.map(drop)
    }

    /// Returns `false` if a later holder has already written the record.
    pub(super) async fn write(&self, state: State) -> Result<bool> {
        match self.start.as_ref().zip(self.to_record(state)) {
            Some((start, record)) => start.records.write(record).await,
            None => Ok(true),
        }
    }

    /// Writes the named ticks that this run's start pushes out of the record into pages. If a later holder has already
    /// written one of those, returns its name.
    pub(super) async fn write_pages(&self) -> Result<Result<(), Name>> {
        let Some((start, record)) = self.start.as_ref().zip(self.to_record(State::Running)) else { return Ok(Ok(())) };
        for run in start.history.pushed_out_by(&record.value) {
            // Boxed, so that the futures of jobs stay small.
            if let Err(page) = Box::pin(pages::store(&start.records, run, self.token)).await? {
                return Ok(Err(page));
            }
        }
        Ok(Ok(()))
    }

    pub(super) fn to_record(&self, state: State) -> Option<NewRecord> {
        let Start { job, records, history, time, attempts } = self.start.as_deref()?;
        let owner = job.owner();
        // A backfill keeps the schedule. A job that was retired starts afresh.
        let carried = history.schedule.as_ref().filter(|_| !history.is_retired);
        let schedule = job.due.as_ref().map(|due| &due.recorded).or(carried);
        let interval = job.recorded_interval(history);
        // A schedule may repeat a tick that the user has named. Its page must then learn the new result.
        let earlier_run = job.tick.as_deref().and_then(|tick| history.run_of(tick));
        let is_named = job.has_named_tick() || earlier_run.is_some_and(|run| run.is_named);

        let text = |state, duration| {
            let run = LastRun::new(state, &owner, Duration::ZERO, job.tick.as_deref());
            let schema = records.engine.backend.extensions().neighbours.and_then(Neighbours::schema).map(Box::from);
            let run = LastRun { duration, exit_status: self.exit_status, attempts: *attempts, schema, is_named, ..run };
            history.text_with(&run, schedule, interval, &records.key.name)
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

/// The write that ends a run, or withdraws its start. It may take many requests.
#[derive(Debug)]
pub(super) struct EndWrite {
    pub(super) run: JobRun,
    pub(super) state: State,
    /// The error of the last request that has failed.
    pub(super) last_error: Option<Error>,
}

impl EndWrite {
    pub(super) fn new(mut run: JobRun, state: State) -> Self {
        run.ended = run.start.as_ref().map(|start| start.records.engine.clock.now());
        Self { run, state, last_error: None }
    }

    /// Like [`Self::send`], but outlasts an outage that the lock would survive.
    pub(super) async fn send_with_retries(&mut self) -> Result<bool> {
        let Some((start, ended)) = self.run.start.clone().zip(self.run.ended) else { return Ok(true) };
        let job = &start.job;
        let mut retries = EndRetries::new(job, ended, self.state);
        loop {
            match self.send().await {
                Ok(is_written) => {
                    job.notify_of_recovery(job.outage_log());
                    return Ok(is_written);
                }
                Err(error) => {
                    self.last_error = Some(error.clone());
                    retries.pause_after(error).await?;
                }
            }
        }
    }

    /// Tries once. Returns `false` if the record is no longer that of this run.
    pub(super) async fn send(&self) -> Result<bool> {
        let Some((start, mut record)) = self.run.start.as_ref().zip(self.run.to_record(self.state)) else {
            return Ok(true);
        };

        // If the server has lost the record, this write makes a new one. The interval would start again with it, and
        // could skip the next run. A failure or an outage is a reason to look first.
        let has_interval = start.job.at_least.is_some();
        let reads_first = match self.state {
            State::Failed => true,
            State::Succeeded => has_interval && self.last_error.is_some(),
            State::Running | State::Withdrawn => false,
        };
        if reads_first {
            let true_age = start.records.engine.clock.now().since(start.time);
            let stored_age = match start.records.read().await {
                Ok(Some(stored)) if stored.version.token == self.run.token => stored.age,
                Ok(_) if self.state == State::Failed => return Ok(false),
                Ok(_) => Duration::ZERO,
                Err(error) if error.is_outage() => return Err(error),
                // The write replaces an unreadable record, or reports why it can't.
                Err(_) => true_age,
            };
            let missing_age = true_age.saturating_sub(stored_age);
            if has_interval && missing_age > AGE_TOLERANCE {
                record.value = with_earlier_start(&record.value, missing_age);
            }
        }

        start.records.write(record).await
    }
}

impl Job {
    /// Returns how long the backend must keep the record.
    pub(super) fn record_lifetime(&self, history: &History, schedule: Option<&RecordedSchedule>) -> Duration {
        let has_ticks = self.tick.is_some() || history.runs_with_ticks().next().is_some();
        let usual = if has_ticks { TICK_LIFETIME } else { RECORD_LIFETIME };
        let for_schedule = schedule.map_or(Duration::ZERO, |schedule| schedule.keep);
        let for_first_run = history.first_due.as_ref().map_or(Duration::ZERO, |first_due| first_due.keep);
        usual.max(self.recorded_interval(history).unwrap_or_default()).max(for_schedule).max(for_first_run)
    }

    /// Returns the interval for this run's record. A run without one, such as a backfill, keeps that of the others.
    fn recorded_interval(&self, history: &History) -> Option<Duration> {
        self.at_least.or(history.interval.filter(|_| !history.is_retired))
    }

    /// Describes this process for the record.
    pub(super) fn owner(&self) -> String {
        let pid = self.owner_pid.unwrap_or_else(std::process::id);
        crate::labels::describe_pid(pid, self.mutex.engine().labels.as_str())
    }
}

/// The recorded state of a run. The discriminant is the record's revision, so a later variant overrides an earlier one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Running,
    Succeeded,
    Failed,
    /// The start may have been recorded, but the work never began.
    Withdrawn,
}
