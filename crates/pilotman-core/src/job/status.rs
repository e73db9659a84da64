//! What an operator asks about jobs: how the last run went, and when one last succeeded.

use std::fmt;
use std::time::Duration;

use super::Job;
use super::history::{History, looks_named};
use crate::backend::{Holder, Record, RecordKind};
use crate::error::printable_name;
use crate::records::{Records, mutex_holders};
use crate::{Mutex, Result, logs};

/// How far a run of a [`Job`] has got.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum JobState {
    /// The run has recorded no end, and holds the lock. A dead process holds it until its lease ends.
    Running,
    /// The run has succeeded.
    Succeeded,
    /// The run has failed, has reached its time limit, or has lost its lock.
    Failed,
    /// The run has recorded no end, and no longer holds the lock.
    Crashed,
    /// The run has recorded no end, and the lock's holder is unknown.
    Unfinished,
}

impl JobState {
    /// Returns the stable lower-case name.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::Crashed => "crashed",
            Self::Unfinished => "unfinished",
        }
    }
}

/// The last run of a [`Job`], or of one of its ticks.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LastRun {
    /// The process that ran the job, such as `pid 4711 on web-1`. For an earlier tick, it is
    /// `another process on web-1`, or `another process` if the machine is not on record.
    pub owner: String,
    /// The time since the job acquired the lock, by the server's clock, or on etcd by the clients'.
    pub ago: Duration,
    /// Whether the job succeeded, or `None` if it is running, was killed or could not record its outcome.
    pub succeeded: Option<bool>,
    /// How far the run has got.
    pub state: JobState,
    /// The run's [tick](Job::tick).
    pub tick: Option<String>,
    /// How long the run took, if that is on record.
    pub duration: Option<Duration>,
    /// The exit status, if the `pilotman` command has recorded the end.
    pub exit_status: Option<u32>,
    /// The number of attempts so far: 1, and one more each time that a run was [repeated](Job::retry_failed).
    pub attempts: u32,
    /// The schema that the URL of the run's client has selected, if that is on record.
    pub(crate) schema: Option<Box<str>>,
    /// Whether the user has named the tick. Only such a tick goes into a page when it leaves the record.
    pub(super) is_named: bool,
}

impl LastRun {
    pub(super) fn new(state: JobState, owner: &str, ago: Duration, tick: Option<&str>) -> Self {
        let succeeded = matches!(state, JobState::Succeeded | JobState::Failed).then(|| state == JobState::Succeeded);
        let owner = owner.to_owned();
        Self {
            owner,
            ago,
            succeeded,
            state,
            tick: tick.map(str::to_owned),
            duration: None,
            exit_status: None,
            attempts: 1,
            schema: None,
            is_named: tick.is_some_and(looks_named),
        }
    }

    /// Returns whether the run may still hold its lock.
    pub(super) fn is_in_progress(&self) -> bool {
        matches!(self.state, JobState::Running | JobState::Unfinished)
    }
}

impl fmt::Display for LastRun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.tick, self.state) {
            (Some(tick), state) => {
                let verb = if matches!(state, JobState::Running | JobState::Unfinished) { "is" } else { "has" };
                write!(f, "the tick {} {verb} {}; it started", printable_name(tick), state.as_str())?;
            }
            (None, JobState::Succeeded) => f.write_str("the job ran")?,
            (None, JobState::Failed) => f.write_str("the job failed")?,
            (None, _) => f.write_str("the job started an unfinished run")?,
        }
        match self.ago {
            Duration::MAX => write!(f, " at an unknown time ({})", printable_name(&self.owner)),
            ago => write!(f, " {} s ago ({})", ago.as_secs(), printable_name(&self.owner)),
        }
    }
}

/// What is on record about a [`Job`]. A time is `Duration::MAX` if its run is dated in the future.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobStatus {
    /// The name of the job's mutex. In a list, it is the physical name if the backend knows no other.
    pub name: String,
    /// The last run whose start was not withdrawn.
    pub last_run: Option<LastRun>,
    /// The time since the last successful run ended, by the server's clock, or on etcd by the clients'.
    pub last_success: Option<Duration>,
    /// The schedule of the last run that had one, or of the scheduler that awaits the first run. It names its time
    /// zone, and `Schedule` parses this text.
    pub schedule: Option<String>,
    /// Whether `pilotman jobs --forget` has retired the job since its last run, and no scheduler has started since.
    pub is_retired: bool,
    pub(super) history: History,
}

impl JobStatus {
    pub(super) fn new(name: String, history: History) -> Self {
        let expected = history.first_due.as_ref().map(|first_due| &first_due.schedule);
        let schedule = expected.or(history.schedule.as_ref().map(|schedule| &schedule.text)).cloned();
        let is_retired = history.is_retired && expected.is_none();
        let last_success = history.last_success;
        Self { name, last_run: history.last.clone(), last_success, schedule, is_retired, history }
    }
}

impl Job {
    /// Returns the last run and the last success, on any machine. Unlike [`last_run`](Self::last_run), it tells a
    /// running job from a crashed one, and looks past a withdrawn start.
    ///
    /// Database sessions and ZooKeeper show no tokens. There, a crashed run looks running while anybody holds its lock.
    ///
    /// # Errors
    ///
    /// `Unsupported` on a backend without records, or another error of the backend.
    ///
    /// # Cost
    ///
    /// One [`last_run`](Self::last_run), and up to two more requests if the run has recorded no end.
    pub async fn status(&self) -> Result<JobStatus> {
        Ok(JobStatus::new(self.mutex.name().to_owned(), read_history(&self.mutex).await?.1))
    }
}

impl History {
    /// Says what has become of the last run, unless it has recorded its end.
    pub(super) fn with_unfinished_as(mut self, state: JobState) -> Self {
        if let Some(last) = self.last.as_mut().filter(|last| last.succeeded.is_none()) {
            last.state = state;
        }
        self
    }
}

/// Reads a job's record without holding its lock.
pub(super) async fn read_history(mutex: &Mutex) -> Result<(Option<Record>, History)> {
    let records = Records::new(mutex, RecordKind::Job)?;
    let mut record = records.read().await?;
    loop {
        let history = History::of(record.as_ref());
        let is_unfinished = !history.is_withdrawn && history.last.as_ref().is_some_and(|last| last.succeeded.is_none());
        let Some(start) = record.as_ref().filter(|_| is_unfinished) else {
            return Ok((record, history.with_unfinished_as(JobState::Crashed)));
        };

        let is_local = mutex.engine().capabilities.local;
        let state = match mutex_holders(mutex, RecordKind::Job).await {
            Ok(holders) if holders.iter().any(|holder| may_have_written(holder, start, is_local)) => JobState::Running,
            // The run may have recorded its end and released the lock between the read and the query for the holders.
            // Without a second read, that would look like a crash.
            Ok(_) => match records.read().await? {
                Some(again) if again.version == start.version => JobState::Crashed,
                later => {
                    record = later;
                    continue;
                }
            },
            Err(error) if error.is_outage() => return Err(records.add_context(error)),
            Err(error) => {
                logs::debug!(%error, "can't tell whether an unfinished run holds its lock");
                JobState::Unfinished
            }
        };

        return Ok((record, history.with_unfinished_as(state)));
    }
}

fn may_have_written(holder: &Holder, record: &Record, is_local: bool) -> bool {
    // Only on one machine do the hold and the record share a clock.
    let held = holder.since.filter(|_| is_local && record.age != Duration::MAX).and_then(|since| since.elapsed().ok());
    match holder.token {
        // A node of a quorum may still show a lower token than the one that the holder uses.
        Some(token) => token <= record.version.token,
        None => held.is_none_or(|held| held + Duration::from_secs(1) >= record.age),
    }
}
