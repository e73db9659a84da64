//! How the library acquires a job's lock and starts its run. The [`JobClaim`] makes the decisions.

use std::future::{pending, ready};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use super::{Job, JobClaim, JobOutcome, JobRun, JobStart, JobState};
use crate::backend::RecordKind;
use crate::clock::{Sleep, Time};
use crate::engine::closed_during_wait;
use crate::primitives::records::{Records, mutex_holders};
use crate::primitives::shutdown::Shutdown;
use crate::select::{Either, either};
use crate::{Error, ErrorKind, Guard, Result};

/// The pause between attempts while too many nodes of a quorum are quarantined.
const QUARANTINE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The result of [`Job::begin`].
pub(crate) enum BeginOutcome<T> {
    Skipped(JobOutcome<T>),
    Running(Guard, JobRun),
}

impl Job {
    /// Lets `signal` end the wait for the lock, and shorten the retries of requests.
    pub(crate) fn with_shutdown(self, signal: impl Future<Output = ()> + Send + 'static) -> Self {
        Self { shutdown: Some(Arc::new(Shutdown::new(signal))), ..self }
    }

    /// Completes with `Cancelled` at the shutdown signal, or with `Closed` once the locks are closed.
    pub(super) async fn interrupted(&self) -> Error {
        let engine = self.mutex.engine();
        let shutdown = async {
            match &self.shutdown {
                Some(shutdown) => shutdown.requested().await,
                None => pending().await,
            }
        };
        match either(pin!(shutdown), pin!(engine.closed())).await {
            Either::First(()) => Error::new(ErrorKind::Cancelled, "the wait was cancelled"),
            Either::Second(()) => closed_during_wait().with_lock(self.mutex.name()).with_backend(engine.kind),
        }
    }

    pub(super) fn is_interrupted(&self) -> bool {
        self.mutex.engine().is_closed() || self.shutdown.as_ref().is_some_and(|shutdown| shutdown.is_requested())
    }

    /// Acquires the lock. Returns `None` if the job stops waiting for its holder.
    async fn acquire(&self, claim: &mut JobClaim) -> Result<Option<Guard>> {
        let lock = if self.has_record() {
            // Fail before acquiring the lock if the backend can't store records.
            &Records::new(&self.mutex, RecordKind::Job).and_then(|_| self.mutex.fenced())?.0
        } else {
            &*self.mutex
        };
        let queue = || async move { lock.acquire().await.map(Some) };
        if !self.skip_if_held && self.tick.is_none() {
            return queue().await;
        }
        loop {
            match lock.attempt_in_turn().await {
                Err(error) if error.is_quarantine() => {}
                Ok(None) if self.tick.is_some() => break,
                // Only a wait retries an unreachable backend.
                Err(error) if !self.skip_if_held && lock.should_retry(&error) => break,
                result => return result,
            }
            Sleep::new(self.mutex.engine().clock.clone(), QUARANTINE_POLL_INTERVAL).await;
        }
        claim.wait(Time::NEVER, ready(()), queue).await
    }

    /// Acquires the lock and records the start, or returns the reason for skipping the job. An interruption ends only
    /// the wait for the lock: a job that holds it goes on, because the other machines skip for it.
    pub(crate) async fn begin<T>(&self) -> Result<BeginOutcome<T>> {
        let job = self.for_run()?;
        job.begin_with(&mut JobClaim::new(job.clone())).await
    }

    pub(super) async fn begin_with<T>(&self, claim: &mut JobClaim) -> Result<BeginOutcome<T>> {
        let begun = self.try_until_decided(claim).await;
        if begun.is_ok() {
            let engine = self.mutex.engine();
            engine.outage_log.note_success(engine.clock.now(), self.mutex.name());
        }
        match &begun {
            Ok(BeginOutcome::Skipped(_)) => self.metrics().count("skipped"),
            Err(error) if error.kind() == ErrorKind::TimedOut => self.metrics().count("missed"),
            _ => {}
        }
        begun
    }

    async fn try_until_decided<T>(&self, claim: &mut JobClaim) -> Result<BeginOutcome<T>> {
        let (result, guard) = loop {
            let acquired = match either(pin!(self.interrupted()), pin!(self.acquire(claim))).await {
                Either::First(error) => break (Err(error), None),
                Either::Second(acquired) => acquired,
            };
            let (error, guard) = match acquired {
                Ok(Some(guard)) => match claim.start(&guard).await {
                    Ok(JobStart::Started(run)) => return Ok(BeginOutcome::Running(guard, run)),
                    Ok(JobStart::Recent(last)) => break (Ok(last), Some(guard)),
                    Err(error) => (error, Some(guard)),
                },
                Ok(None) => match claim.confirm_refusal(Time::ZERO).await {
                    Ok(Some(last)) if !matches!(last.state, JobState::Running | JobState::Unfinished) => {
                        break (Ok(last), None);
                    }
                    Ok(_) => {
                        let holders = mutex_holders(&self.mutex, RecordKind::Job).await;
                        let holder = holders.ok().and_then(|all| all.into_iter().next());
                        return Ok(BeginOutcome::Skipped(JobOutcome::SkippedHeld(holder)));
                    }
                    Err(error) => (error, None),
                },
                Err(error) => (error, None),
            };
            let pause = match claim.pause_after(error).await {
                Ok(pause) => pause,
                Err(error) => break (Err(error), guard),
            };
            drop(guard);
            Sleep::new(self.mutex.engine().clock.clone(), pause).await;
        };
        if result.is_err() {
            claim.withdraw_or_log().await;
        }
        if let Some(guard) = guard {
            // No work ran, so a loss doesn't matter.
            let _ = guard.release_after_work().await;
        }
        result.map(|last| BeginOutcome::Skipped(JobOutcome::SkippedRecent(last)))
    }
}
