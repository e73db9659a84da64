//! Why a run doesn't start: it is skipped, or its tick is missed.

use std::fmt;
use std::time::Duration;

use super::{Job, JobOutcome, LastRun};
use crate::backend::Holder;
use crate::error::spell_duration;
use crate::{Error, ErrorKind, Result};

/// What a step towards a run returns, unless it fails: what the next step needs, or why there is no run.
pub(crate) type Decision<T> = Result<T, NoRun>;

/// Why a run doesn't start here.
#[derive(Debug)]
pub enum NoRun {
    /// The job is skipped for this run: that of its tick, or one within the interval.
    Recent(LastRun),
    /// The job is skipped for this holder and its run, as far as those are known.
    Held(Option<Box<Holder>>, Option<LastRun>),
    /// These ticks have run nowhere so far. The error reports them with their cause.
    Missed(Ticks, MissCause, Error),
}

impl NoRun {
    /// Returns the result of [`Job::run`].
    pub(crate) fn into_outcome<T>(self) -> Result<JobOutcome<T>> {
        match self {
            Self::Recent(last) => Ok(JobOutcome::SkippedRecent(last)),
            Self::Held(holder, _) => Ok(JobOutcome::SkippedHeld(holder.map(|holder| *holder))),
            Self::Missed(.., error) => Err(error),
        }
    }

    /// Returns the run for which a job that has the lock is skipped, or fails for a missed tick.
    pub fn into_recent_run(self) -> Result<LastRun> {
        match self {
            Self::Recent(last) => Ok(last),
            Self::Held(..) => unreachable!("only a refusal leads to another holder"),
            Self::Missed(.., error) => Err(error),
        }
    }
}

/// Why a tick has not run.
#[derive(Debug, Clone)]
pub enum MissCause {
    /// Others held the lock until the wait ended, and none of them had started the tick by then.
    LockHeld,
    /// The start would have come later than this after the due time.
    TooLate(Duration),
    /// This process was still working on an earlier run.
    LongRun,
    /// A later due time had started first.
    Overtaken,
    /// Requests failed. This is the last error.
    Backend(Error),
    /// The scheduler's caller could not begin the work, and withdrew the start.
    Withdrawn,
    /// The job got another schedule while the tick was waiting.
    Rescheduled,
    /// The time passed without an error.
    Delayed,
}

impl MissCause {
    /// Returns who may start the tick after this machine has given it up.
    fn late_starter(&self) -> Option<&'static str> {
        match self {
            Self::LockHeld => Some("the holder"),
            Self::Rescheduled => Some("a machine with the old schedule"),
            _ => None,
        }
    }

    /// Returns the words after "because".
    pub(super) fn explain(&self, ticks: &Ticks) -> String {
        match self {
            Self::LockHeld => "others kept the lock".into(),
            Self::TooLate(limit) => format!("it could not start within {} of its due time", spell_duration(*limit)),
            Self::LongRun if ticks.count == 1 => "the run before it took too long".into(),
            Self::LongRun => "the run before them took too long".into(),
            Self::Overtaken => "a later one had already started".into(),
            Self::Backend(error) if error.is_quarantine() => "the backend was in quarantine".into(),
            Self::Backend(_) => "the backend could not serve the job".into(),
            Self::Withdrawn => "the work could not be started".into(),
            Self::Rescheduled => "the schedule changed before it could start".into(),
            Self::Delayed => "a pause, a slow answer or a step of the clock held the scheduler up".into(),
        }
    }
}

/// One tick, or several that follow each other in a schedule.
#[derive(Debug, Clone)]
pub struct Ticks {
    /// The earliest.
    pub first: String,
    /// The latest.
    pub last: String,
    /// Their number. If there are thousands, it is an estimate.
    pub count: u64,
}

impl Ticks {
    pub(super) fn one(tick: &str) -> Self {
        Self { first: tick.to_owned(), last: tick.to_owned(), count: 1 }
    }
}

impl fmt::Display for Ticks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self { first, count: 1, .. } => write!(f, "the tick {first}"),
            Self { first, last, count } => write!(f, "the {count} ticks from {first} to {last}"),
        }
    }
}

impl Job {
    /// Returns the error that a caller gets for missed ticks.
    pub(super) fn missed(&self, ticks: &Ticks, cause: &MissCause) -> Error {
        let verb = if ticks.count == 1 { "was" } else { "were" };
        let reason = cause.explain(ticks);
        let message = match cause.late_starter() {
            Some(other) => {
                let pronoun = if ticks.count == 1 { "it" } else { "one" };
                format!("{ticks} {verb} missed here, because {reason}; {other} may still start {pronoun}")
            }
            None => format!("{ticks} {verb} missed, because {reason}"),
        };
        let error = Error::new(ErrorKind::TimedOut, message).with_lock(self.mutex.name());
        match cause {
            MissCause::LockHeld => error.with_advice("check whether an earlier run hangs"),
            MissCause::Backend(source) => error.with_source(source.clone()),
            _ => error,
        }
    }
}
