//! Decides which jobs an alert names.

use std::time::{Duration, SystemTime};

use pilotman::{JobState, JobStatus, Schedule};

use crate::args::Jobs;
use crate::duration::format_duration;
use crate::events::printable;
use crate::records::describe_ago;

const DEFAULT_GRACE: Duration = Duration::from_secs(5 * 60);

/// What is expected of each job.
#[derive(Clone, Copy)]
pub(super) enum Rule {
    /// It follows its schedule. If it has none, its last run hasn't failed. If the jobs `are_named`, it has run.
    Check { grace: Duration, are_named: bool },
    /// It has succeeded within this time.
    MaxAge(Duration),
}

impl Rule {
    pub(super) fn of(args: &Jobs) -> Option<Self> {
        let check = Self::Check { grace: args.grace.unwrap_or(DEFAULT_GRACE), are_named: !args.names.is_empty() };
        args.max_age.map(Self::MaxAge).or((args.check || args.prometheus).then_some(check))
    }

    /// Returns the rest of a sentence that begins with the job's name, or `None` if the job is fine.
    pub(super) fn problem(self, job: &JobStatus, now: SystemTime) -> Option<String> {
        let problem = match self {
            _ if job.is_retired => return None,
            Self::MaxAge(max_age) if job.last_success.is_some_and(|ago| ago <= max_age) => return None,
            Self::MaxAge(max_age) => format!("has not succeeded within {}", format_duration(max_age)),
            Self::Check { grace, are_named } => {
                let Some(last) = &job.last_run else { return are_named.then(|| "has never run".into()) };
                match job.overdue(grace, now) {
                    Ok(Some(due)) => format!("is overdue: the run due at {} has not succeeded", Schedule::tick(due)),
                    Ok(None)
                        if job.schedule.is_none() && matches!(last.state, JobState::Failed | JobState::Crashed) =>
                    {
                        format!("has {} in its last run", last.state.as_str())
                    }
                    Ok(None) => return None,
                    Err(error) => return Some(format!("can't be checked: {}", printable(&error.to_string()))),
                }
            }
        };
        Some(format!("{problem}; last success: {}", job.last_success.map_or("none on record".into(), describe_ago)))
    }
}
