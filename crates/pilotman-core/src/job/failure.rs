//! The errors for work that has not succeeded, in this call or in an earlier run of its tick.

use super::{Job, JobClaim, JobError, JobState, LastRun};
use crate::backend::{BackendError, Effect};
use crate::error::spell_duration;
use crate::{Error, ErrorKind, Result};

impl Job {
    /// Returns the error for work that has failed. Its kind is never that of `cause`, even if that is an error of this
    /// library: a caller that retries outages would repeat the work.
    pub(crate) fn failed(&self, cause: JobError) -> Error {
        self.add_context(Error::new(ErrorKind::Failed, "the job failed").with_boxed_source(cause))
    }

    /// Returns the error for work that has reached its time limit.
    pub(crate) fn overran(&self) -> Error {
        let limit = spell_duration(self.at_most.unwrap_or_default());
        let error = Error::new(ErrorKind::Overran, "the job took longer than allowed")
            .with_advice(format!("check whether the work hangs, or raise at_most, which is {limit}"));
        self.add_context(error)
    }

    /// Fails if skipping for `run` would make a tick look done that has not succeeded.
    pub(super) fn check_skip_for(&self, claim: &JobClaim, run: &LastRun) -> Result<()> {
        let has_failed = matches!(run.state, JobState::Failed | JobState::Crashed);
        // A caller with `skip_if_held` doesn't wait for the tick's result, so it can't rely on a success.
        if self.skip_if_held || !has_failed || !claim.is_run_of_tick(run) {
            return Ok(());
        }
        let advice = if self.retry_failed {
            format!("correct the cause, and then use a new tick or raise max_attempts above {}", run.attempts)
        } else {
            "correct the cause, and then use a new tick, or add retry_failed if the work is safe to repeat".into()
        };
        let error = Error::new(ErrorKind::Failed, format!("the job is not repeated, because {run}"));
        Err(self.add_context(error.with_advice(advice).with_effect(Effect::none_if(claim.starts.is_empty()))))
    }

    pub(super) fn add_context(&self, error: Error) -> Error {
        error.with_lock(self.mutex.name()).with_backend(self.mutex.engine().kind)
    }
}
