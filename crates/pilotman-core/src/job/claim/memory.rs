//! What a replica remembers of its tick, in case the server forgets it.

use crate::backend::Record;
use crate::clock::Time;
use crate::job::JobNotice;
use crate::job::history::History;
use crate::{Job, JobState, LastRun};

/// What the record has shown so far. A scheduler passes it from each claim of a due time to the next.
#[derive(Debug, Clone, Default)]
pub(in crate::job) struct TickMemory {
    seen: Option<SeenRun>,
    /// The last crash that was logged.
    crash: Option<LastRun>,
}

#[derive(Debug, Clone)]
struct SeenRun {
    run: LastRun,
    /// The token of the record that showed the run.
    token: u64,
    time: Time,
}

impl TickMemory {
    /// Returns the run of `tick`. If the record has shown one before and no longer does, the server has lost its data.
    /// The work may have been done, so that run counts as crashed, unless its end was seen.
    pub(super) fn run_of(
        &mut self,
        tick: &str,
        record: Option<&Record>,
        history: &History,
        now: Time,
    ) -> Option<LastRun> {
        let token = record.map_or(0, |record| record.version.token);
        if let Some(run) = history.run_of(tick) {
            self.seen = Some(SeenRun { run: run.clone(), token, time: now });
            return Some(run.clone());
        }

        let seen = self.seen.as_ref()?;
        // A withdrawal frees the tick, unless it is older than the run that was seen. A server that has gone back to a
        // snapshot can show such a one, and the work would then run twice.
        if history.is_withdrawn && token >= seen.token {
            self.seen = None;
            return None;
        }

        let mut run = seen.run.clone();
        run.ago = run.ago.saturating_add(now.since(seen.time));
        if run.succeeded.is_none() {
            run.state = JobState::Crashed;
        }
        Some(run)
    }

    /// Returns whether the record has shown a run of the tick.
    #[cfg(feature = "schedule")]
    pub(in crate::job) fn has_seen_run(&self) -> bool {
        self.seen.is_some()
    }

    /// Logs `run` once, if it has crashed. Its own process could not.
    pub(super) fn log_crash(&mut self, job: &Job, run: &LastRun) {
        let is_logged =
            self.crash.as_ref().is_some_and(|crash| crash.tick == run.tick && crash.attempts == run.attempts);
        if run.state == JobState::Crashed && !is_logged {
            job.notify(JobNotice::Crash(run.clone()));
            self.crash = Some(run.clone());
        }
    }
}
