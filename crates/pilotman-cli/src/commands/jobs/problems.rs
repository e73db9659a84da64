//! Decides which jobs an alert names.

use std::time::{Duration, SystemTime};

use pilotman::unstable::{JobStatusExt, LastRunExt, ScheduleExt};
use pilotman::{JobState, JobStatus, LastRun, Schedule};

use crate::args::Jobs;
use crate::output::records::describe_ago;
use crate::text::{escape, format_duration, printable};

pub(super) const DEFAULT_GRACE: Duration = Duration::from_secs(5 * 60);

/// What is expected of each job.
#[derive(Clone, Copy)]
pub(super) enum Rule {
    /// It follows its schedule. If it has none, its last run hasn't failed, and if the jobs `are_named`, it has run.
    Check { grace: Duration, are_named: bool },
    /// It has succeeded within this time.
    MaxAge(Duration),
}

impl Rule {
    pub(super) fn of(args: &Jobs, grace: Duration) -> Option<Self> {
        let check = Self::Check { grace, are_named: !args.names.is_empty() };
        args.max_age.map(Self::MaxAge).or((args.check || args.prometheus).then_some(check))
    }

    /// Returns the rest of a sentence that begins with the job's name, or `None` if the job is fine.
    pub(super) fn problem(self, job: &JobStatus, now: SystemTime) -> Option<String> {
        let problem = match self {
            _ if job.is_retired => return None,
            Self::MaxAge(max_age) if job.last_success.is_some_and(|ago| ago <= max_age) => return None,
            // A deploy of a new job is no alert.
            Self::MaxAge(_) if job.awaits_first_run() && matches!(job.overdue(DEFAULT_GRACE, now), Ok(None)) => {
                return None;
            }
            Self::MaxAge(max_age) => format!("has not succeeded within {}", format_duration(max_age)),
            Self::Check { are_named, .. } if job.schedule.is_none() => {
                let Some(last) = &job.last_run else { return are_named.then(|| "has never run".into()) };
                if !matches!(last.state, JobState::Failed | JobState::Crashed) {
                    return None;
                }
                format!("has {} in its last run; it {}", last.state.as_str(), describe_run(last))
            }
            Self::Check { grace, .. } => match job.overdue(grace, now) {
                Ok(due) => describe_overdue(job, &Schedule::tick(due?)),
                Err(error) => return Some(format!("can't be checked: {}", escape(&error.to_string()))),
            },
        };
        Some(format!("{problem}; last success: {}", job.last_success.map_or("none on record".into(), describe_ago)))
    }
}

/// Says what has become of the due time `tick`.
fn describe_overdue(job: &JobStatus, tick: &str) -> String {
    // The record has the details only of the last run, and a job that runs often has had several since `tick`.
    let is_due_since =
        |run: &&LastRun| run.tick.as_deref().is_some_and(|its| its >= tick && Schedule::due_of(its).is_some());
    let reason = match job.runs().find(is_due_since) {
        None => "it never started".to_owned(),
        Some(run) if run.tick.as_deref() == Some(tick) => format!("it {}", describe_run(run)),
        Some(run) => format!("the latest run {}", describe_run(run)),
    };
    format!("is overdue: the run due at {tick} has not succeeded; {reason}")
}

/// Includes the status and the machine, as far as they are on record.
fn describe_run(run: &LastRun) -> String {
    let status = run.exit_status.map(|status| format!(" with status {status}")).unwrap_or_default();
    let machine = run.host().map(|host| format!(" on {}", printable(&host))).unwrap_or_default();
    match run.state {
        JobState::Failed => format!("failed{status}{machine}"),
        JobState::Crashed => format!("crashed{machine}, without recording its end"),
        // Any other success would have ended the alert.
        JobState::Succeeded => "is dated in the future".to_owned(),
        _ => format!("is running{machine}, after a run that did not succeed"),
    }
}
