//! Takes one run of a job from its first attempt to its recorded start, which may need several holds.

use std::time::Duration;

use super::retries::{END_TIMEOUTS, StartRetries};
use super::{Job, JobRun, JobStart, LastRun, State};
use crate::backend::{Record, RecordKind};
use crate::clock::Sleep;
use crate::primitives::election::newer_record_error;
use crate::primitives::records::Records;
use crate::{Error, ErrorKind, Guard, Result};

const FUTURE_RUN_WARNING: &str =
    "the job's last run is dated in the future and was ignored; check the clock of the server that stores it";

/// What one run of a job remembers between its attempts. Not part of the stable API.
///
/// The library and the command acquire the lock in their own ways, and leave each decision to this type. A grant goes
/// to `start`, a refusal to `confirm_refusal`, and any error to `pause_after`. A caller that gives up calls `withdraw`.
#[doc(hidden)]
#[derive(Debug)]
pub struct JobClaim {
    job: Job,
    retries: StartRetries,
    /// Why the last hold was lost.
    loss: Option<Error>,
    /// The starts that may be on record, oldest first.
    starts: Vec<JobRun>,
}

impl JobClaim {
    /// Begins a run. Sends nothing.
    pub fn new(job: Job) -> Self {
        Self { retries: StartRetries::new(job.mutex.engine()), job, loss: None, starts: Vec::new() }
    }

    /// Records the start, unless the job ran recently. Repeats its requests only while `guard` is held.
    pub async fn start(&mut self, guard: &Guard) -> Result<JobStart> {
        self.retries.note_grant();
        loop {
            let error = match self.try_start(guard).await {
                Err(error) if error.is_outage() => error,
                result => return result,
            };
            guard.ensure_held()?;
            let pause = self.pause_after(error)?;
            Sleep::new(self.job.mutex.engine().clock.clone(), pause).await;
        }
    }

    async fn try_start(&mut self, guard: &Guard) -> Result<JobStart> {
        let (token, pid) = (guard.token().unwrap_or_default(), self.job.owner_pid.unwrap_or_else(std::process::id));
        let Some(at_least) = self.job.at_least else {
            return guard.ensure_held().map(|()| JobStart::Started(JobRun { record: None, token, pid, warning: None }));
        };
        let records = Records::new(&self.job.mutex, RecordKind::Job)?;
        let record = records.read().await?;
        let warning = record.as_ref().filter(|record| record.age == Duration::MAX).map(|_| FUTURE_RUN_WARNING);
        if let Some(warning) = warning {
            tracing::warn!(lock.name = guard.name(), lock.backend = guard.backend_kind(), "{warning}");
        }
        if let Some(record) = record.filter(|record| record.age < at_least && self.is_other_run(record)) {
            let last = LastRun::parse(&record.value, record.age);
            if last.succeeded == Some(true) || !self.job.retry_failed {
                return Ok(JobStart::Recent(last));
            }
        }
        guard.ensure_held()?;
        let run = JobRun { record: Some((records, at_least)), token, pid, warning };
        // Remember the start first, because the caller may drop this future.
        self.starts.push(run.clone());
        let written = run.write(State::Running).await;
        if written.as_ref().map_or_else(Error::has_no_effect, |is_written| !is_written) {
            self.starts.pop();
        }
        let is_written = written?;
        guard.ensure_held()?;
        if !is_written {
            self.retries.give_up();
            return Err(newer_record_error(token).with_lock(guard.name()));
        }
        Ok(JobStart::Started(run))
    }

    /// Returns whether the record shows a run, and not a withdrawn start or a start of this claim.
    fn is_other_run(&self, record: &Record) -> bool {
        // A server that has lost its data may issue a token twice, so compare the owner too.
        let mut own = self.starts.iter().filter_map(|run| run.to_record(State::Running));
        !record.value.starts_with(State::Withdrawn.as_str())
            && !own.any(|own| own.version == record.version && own.value == record.value)
    }

    /// Fails if a refusal is no reason to skip the job. While this job's start may be on record, the holder may be a
    /// machine that skips for it. Then only the record of a later run counts.
    pub async fn confirm_refusal(&self) -> Result<()> {
        let Some((loss, own)) = self.loss.as_ref().zip(self.starts.last()) else { return Ok(()) };
        match Records::new(&self.job.mutex, RecordKind::Job)?.read().await? {
            Some(record) if record.version.token > own.token && self.is_other_run(&record) => Ok(()),
            _ => Err(loss.clone()),
        }
    }

    /// Returns the pause before the next attempt, or the error if it is final.
    pub fn pause_after(&mut self, error: Error) -> Result<Duration> {
        if error.kind() == ErrorKind::Lost {
            self.loss = Some(error.clone());
        }
        match self.retries.pause_after(&error) {
            Some(pause) => {
                tracing::debug!(%error, "the job can't start yet; trying again");
                Ok(pause)
            }
            None if self.starts.is_empty() => Err(error),
            None => Err(error.may_have_taken_effect()),
        }
    }

    /// Withdraws a start that may be on record, so that the next run isn't skipped. That also works if the start
    /// reaches the server later.
    pub async fn withdraw(&self) -> Result<()> {
        match self.starts.last() {
            Some(run) => run.clone().withdraw().await,
            None => Ok(()),
        }
    }

    pub(super) async fn withdraw_or_log(&self) {
        if let Err(error) = self.withdraw().await {
            tracing::warn!(%error, "the job did not start, but may count as an unfinished run");
        }
    }

    /// Returns how long to wait for a silent server after the run. `None` if the job has no record or no server.
    pub fn end_timeout(&self) -> Option<Duration> {
        let mutex = &self.job.mutex;
        self.job.at_least.filter(|_| mutex.engine().adapter.has_outages).map(|_| mutex.record_timeout() * END_TIMEOUTS)
    }
}
