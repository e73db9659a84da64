//! Why ticks were missed, and the error that says so.

use std::fmt;
use std::time::Duration;

use super::Job;
use crate::error::spell_duration;
use crate::{Error, ErrorKind};

/// Why a tick has not run.
#[derive(Debug, Clone)]
pub enum MissCause {
    /// Others held the lock until the wait ended, and none of them ran the tick.
    LockHeld,
    /// The start would have come later than this after the due time.
    TooLate(Duration),
    /// This process was still working on an earlier run.
    LongRun,
}

impl fmt::Display for MissCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LockHeld => f.write_str("others kept the lock"),
            Self::TooLate(limit) => write!(f, "it could not start within {} of its due time", spell_duration(*limit)),
            Self::LongRun => f.write_str("the run before it took too long"),
        }
    }
}

impl Job {
    /// Returns the error that a caller gets for a missed tick.
    pub(super) fn missed(&self, tick: &str, cause: &MissCause) -> Error {
        let error = Error::new(ErrorKind::TimedOut, format!("the tick {tick} was missed, because {cause}"));
        let error = error.with_lock(self.mutex.name());
        match cause {
            MissCause::LockHeld => error.with_advice("check whether an earlier run hangs"),
            _ => error,
        }
    }
}
