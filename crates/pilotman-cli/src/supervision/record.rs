//! Stores the start and end of a scheduled run or leadership term in the backend.

use std::pin::pin;
use std::time::Duration;

use pilotman::unstable::{JobClaim, JobExt, RunEnd, WorkEnd};
use pilotman::{Job, JobRun, LastRun, Locks, LossReason, Result, Term};

use super::client::Client;
use super::hold::Hold;
use super::plan::Plan;
use super::tick::Tick;
use crate::exit::{Code, Ending};
use crate::platform::now;
use crate::text::printable;

/// How long a write to a near server may take without a word. That leaves time to repeat one request.
const QUIET_TIME: Duration = Duration::from_secs(3);
/// Extra quiet time, in round trips. The write may have to log in on a new connection, and to create its table.
const QUIET_ROUND_TRIPS: u32 = 12;

/// What the backend has on record while the command runs.
#[derive(Debug, Default)]
pub(super) enum Record {
    #[default]
    Nothing,
    Job(JobRun),
    /// The same, once the command has ended.
    EndedJob(RunEnd),
    Term(Term),
}

/// Returns the job of a command that others skip for, or of a candidate that has only one round. A plain `run` has
/// none, and so ends at its first error.
///
/// `pid` is that of the wrapper: once the guardian has exited, readers can't find the wrapper from the guardian's.
pub(super) fn job(plan: &Plan, tick: Option<&Tick>, locks: &Locks, pid: u32) -> Result<Option<Job>> {
    let args = &plan.args;
    if !(args.skip_if_held || args.has_record() || plan.leader_value.is_some() && !plan.restarts) {
        return Ok(None);
    }
    let job = job_without_tick(plan, locks).owner_pid(pid);
    match tick {
        Some(tick) => tick.give_to(job).map(Some),
        None => Ok(Some(job)),
    }
}

pub(crate) fn job_without_tick(plan: &Plan, locks: &Locks) -> Job {
    let args = &plan.args;
    let mutex = locks.mutex(plan.request.shown());
    let job = if let Some(lease) = args.lease { mutex.lease(lease) } else { mutex }.job();
    let job = if let Some(limit) = args.start_within { job.start_within(limit) } else { job };
    let job = if args.skip_if_held { job.skip_if_held() } else { job };
    let job = if let Some(interval) = args.at_least { job.at_least(interval) } else { job };
    let job = if let Some(attempts) = args.max_attempts { job.max_attempts(attempts) } else { job };
    let job = if args.force { job.force() } else { job };
    if args.retry_failed { job.retry_failed() } else { job }
}

/// Returns the warning about a loss that has come too late to fail the run.
pub(crate) fn describe_harmless_loss(name: &str, reason: &LossReason) -> String {
    format!("the command of '{}' had already ended when {reason}", printable(name))
}

/// Awaits a write, which the library may repeat for a whole lease. Says `what` it records if that takes long.
pub(super) async fn explain_delay<T>(client: &Client<'_>, what: &str, write: impl Future<Output = T>) -> T {
    let mut write = pin!(write);
    let quiet_time = QUIET_TIME + client.locks.round_trip() * QUIET_ROUND_TRIPS;
    if let Some(done) = client.main_loop.within(now().after(quiet_time), write.as_mut()).await {
        return done;
    }
    client.reporter.warn(&format!("waiting for the backend to record {what}"));
    write.await
}

impl Record {
    /// Records the start. The inner `Err` is the earlier run for which the job is skipped.
    pub(super) async fn begin(
        plan: &Plan,
        locks: &Locks,
        hold: &Hold,
        claim: Option<&mut JobClaim>,
    ) -> Result<Result<Self, LastRun>> {
        if let Some((claim, guard)) = claim.zip(hold.guards().first()) {
            match claim.start(guard).await? {
                Ok(run) if plan.args.has_record() => return Ok(Ok(Self::Job(run))),
                Ok(_) => {}
                Err(no_run) => return no_run.into_recent_run().map(Err),
            }
        }
        Ok(Ok(match (hold, &plan.leader_value) {
            (Hold::Fenced(guard), Some(value)) => Self::Term(locks.election(guard.name()).lead(guard, value).await?),
            _ => Self::Nothing,
        }))
    }

    /// Notes how the command has ended. Only the first call counts.
    pub(super) fn note_end(&mut self, ending: Ending, hold: &Hold) {
        let Self::Job(run) = self else { return };
        let work = match ending {
            Ending::Child(0) => WorkEnd::Succeeded,
            _ if ending == Code::Lost.into() => WorkEnd::Lost,
            _ => WorkEnd::Failed,
        };
        *self = Self::EndedJob(RunEnd::new(run.clone(), hold.guards().first(), work, Some(ending.status())));
    }

    /// Writes the end. If the command never started, that withdraws the start, so that the next run isn't skipped.
    pub(super) async fn write_end(&mut self, claim: Option<&JobClaim>) -> Result<()> {
        match (self, claim) {
            (Self::Term(term), _) => term.withdraw().await,
            (Self::EndedJob(end), _) => end.record().await?,
            (_, Some(claim)) => claim.withdraw().await?,
            (_, None) => {}
        }
        Ok(())
    }

    /// Returns the loss that fails a command that has already ended. Without a job's record, any loss does.
    pub(crate) fn fatal_loss(&mut self, reported: Option<&LossReason>) -> Option<LossReason> {
        match self {
            Self::EndedJob(end) => end.fatal_loss(reported),
            _ => reported.cloned(),
        }
    }
}
