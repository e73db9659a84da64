//! What the command needs from jobs and their records.

use std::sync::mpsc::Sender;
#[cfg(feature = "schedule")]
use std::time::{Duration, SystemTime};

use super::{Job, JobNotice, JobStatus, LastRun};
use crate::Result;

/// The command's methods of [`Job`].
pub trait JobExt: Sized {
    /// Also sends each notice to `listener`, with the name of the job.
    #[must_use]
    fn with_listener(self, listener: Sender<(String, JobNotice)>) -> Self;

    /// Like [`Job::tick`], for `--once-per`. A period never comes back, so it needs no page.
    #[must_use]
    fn period(self, tick: impl Into<String>) -> Self;

    /// Lets the job run whatever runs have ended before, for `--force`.
    #[must_use]
    fn force(self) -> Self;

    /// Gives a job with a schedule the tick of a start at `time`.
    #[cfg(feature = "schedule")]
    fn due_at(self, time: SystemTime) -> Result<Self>;

    /// Marks the job's record as retired, until its next run. Returns `false` if the job has no record. Fails with
    /// `TimedOut` if its lock is held.
    fn retire(&self) -> impl Future<Output = Result<bool>> + Send;

    /// Fails if `tick` is invalid. The command asks before it locks.
    fn check_tick(tick: &str) -> Result<()>;
}

impl JobExt for Job {
    fn with_listener(self, listener: Sender<(String, JobNotice)>) -> Self {
        Self { listener: Some(listener), ..self }
    }

    fn period(self, tick: impl Into<String>) -> Self {
        Self { is_period: true, ..self.tick(tick) }
    }

    fn force(self) -> Self {
        Self { force: true, ..self }
    }

    #[cfg(feature = "schedule")]
    fn due_at(self, time: SystemTime) -> Result<Self> {
        self.with_due_time(time)
    }

    async fn retire(&self) -> Result<bool> {
        self.mark_retired().await
    }

    fn check_tick(tick: &str) -> Result<()> {
        Self::validate_tick(tick)
    }
}

/// The command's methods of [`JobStatus`].
pub trait JobStatusExt {
    /// Returns the last run and the ticks before it that the record holds, newest first.
    fn runs(&self) -> impl Iterator<Item = &LastRun>;

    /// Returns whether a scheduler has recorded the job's schedule, and no run has followed it yet.
    fn awaits_first_run(&self) -> bool;

    /// Returns the latest due time that is at least `grace` ago, unless its run or a later one has succeeded, or is
    /// running and didn't follow a failure. Fails if the recorded schedule can't be read here.
    #[cfg(feature = "schedule")]
    fn overdue(&self, grace: Duration, now: SystemTime) -> Result<Option<SystemTime>>;
}

impl JobStatusExt for JobStatus {
    fn runs(&self) -> impl Iterator<Item = &LastRun> {
        self.history.last.iter().chain(&self.history.earlier)
    }

    fn awaits_first_run(&self) -> bool {
        self.history.first_due.is_some()
    }

    #[cfg(feature = "schedule")]
    fn overdue(&self, grace: Duration, now: SystemTime) -> Result<Option<SystemTime>> {
        self.find_overdue(grace, now)
    }
}

/// The command's method of [`LastRun`].
pub trait LastRunExt {
    /// Returns the machine of the run, if that is on record.
    fn host(&self) -> Option<String>;
}

impl LastRunExt for LastRun {
    fn host(&self) -> Option<String> {
        // The owner begins with `pid 4711` or `another process`.
        let mut words = self.owner.split(' ');
        match std::array::from_fn(|_| words.next()) {
            [Some("pid" | "another"), Some(_), Some("on"), Some(host)] => Some(host.to_owned()),
            _ => None,
        }
    }
}
