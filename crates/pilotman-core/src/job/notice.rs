//! What an operator should hear about a job, apart from the results of its runs.

use std::fmt;
use std::time::Duration;

use super::{Job, LastRun, MissCause, Ticks};
use crate::error::{spell_duration, with_causes};
use crate::outage_log::OutageLog;
use crate::{Error, logs};

/// Something that the library logs about a job. The command has a log of its own, and gets these values.
#[derive(Debug, Clone)]
pub enum JobNotice {
    /// The job can't start, and will try again.
    StartFails(Error),
    /// The job can't record the end of a run, and will try again.
    EndFails(Error),
    /// An outage of this length has ended.
    Recovered(Duration),
    /// The record shows a run that has crashed.
    Crash(LastRun),
    /// The job has given up, but its start may still be on record.
    NotWithdrawn(Error),
    /// A scheduler has found out at its start that it may not write the record.
    NotWritable(Error),
    /// The record doesn't fit this machine's schedule or clock. The text says how.
    Mismatch(String),
    /// A scheduler has not served these ticks, and they are older than what the record remembers.
    Forgotten(Ticks),
    /// A scheduler has not served these ticks, and stops before it could read the record again.
    Unchecked(Ticks, MissCause),
    /// A run has not ended in time for a later due time.
    Overrun {
        /// The due time of the run.
        tick: String,
        /// The one that can no longer start.
        next_tick: String,
    },
    /// A scheduler doesn't catch up on a due time from before its start.
    PassedOver {
        /// That due time.
        tick: String,
        /// The schedule, which is new.
        schedule: String,
        /// The due time after it.
        next_tick: String,
    },
    /// A job that is due skips for a holder that may have died. It would have had to wait this long to find out.
    HolderUnchecked(Duration),
}

impl JobNotice {
    /// Returns `false` for news that needs no action.
    pub fn is_warning(&self) -> bool {
        !matches!(self, Self::Recovered(_) | Self::Forgotten(_) | Self::PassedOver { .. })
    }

    /// Returns the ticks that may or may not have run.
    pub fn unknown_ticks(&self) -> Option<&Ticks> {
        match self {
            Self::Forgotten(ticks) | Self::Unchecked(ticks, _) => Some(ticks),
            _ => None,
        }
    }

    /// Returns the text of the error behind this notice, which its own text leaves out.
    pub fn error(&self) -> Option<String> {
        match self {
            Self::StartFails(error) | Self::EndFails(error) | Self::NotWithdrawn(error) | Self::NotWritable(error) => {
                Some(with_causes(error))
            }
            _ => None,
        }
    }
}

impl fmt::Display for JobNotice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::StartFails(error) if error.is_quarantine() => {
                f.write_str("a job waits for the end of the quorum's quarantine")
            }
            Self::StartFails(_) => f.write_str("a job can't start, and will try again"),
            Self::EndFails(_) => f.write_str("a job can't record its end, and will try again"),
            Self::Recovered(length) if length.as_secs() == 0 => {
                f.write_str("the backend serves jobs again, after less than a second")
            }
            Self::Recovered(length) => {
                let whole_seconds = Duration::from_secs(length.as_secs());
                write!(f, "the backend serves jobs again, after {}", spell_duration(whole_seconds))
            }
            Self::Crash(run) => write!(f, "found a crashed run: {run}"),
            Self::NotWithdrawn(_) => f.write_str("the job did not start, but may count as an unfinished run"),
            Self::NotWritable(_) => f.write_str("a scheduled job can't write its record, and won't run until it can"),
            Self::HolderUnchecked(needed) => write!(
                f,
                "the job is due, and the lock's holder has not started it; if that holder has died, the run is lost, \
                 so wait for more than {}, or set no limit",
                spell_duration(*needed)
            ),
            Self::Mismatch(text) => f.write_str(text),
            Self::Forgotten(ticks) => {
                write!(f, "can't tell whether {ticks} ran elsewhere, because the record doesn't go back that far")
            }
            Self::Unchecked(ticks, cause) => write!(
                f,
                "{ticks} did not run here, because {}; the scheduler stops, and can't tell what ran elsewhere",
                cause.explain(ticks)
            ),
            Self::Overrun { tick, next_tick } => write!(
                f,
                "the run of {tick} is still going, so the tick {next_tick} can no longer start; check whether it hangs"
            ),
            Self::PassedOver { tick, schedule, next_tick } => write!(
                f,
                "the due time {tick} is passed over, because the schedule '{schedule}' is new; the first run is due at \
                 {next_tick}"
            ),
        }
    }
}

impl Job {
    /// Logs `notice`, and sends it to the job's listener.
    pub(super) fn notify(&self, notice: JobNotice) {
        let name = self.mutex.name();
        let backend = self.mutex.engine().kind;
        if notice.is_warning() {
            let error = notice.error().map(logs::display);
            logs::warn!(lock.name = name, lock.backend = backend, error, "{notice}");
        } else {
            logs::info!(lock.name = name, lock.backend = backend, "{notice}");
        }
        if let Some(listener) = &self.listener {
            // A listener that is gone has lost its interest.
            let _ = listener.send((name.to_owned(), notice));
        }
    }

    /// Returns the log that all jobs of the backend share.
    pub(super) fn outage_log(&self) -> &OutageLog {
        &self.mutex.engine().outage_log
    }

    /// Reports an error after which the job tries again, unless `log` has had a warning recently.
    pub(super) fn notify_of_retry(&self, log: &OutageLog, notice: fn(Error) -> JobNotice, error: &Error) {
        let notice = notice(error.clone());
        if log.note_error(self.mutex.engine().clock.now(), error) {
            self.notify(notice);
        } else {
            logs::debug!(lock.name = self.mutex.name(), %error, "{notice}");
        }
    }

    /// Reports the end of the outage in `log`, if there is one.
    pub(super) fn notify_of_recovery(&self, log: &OutageLog) {
        if let Some(length) = log.note_success(self.mutex.engine().clock.now()) {
            self.notify(JobNotice::Recovered(length));
        }
    }
}
