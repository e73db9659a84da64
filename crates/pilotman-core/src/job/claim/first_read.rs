//! The read before the first attempt of a job with `at_least` and `skip_if_held`, and without a tick.
//!
//! Such a job takes any holder for a run. If a machine held the lock only to find out that it must skip, one that
//! arrives just after the interval would skip too, and nobody would run.

use super::{JobClaim, NoRun};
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
        // A recent run must not hide a bad option.
        self.job.mutex.fenced()?.0.prepare()?;
        // The interval counts back from the arrival, so the login belongs to the time waited.
        Records::new(&self.job.mutex, RecordKind::Job)?.connect().await?;
        let waited = self.waited();
        self.needs_first_read = false;

        let (record, history) = match read_history(&self.job.mutex).await {
            Ok(read) => read,
            Err(error) => {
                // The attempt has the rules for retries and for a quarantine.
                tracing::debug!(%error, "a job can't read its record before its attempt");
                return Ok(());
            }
        };
        if !history.last.as_ref().is_some_and(|last| self.is_within_interval(last, waited)) {
            self.old_record = record;
        } else if let Err(NoRun::Recent(run)) = self.judge(record.as_ref(), &history, waited)? {
            // A run that looks in progress may have crashed. Only the lock can tell.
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
