//! The rule for the end of a run. The library, `pilotman run` and `pilotman cron` share it.

use std::time::Duration;

use super::run::{EndWrite, State};
use super::{Job, JobOutcome, JobRun};
use crate::clock::Time;
use crate::error::with_causes;
use crate::{Error, ErrorKind, Guard, Held, LossReason, Result, logs};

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
    pub(super) work: WorkEnd,
    pub(super) write: EndWrite,
    /// `None` if the lock was given up during the work.
    held: Option<Held>,
    pub(super) record: RecordState,
}

/// What has become of the last write of the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RecordState {
    /// The server may not have it.
    Unconfirmed,
    /// No other run has started since this one.
    Accepted,
    /// The record is no longer that of this run.
    Rejected {
        /// Whether the hold still seemed valid then.
        while_held: bool,
    },
    /// The server may not have it, and it won't be repeated.
    GivenUp,
}

impl RunEnd {
    /// Call this as soon as the work has ended. Sends nothing.
    pub fn new(mut run: JobRun, guard: Option<&Guard>, work: WorkEnd, exit_status: Option<u32>) -> Self {
        run.exit_status = exit_status;
        let state = if work == WorkEnd::Succeeded { State::Succeeded } else { State::Failed };
        Self { work, write: EndWrite::new(run, state), held: guard.map(Guard::held), record: RecordState::Unconfirmed }
    }

    /// Records how the work has ended.
    pub async fn record(&mut self) -> Result<()> {
        self.record = RecordState::Unconfirmed;
        self.record = if self.write.send_with_retries().await? {
            RecordState::Accepted
        } else {
            RecordState::Rejected { while_held: self.held.as_ref().is_some_and(|held| held.ensure_held().is_ok()) }
        };
        Ok(())
    }

    /// Returns the loss that fails the run. Call it right after the release, with the loss that that has `reported`.
    pub fn fatal_loss(&mut self, reported: Option<&LossReason>) -> Option<LossReason> {
        if self.work == WorkEnd::Lost || self.write.run.start.is_none() {
            return reported.cloned();
        }

        // Only a later holder can have replaced the record. That shows the loss even if the release got no answer.
        if self.work == WorkEnd::Succeeded && self.record == (RecordState::Rejected { while_held: true }) {
            return Some(reported.cloned().unwrap_or(LossReason::Gone));
        }

        let reason = reported?;
        let is_answer_late = self.held.as_ref().is_some_and(Held::has_lapsed_unnoticed);
        match (reason, self.record) {
            // The deadline was still ahead when the work ended.
            (LossReason::Expired | LossReason::HoldLimit, _) => return None,
            (LossReason::Gone | LossReason::SessionEnded, _) if is_answer_late => return None,
            // A session may have ended long before its client knows. Only the record shows that nobody else has run.
            (LossReason::SessionEnded, RecordState::Accepted) => return None,
            // Perhaps only the reply was lost. A correction would then overwrite a success that the server accepted.
            (LossReason::SessionEnded, RecordState::Unconfirmed) => self.record = RecordState::GivenUp,
            _ => {}
        }
        Some(reason.clone())
    }

    /// Fails the run as lost. Only a success needs to be corrected in the record.
    pub async fn record_loss(&mut self, exit_status: Option<u32>) -> Result<()> {
        let needs_correction = self.work == WorkEnd::Succeeded && self.record != RecordState::GivenUp;
        self.work = WorkEnd::Lost;
        if !needs_correction {
            return Ok(());
        }
        self.write.run.exit_status = exit_status;
        self.write.state = State::Failed;
        self.record().await
    }
}

impl Job {
    /// Records and counts the result of work that `began` at that time, and releases the lock.
    pub(crate) async fn end<T>(
        &self,
        run: JobRun,
        guard: Guard,
        worked: Result<T>,
        began: Time,
    ) -> (Result<JobOutcome<T>>, RunEnd) {
        let work = match worked {
            _ if guard.ensure_held().is_err() => WorkEnd::Lost,
            Ok(_) => WorkEnd::Succeeded,
            Err(_) => WorkEnd::Failed,
        };
        let mut end = RunEnd::new(run, Some(&guard), work, None);
        let clock = &self.mutex.engine().clock;
        let metrics = self.metrics();
        metrics.worked(clock.now().since(began));

        let result = self.record_and_release(&mut end, guard).await.and(worked);
        match result.as_ref().map_err(Error::kind) {
            Ok(_) => {
                metrics.count("succeeded");
                metrics.last_success(&**clock, Some(Duration::ZERO));
            }
            Err(ErrorKind::Overran) => metrics.count("overran"),
            Err(ErrorKind::Failed) => metrics.count("failed"),
            Err(_) => metrics.count("lost"),
        }
        (result.map(JobOutcome::Ran), end)
    }

    /// Fails only if the run counts as lost.
    async fn record_and_release(&self, end: &mut RunEnd, guard: Guard) -> Result<()> {
        if let Err(error) = end.record().await {
            logs::warn!(error = %with_causes(&error), "the end of a job could not be recorded, so the run counts as crashed");
        }

        let released = guard.release_after_work().await;
        let reported = released.err().map(|error| error.loss().cloned().unwrap_or(LossReason::Gone));
        let Some(reason) = end.fatal_loss(reported.as_ref()) else { return Ok(()) };

        if let Err(error) = end.record_loss(None).await {
            logs::warn!(error = %with_causes(&error), "the job lost its lock, but may still count as a successful run");
        }
        Err(self.add_context(Error::lost(reason)))
    }
}
