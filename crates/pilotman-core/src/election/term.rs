//! One period of leadership.

use std::fmt;
use std::future::Future;
use std::ops::Deref;
use std::pin::pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex as SyncMutex};
use std::time::Duration;

use super::status::StatusGuard;
use super::{Election, TermReturn};
use crate::backend::{NewRecord, RecordVersion};
use crate::records::Records;
use crate::select::{Either, either};
use crate::shutdown::Shutdown;
use crate::sync::lock;
use crate::{Error, Fence, FencedGuard, Held, LossReason, Release, Result, logs, redact};

/// How long the record of a resignation is kept.
const TOMBSTONE_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);

/// A cloneable handle to a leader's term. Keeping it does not extend the term.
///
/// Dereferences to [`Held`].
#[derive(Clone)]
pub struct Term(Arc<Inner>);

struct Inner {
    held: Held,
    token: u64,
    records: Records,
    writes: AtomicU32,
    /// The latest value that the backend has accepted, and its revision.
    proclaimed: SyncMutex<(String, u32)>,
    shutdown: Option<Arc<Shutdown>>,
}

impl Term {
    pub(super) fn new(guard: &FencedGuard, records: Records, shutdown: Option<Arc<Shutdown>>) -> Self {
        let token = guard.token();
        let held = guard.held();
        Self(Arc::new(Inner {
            token,
            held,
            records,
            writes: AtomicU32::new(0),
            proclaimed: SyncMutex::default(),
            shutdown,
        }))
    }

    /// Completes when the work should stop: the [candidate's](Election::candidate) shutdown signal has arrived, or the
    /// lock is [lost or about to be](Held::stopping).
    ///
    /// After a shutdown signal, the term goes on until the work returns. After a loss, [`Leadership::run`] drops the
    /// work at once.
    pub async fn stopping(&self) {
        match &self.0.shutdown {
            Some(shutdown) => {
                either(pin!(shutdown.requested()), pin!(self.0.held.stopping())).await;
            }
            None => self.0.held.stopping().await,
        }
    }

    /// The fencing token of the term: greater than those of all terms before it.
    pub fn token(&self) -> u64 {
        self.0.token
    }

    /// Returns the term's fencing token as a [`Fence`], to send to the protected resource with each write.
    pub fn fence(&self) -> Fence {
        self.0.held.fence_with_token(self.0.token)
    }

    /// Returns the most recently proclaimed value.
    pub fn value(&self) -> String {
        lock(&self.0.proclaimed).0.clone()
    }

    /// Replaces the value that others read about the leader.
    ///
    /// # Errors
    ///
    /// `Lost` if the term is over, in which case nothing is written. `Misconfigured` for an invalid value, or an error
    /// of the backend.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the value may or may not be replaced.
    ///
    /// # Cost
    ///
    /// A round trip and a durable write.
    pub async fn proclaim(&self, value: impl Into<String> + Send) -> Result<()> {
        let value = value.into();
        Election::check_value(&value).map_err(|error| self.0.records.add_context(error))?;
        self.ensure_held()?;
        if self.write(value).await? {
            return Ok(());
        }
        match self.0.records.read().await? {
            // A concurrent `proclaim` in this term has already written a newer value.
            Some(record) if record.version.token == self.0.token && !record.value.is_empty() => Ok(()),
            _ => Err(self.0.records.add_context(Error::lost(LossReason::Gone))),
        }
    }

    /// Clears the proclaimed value. Call this just before releasing the guard, or others may see this leader until the
    /// next one proclaims its value. [`Leadership::resign`] calls this method for you.
    ///
    /// # Errors
    ///
    /// None. If the write fails, the next leader replaces the value.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the value may or may not be withdrawn.
    ///
    /// # Cost
    ///
    /// A durable write.
    pub async fn withdraw(&self) {
        if self.ensure_held().is_ok()
            && let Err(error) = self.write(String::new()).await
        {
            logs::debug!(%error, "can't clear the leader's record; the next leader will replace it");
        }
    }

    /// Writes the record. Returns `false` if the backend already has a newer version.
    pub(super) async fn write(&self, value: String) -> Result<bool> {
        self.write_with(&self.0.records, value).await
    }

    /// Like [`Self::write`], with the time limits of `records`.
    pub(super) async fn write_with(&self, records: &Records, value: String) -> Result<bool> {
        let revision = self.0.writes.fetch_add(1, Ordering::Relaxed).saturating_add(1);
        let version = RecordVersion { token: self.0.token, revision };
        // Keep the empty record for a while as a tombstone, which rejects late writes from earlier leaders.
        let keep = value.is_empty().then_some(TOMBSTONE_LIFETIME);
        let is_written = records.write(NewRecord { version, value: value.clone(), keep }).await?;
        let mut proclaimed = lock(&self.0.proclaimed);
        if is_written && revision > proclaimed.1 {
            *proclaimed = (value, revision);
        }
        Ok(is_written)
    }
}

impl Deref for Term {
    type Target = Held;

    fn deref(&self) -> &Held {
        &self.0.held
    }
}

impl fmt::Debug for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Term").field("held", &self.0.held).field("value", &self.value()).finish()
    }
}

/// A guard held by the current leader. Dropping it resigns in the background.
///
/// Dereferences to its [`Term`].
///
/// ```
/// # use pilotman_core as pilotman;
/// # async fn example() -> pilotman::Result<()> {
/// # let locks = pilotman::Locks::memory();
/// let leadership = locks.election("scheduler").campaign("starting").await?;
/// leadership.proclaim("10.0.0.5:8080").await?;
/// leadership.ensure_held()?; // an error if the term is over
/// leadership.resign().await?;
/// # Ok(())
/// # }
/// # pollster::block_on(example()).unwrap();
/// ```
#[derive(Debug)]
#[must_use = "the process resigns as soon as this is dropped"]
pub struct Leadership {
    /// Dropped before `guard`, so that this process stops showing as the leader before another one can lead.
    pub(super) status: Option<StatusGuard>,
    guard: FencedGuard,
    term: Term,
    election: Election,
}

impl Leadership {
    pub(super) fn new(guard: FencedGuard, term: Term, election: &Election) -> Self {
        Self { status: None, guard, term, election: election.clone() }
    }

    /// Runs `work` for the rest of the term, resigns, and returns the work's result.
    ///
    /// If the lock is lost or about to be, or the [health check](Election::health) fails, drops the work and returns
    /// `None`, or `Ok(None)` if the work returns a `Result`. A shutdown signal doesn't drop the work: it should await
    /// [`Term::stopping`], finish, and return.
    ///
    /// # Errors
    ///
    /// The work's own error, if it [returns a `Result`](TermReturn). That error is also logged as a warning, so a loop
    /// that should go on with the next term may ignore it.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops the work, and the process resigns. It also resigns if the work panics.
    ///
    /// # Cost
    ///
    /// One [`Self::resign`].
    pub async fn run<T, F, Fut>(self, work: F) -> T::Output
    where
        F: FnOnce(Term) -> Fut,
        Fut: Future<Output = T>,
        T: TermReturn,
    {
        let returned = self.do_work(work).await;
        if let Some(returned) = &returned {
            self.log_failure(returned);
        }
        self.resign_or_log().await;
        T::into_output(returned)
    }

    /// Returns `None` if the term ends before the work does.
    pub(super) async fn do_work<Fut: Future>(&self, work: impl FnOnce(Term) -> Fut) -> Option<Fut::Output> {
        // Poll `term_over` before the work, so that a process that lost the lock while suspended does no more work when
        // it resumes.
        match either(pin!(self.election.term_over(&self.term)), pin!(work(self.term()))).await {
            Either::First(()) => None,
            Either::Second(done) => Some(done),
        }
    }

    /// Call this before resigning. That is slow during an outage, and a caller that stops waiting drops the error.
    pub(crate) fn log_failure(&self, returned: &impl TermReturn) {
        let Some(error) = returned.failure() else { return };
        // With `#`, the errors of anyhow and eyre show their causes.
        let masked = || redact::mask_foreign(&format!("{error:#}"));
        logs::warn!(lock.name = self.election.name(), error = %masked(), "the leader's work has failed");
    }

    /// Returns a cloneable handle to the term.
    pub fn term(&self) -> Term {
        self.term.clone()
    }

    /// Ends the term, and returns whether the lock is known to have been lost.
    ///
    /// # Cancel safety
    ///
    /// The process resigns in the background even if the future is dropped.
    ///
    /// # Cost
    ///
    /// A durable write, and one [`Guard::release`](crate::Guard::release).
    pub async fn resign(self) -> Result<Release> {
        drop(self.status);
        self.term.withdraw().await;
        self.guard.release().await
    }

    pub(crate) async fn resign_or_log(self) {
        if let Err(error) = self.resign().await {
            logs::debug!(%error, "the release after a term failed; retrying in the background");
        }
    }
}

impl Deref for Leadership {
    type Target = Term;

    fn deref(&self) -> &Term {
        &self.term
    }
}
