//! The rule for the end of a run. The library, `pilotman run` and `pilotman cron` share it.

use super::run::State;
use super::{Job, JobOutcome, JobRun};
use crate::clock::Time;
use crate::error::with_causes;
use crate::{Error, Guard, LossReason, Result};

/// How the work of a run has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WorkEnd {
    /// It has succeeded, and no loss of the lock was known by then.
    Succeeded,
    /// It has failed by itself.
    Failed,
    /// The lock was lost first.
    Lost,
}

/// Judges a run whose work has ended, and keeps its record in line with the verdict.
///
/// The callers release the lock in their own ways, so they take the steps themselves: [`record`](Self::record), the
/// release, and then [`record_loss`](Self::record_loss) if [`fatal_loss`](Self::fatal_loss) finds one.
#[derive(Debug)]
pub struct RunEnd {
    run: JobRun,
    work: WorkEnd,
}

impl RunEnd {
    /// Call this as soon as the work has ended. Sends nothing.
    pub fn new(mut run: JobRun, work: WorkEnd, exit_status: Option<u32>) -> Self {
        run.note_end();
        run.exit_status = exit_status;
        Self { run, work }
    }

    /// Records how the work has ended.
    pub async fn record(&mut self) -> Result<()> {
        let state = if self.work == WorkEnd::Succeeded { State::Succeeded } else { State::Failed };
        self.run.clone().record_end(state).await
    }

    /// Returns the loss that fails the run. `reported` is the one that the release has found.
    pub fn fatal_loss(&self, reported: Option<&LossReason>) -> Option<LossReason> {
        reported.cloned()
    }

    /// Fails the run as lost. Only a success needs to be corrected in the record.
    pub async fn record_loss(&mut self, exit_status: Option<u32>) -> Result<()> {
        let had_succeeded = self.work == WorkEnd::Succeeded;
        self.work = WorkEnd::Lost;
        if !had_succeeded {
            return Ok(());
        }
        self.run.exit_status = exit_status;
        self.record().await
    }
}

impl Job {
    /// Records and counts the outcome of work that `began` at that time, and releases the lock.
    pub(crate) async fn end<T>(
        &self,
        run: JobRun,
        guard: Guard,
        outcome: JobOutcome<T>,
        began: Time,
    ) -> Result<JobOutcome<T>> {
        let work = match outcome {
            _ if guard.ensure_held().is_err() => WorkEnd::Lost,
            JobOutcome::Ran(_) => WorkEnd::Succeeded,
            _ => WorkEnd::Failed,
        };
        let mut end = RunEnd::new(run, work, None);
        let clock = &self.mutex.engine().clock;
        let metrics = self.metrics();
        metrics.worked(clock.now().since(began));

        let result = self.record_and_release(&mut end, guard).await.map(|()| outcome);
        match &result {
            Ok(JobOutcome::Ran(_)) => {
                metrics.count("succeeded");
                metrics.last_success(&**clock, Some(std::time::Duration::ZERO));
            }
            Ok(JobOutcome::Overran(_)) => metrics.count("overran"),
            Ok(_) => metrics.count("failed"),
            Err(_) => metrics.count("lost"),
        }
        result
    }

    /// Fails only if the run counts as lost.
    async fn record_and_release(&self, end: &mut RunEnd, guard: Guard) -> Result<()> {
        if let Err(error) = end.record().await {
            tracing::warn!(error = %with_causes(&error), "the end of a job could not be recorded, so the run counts as crashed");
        }

        let released = guard.release_after_work().await;
        let reported = released.err().map(|error| error.loss().cloned().unwrap_or(LossReason::Gone));
        let Some(reason) = end.fatal_loss(reported.as_ref()) else { return Ok(()) };

        if let Err(error) = end.record_loss(None).await {
            tracing::warn!(error = %with_causes(&error), "the job lost its lock, but may still count as a successful run");
        }
        Err(Error::lost(reason).with_lock(self.mutex.name()).with_backend(self.mutex.engine().kind))
    }
}
