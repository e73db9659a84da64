//! Keeps a job from giving way to a holder that does another application's work.

use super::{JobClaim, MissCause, NoRun};
use crate::job::status::read_history;
use crate::{JobState, Result, logs, neighbours};

impl JobClaim {
    /// Fails if `no_run` is due to a holder of another database or schema. `no_run` comes from `confirm_refusal`.
    pub async fn check_holder(&self, no_run: &NoRun) -> Result<()> {
        let is_due_to_holder = match no_run {
            NoRun::Held(..) => true,
            // Any holder makes a crashed run look running.
            NoRun::Recent(run) => run.is_in_progress(),
            NoRun::Missed(_, cause, _) => matches!(cause, MissCause::LockHeld),
        };
        if !is_due_to_holder {
            return Ok(());
        }
        let mutex = &self.job.mutex;
        neighbours::check_skip_for_holder(mutex).await?;

        // A job with a tick has judged the record already. One with an interval may have skipped without doing so.
        if self.job.tick.is_some() || !self.job.has_record() || neighbours::own_schema(mutex).is_none() {
            return Ok(());
        }
        match Box::pin(read_history(mutex)).await {
            Ok((_, history)) => match history.last.filter(|last| last.state == JobState::Running) {
                Some(run) => neighbours::check_skip_for_run(mutex, &run),
                None => Ok(()),
            },
            Err(error) => {
                logs::debug!(%error, "can't tell whether the job's holder has another schema");
                Ok(())
            }
        }
    }
}
