//! Elections for code without `async`.

use std::ops::ControlFlow;

use super::*;
use crate::{Leader, TermReturn};

impl_deref!(Term, Leadership);

/// The blocking form of [`crate::Election`].
///
/// ```
/// # use pilotman_core as pilotman;
/// # fn main() -> pilotman::Result<()> {
/// # let locks = pilotman::blocking::Locks::memory();
/// use std::time::Duration;
///
/// let shutdown = pilotman::blocking::CancelToken::new(); // cancel it when the program gets a signal
/// let mut candidate = locks.election("scheduler").with_cancel(&shutdown).candidate("10.0.0.5:8080");
/// while let Some(leadership) = candidate.next_term()? {
///     leadership.run(|term| {
///         while !term.stopping_within(Duration::from_millis(100)) {
///             println!("scheduling, with token {}", term.token());
/// #           shutdown.cancel();
///         }
///     });
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Election {
    inner: crate::Election,
    cancel: Option<CancelToken>,
}

impl Election {
    pub(super) fn new(inner: crate::Election) -> Self {
        Self { inner, cancel: None }
    }

    name_and_cancel_methods!();
    setters!(Election: lease(lease: Duration), pause(pause: Duration), health(check: impl Fn() -> bool + Send + Sync + 'static));

    /// See [`crate::Election::campaign`].
    ///
    /// # Errors
    ///
    /// Any error of [`crate::Election::campaign`], or `Cancelled` if the cancel token is cancelled.
    pub fn campaign(&self, value: impl Into<String> + Send) -> Result<Leadership> {
        wait(self.cancel.as_ref(), self.inner.campaign(value)).map(|won| Leadership(won, self.clone()))
    }

    /// See [`crate::Election::try_campaign_for`].
    ///
    /// # Errors
    ///
    /// Any error of [`crate::Election::campaign`], or `Cancelled` if the cancel token is cancelled.
    pub fn try_campaign_for(&self, value: impl Into<String> + Send, limit: Duration) -> Result<Option<Leadership>> {
        Ok(wait(self.cancel.as_ref(), self.inner.try_campaign_for(value, limit))?
            .map(|won| Leadership(won, self.clone())))
    }

    /// See [`crate::Election::lead`].
    pub fn lead(&self, guard: &FencedGuard, value: impl Into<String> + Send) -> Result<Term> {
        block_on(self.inner.lead(&guard.0, value)).map(|term| Term(term, self.clone()))
    }

    /// Returns a candidate that campaigns term after term with `value`; see [`crate::Election::candidate`]. Its
    /// shutdown signal is the cancel token passed to [`with_cancel`](Self::with_cancel).
    pub fn candidate(&self, value: impl Into<String>) -> Candidate {
        let cancel = self.cancel.clone().unwrap_or_default();
        Candidate(self.inner.candidate(value, async move { cancel.cancelled().await }), self.clone())
    }

    /// Campaigns repeatedly and runs `work` during each term as leader, until the work returns [`ControlFlow::Break`].
    ///
    /// The work can't be interrupted. It should call [`Term::stopping_within`] between steps, and stop when that
    /// returns `true`. Otherwise this behaves like [`crate::Election::run`].
    ///
    /// # Errors
    ///
    /// Any error of [`crate::Election::run`], or `Cancelled` if the cancel token is cancelled.
    pub fn run<T>(&self, value: impl Into<String> + Send, mut work: impl FnMut(Term) -> ControlFlow<T>) -> Result<T> {
        let mut candidate = self.candidate(value);
        while let Some(leadership) = candidate.next_term()? {
            let returned = work(leadership.term());
            block_on(leadership.0.resign_or_log());
            if let ControlFlow::Break(done) = returned {
                return Ok(done);
            }
        }
        Err(cancelled())
    }

    /// See [`crate::Election::leader`].
    pub fn leader(&self) -> Result<Option<Leader>> {
        block_on(self.inner.leader())
    }

    /// See [`crate::Election::observe`].
    pub fn observe(&self) -> Observer {
        Observer { inner: self.inner.observe(), cancel: self.cancel.clone() }
    }
}

/// The blocking form of [`crate::Candidate`].
#[derive(Debug)]
pub struct Candidate(crate::Candidate, Election);

impl Candidate {
    /// See [`crate::Candidate::status`].
    pub fn status(&self) -> LeaderStatus {
        LeaderStatus(self.0.status())
    }

    /// Waits until this process leads. Returns `None` once the cancel token is cancelled.
    ///
    /// # Errors
    ///
    /// Any error of [`crate::Candidate::next_term`].
    pub fn next_term(&mut self) -> Result<Option<Leadership>> {
        Ok(block_on(self.0.next_term())?.map(|won| Leadership(won, self.1.clone())))
    }
}

/// The blocking form of [`crate::LeaderStatus`].
#[derive(Debug, Clone)]
pub struct LeaderStatus(crate::LeaderStatus);

impl LeaderStatus {
    /// See [`crate::LeaderStatus::is_leader`].
    pub fn is_leader(&self) -> bool {
        self.0.is_leader()
    }

    /// See [`crate::LeaderStatus::changed`].
    pub fn changed(&mut self) -> Option<bool> {
        block_on(self.0.changed())
    }
}

/// The blocking form of [`crate::Observer`].
#[derive(Debug)]
pub struct Observer {
    inner: crate::Observer,
    cancel: Option<CancelToken>,
}

impl Observer {
    /// See [`crate::Observer::next`].
    ///
    /// # Errors
    ///
    /// Any error of [`crate::Observer::next`], or `Cancelled` if the election's cancel token is cancelled.
    #[expect(clippy::should_implement_trait, reason = "not an iterator: it never ends, even after an error")]
    pub fn next(&mut self) -> Result<Option<Leader>> {
        wait(self.cancel.as_ref(), self.inner.next())
    }
}

/// The blocking form of [`crate::Term`], to which it dereferences.
#[derive(Debug, Clone)]
pub struct Term(crate::Term, Election);

impl Term {
    /// Waits up to `limit`, and returns `true` as soon as the work must stop. A zero `limit` checks without waiting.
    ///
    /// The work must stop when the lock is lost or about to be lost, the [health check](Election::health) fails, or the
    /// cancel token passed to [`Election::with_cancel`] is cancelled.
    pub fn stopping_within(&self, limit: Duration) -> bool {
        let Self(term, Election { inner, cancel }) = self;
        let ends_within_limit = async { Ok(within(&term.clock(), limit, inner.term_over(term)).await.is_some()) };
        term.ensure_held().is_err() || wait(cancel.as_ref(), ends_within_limit).unwrap_or(true)
    }

    /// See [`crate::Term::proclaim`].
    pub fn proclaim(&self, value: impl Into<String> + Send) -> Result<()> {
        block_on(self.0.proclaim(value))
    }

    /// See [`crate::Term::withdraw`].
    pub fn withdraw(&self) {
        block_on(self.0.withdraw());
    }
}

/// The blocking form of [`crate::Leadership`], to which it dereferences.
#[derive(Debug)]
#[must_use = "the process resigns as soon as this is dropped"]
pub struct Leadership(crate::Leadership, Election);

impl Leadership {
    /// Runs `work`, resigns, and returns the work's result. The work can't be interrupted. It should call
    /// [`Term::stopping_within`] between steps, and stop when that returns `true`.
    ///
    /// # Errors
    ///
    /// The work's own error, if it [returns a `Result`](TermReturn). That error is also logged as a warning, so a loop
    /// that should go on with the next term may ignore it.
    pub fn run<T: TermReturn>(self, work: impl FnOnce(Term) -> T) -> T {
        let done = work(self.term());
        self.0.log_failure(&done);
        block_on(self.0.resign_or_log());
        done
    }

    /// See [`crate::Leadership::resign`].
    pub fn resign(self) -> Result<Release> {
        block_on(self.0.resign())
    }

    /// Returns a cloneable handle to the term.
    pub fn term(&self) -> Term {
        Term(self.0.term(), self.1.clone())
    }

    /// See [`crate::Term::proclaim`].
    pub fn proclaim(&self, value: impl Into<String> + Send) -> Result<()> {
        self.term().proclaim(value)
    }
}
