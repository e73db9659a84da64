//! Decides whether a run that has ended is repeated, and when.
//!
//! The record counts the attempts, so all replicas share one limit and one back-off, and a crash resets neither.

use std::time::Duration;

use super::{Job, JobState, LastRun};

const FIRST_BACKOFF: Duration = Duration::from_secs(1);
const LONGEST_BACKOFF: Duration = Duration::from_secs(5 * 60);

/// Returns the pause after this many attempts. It doubles with each.
pub(super) fn backoff(attempts: u32) -> Duration {
    let factor = 2_u32.saturating_pow(attempts.saturating_sub(1));
    FIRST_BACKOFF.saturating_mul(factor).min(LONGEST_BACKOFF)
}

impl LastRun {
    /// Returns the time since the run ended. Nobody knows when a run has crashed, so that counts from its start.
    pub(super) fn since_end(&self) -> Duration {
        self.ago.saturating_sub(self.duration.unwrap_or_default())
    }
}

impl Job {
    /// Returns whether another attempt may follow this many that have not succeeded.
    pub(super) fn retries_after(&self, attempts: u32) -> bool {
        self.retry_failed && self.max_attempts.is_none_or(|most| attempts < most)
    }

    /// Returns whether this job may repeat `run` now.
    pub(super) fn may_repeat(&self, run: &LastRun) -> bool {
        match run.state {
            JobState::Running | JobState::Unfinished => false,
            _ if self.force => true,
            JobState::Succeeded => false,
            JobState::Failed | JobState::Crashed => self.retries_after(run.attempts) && self.has_backed_off(run),
        }
    }

    fn has_backed_off(&self, run: &LastRun) -> bool {
        // A scheduler sleeps for the whole pause by its own clock. The server's clock may show less of it.
        !self.in_scheduler || run.since_end() >= backoff(run.attempts) / 2
    }
}
