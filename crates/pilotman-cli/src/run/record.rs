//! Stores the start and end of a scheduled run or leadership term in the backend.

use pilotman::{JobRun, JobStart, LastRun, Locks, Result, Term};

use super::hold::Hold;
use super::plan::Plan;

/// What the backend has on record while the command runs.
#[derive(Debug, Default)]
pub(super) enum Record {
    #[default]
    Nothing,
    Job(JobRun),
    Term(Term),
}

impl Record {
    /// Records the start. The inner `Err` is the previous run, which is so recent that the job is skipped.
    ///
    /// `pid` is that of the wrapper: once the guardian has exited, readers can't find the wrapper from the guardian's.
    pub(super) async fn begin(plan: &Plan, locks: &Locks, hold: &Hold, pid: u32) -> Result<Result<Self, LastRun>> {
        Ok(match (hold, &plan.leader_value, plan.args.at_least) {
            (Hold::Fenced(guard), Some(value), _) => {
                Ok(Self::Term(locks.election(guard.name()).lead(guard, value).await?))
            }
            (Hold::Fenced(guard), None, Some(interval)) => {
                let job = locks.mutex(guard.name()).job().at_least(interval).owner_pid(pid);
                let job = if plan.args.retry_failed { job.retry_failed() } else { job };
                match job.start(guard).await? {
                    JobStart::Started(run) => Ok(Self::Job(run)),
                    JobStart::Recent(last) => Err(last),
                }
            }
            _ => Ok(Self::Nothing),
        })
    }

    /// Records the end. `None` means that the command never started, so that the next scheduled run isn't skipped.
    pub(super) async fn end(&self, succeeded: Option<bool>) -> Result<()> {
        match (self, succeeded) {
            (Self::Nothing, _) => {}
            (Self::Job(run), None) => run.clone().withdraw().await?,
            (Self::Job(run), Some(succeeded)) => run.clone().finish(succeeded).await?,
            (Self::Term(term), _) => term.withdraw().await,
        }
        Ok(())
    }
}
