//! Elections for code without `async`.

use std::ops::ControlFlow;

use super::*;
use crate::Leader;

impl_deref!(Term, Leadership);

/// The blocking form of [`crate::Election`].
///
/// ```
/// # use pilotman_core as pilotman;
/// # fn main() -> pilotman::Result<()> {
/// # let locks = pilotman::blocking::Locks::memory();
/// use std::ops::ControlFlow;
/// use std::time::Duration;
///
/// locks.election("scheduler").run("10.0.0.5:8080", |term| {
///     while !term.stopping_within(Duration::from_millis(100)) {
///         println!("scheduling, with token {}", term.token());
/// #       return ControlFlow::Break(());
///     }
///     ControlFlow::<()>::Continue(())
/// })?;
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

    /// Campaigns repeatedly and runs `work` during each term as leader, until the work returns [`ControlFlow::Break`].
    ///
    /// The work can't be interrupted. It should call [`Term::stopping_within`] between steps, and stop when that
    /// returns `true`. Otherwise this behaves like [`crate::Election::run`].
    ///
    /// # Errors
    ///
    /// Any error of [`crate::Election::run`], or `Cancelled` if the cancel token is cancelled.
    pub fn run<T>(&self, value: impl Into<String> + Send, mut work: impl FnMut(Term) -> ControlFlow<T>) -> Result<T> {
        let value = value.into();
        let mut backoff_factor = 1;
        loop {
            let leadership = wait(self.cancel.as_ref(), self.inner.campaign_with_retries(&value))?;
            let began = leadership.clock().now();
            let flow = work(Term(leadership.term(), self.clone()));
            block_on(leadership.resign_or_log());
            match flow {
                ControlFlow::Break(output) => return Ok(output),
                ControlFlow::Continue(()) => {
                    backoff_factor = wait(self.cancel.as_ref(), async {
                        Ok(self.inner.pause_after_term(began, backoff_factor).await)
                    })?;
                }
            }
        }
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
