//! The read before the first attempt of a job with `at_least` and `skip_if_held`, and without a tick.
//!
//! Such a job takes any holder for a run. If a machine held the lock only to find out that it must skip, one that
//! arrives just after the interval would skip too, and nobody would run.

use super::{History, JobClaim, NoRun};
use crate::Result;
use crate::backend::{Record, RecordKind};
use crate::job::status::read_history;
use crate::records::Records;

impl JobClaim {
    /// Makes `attempt`, unless the record already gives a reason to skip. Then it returns `None`, like a refusal.
    #[allow(clippy::future_not_send, reason = "the command's attempt is not Send")]
    pub(crate) async fn attempt<T>(&mut self, attempt: impl Future<Output = Result<Option<T>>>) -> Result<Option<T>> {
        if self.needs_first_read {
            Box::pin(self.read_first()).await?;
        }
        if self.is_skipped() { Ok(None) } else { attempt.await }
    }

    async fn read_first(&mut self) -> Result<()> {
        // A recent run must hide neither a bad option nor a holder in this process. The attempt reports both at once.
        if self.job.mutex.fenced()?.0.lock_queue()?.contention().is_held_here() {
            self.needs_first_read = false;
            return Ok(());
        }
        // The interval counts back from the arrival, so the login belongs to the time waited.
        let records = Records::new(&self.job.mutex, RecordKind::Job)?;
        records.connect().await?;
        self.needs_first_read = false;

        if let Err(error) = self.judge_first_read(&records).await {
            // The attempt has the rules for retries and for a quarantine.
            tracing::debug!(%error, "a job can't read its record before its attempt");
        }
        Ok(())
    }

    async fn judge_first_read(&mut self, records: &Records) -> Result<()> {
        // A share of the interval, because an error that is harmless for a daily job could repeat a frequent one.
        let margin = self.job.at_least.unwrap_or_default() / 10;
        let waited = self.waited();
        let mut record = records.read().await?;
        let mut history = History::of(record.as_ref());
        let Some(last) = &history.last else { return Ok(()) };

        if !self.is_within_interval(last.ago, waited) {
            // A run ages while the read waits in a queue. After a slow read, even one that has begun since the arrival
            // can look old, and must not be repeated.
            let is_sure = !self.is_within_interval(last.ago.saturating_add(margin), self.waited());
            self.old_record = record.filter(|_| is_sure);
            return Ok(());
        }
        if last.is_in_progress() {
            // It takes more requests to tell a crash from a run. That pays only if the interval is about to end.
            if self.is_within_interval(last.ago.saturating_add(margin), waited) {
                return Ok(());
            }
            (record, history) = read_history(&self.job.mutex).await?;
        }
        if let Err(NoRun::Recent(run)) = self.judge(record.as_ref(), &history, waited)? {
            self.skipped_for = Some(run).filter(|run| !run.is_in_progress());
        }
        Ok(())
    }

    /// Returns whether the first read has found this very record outside the interval. A later read must agree,
    /// although its timing differs, because the others skip for this job's hold.
    pub(super) fn is_known_as_old(&self, record: &Record) -> bool {
        // A server that has lost its data may issue a token twice, so compare the text too.
        self.old_record.as_ref().is_some_and(|old| old.version == record.version && old.value == record.value)
    }
}
