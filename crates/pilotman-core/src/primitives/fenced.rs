//! Locks whose guards always have a fencing token.

use std::future::Future;
use std::ops::Deref;
use std::time::Duration;

use super::guard::{Guard, Held};
use super::{Lock, run};
use crate::{Fence, Release, Result};

/// A lock whose guards always have a fencing token: a number that increases with each holder.
///
/// The protected resource remembers the greatest token that it has seen, and refuses smaller ones. This stops a holder
/// that does not know yet that it has lost the lock.
///
/// ```
/// # use pilotman_core as pilotman;
/// # async fn example() -> pilotman::Result<()> {
/// # let locks = pilotman::Locks::memory();
/// let mutex = locks.mutex("report").fenced()?;
/// let first = mutex.acquire().await?;
/// let token = first.token(); // send it with each write
/// first.release().await?;
///
/// assert!(mutex.acquire().await?.token() > token);
/// # Ok(())
/// # }
/// # pollster::block_on(example()).unwrap();
/// ```
#[derive(Debug, Clone)]
pub struct Fenced(pub(crate) Lock);

impl Fenced {
    /// The lock's name.
    pub fn name(&self) -> &str {
        self.0.name()
    }

    /// See [`Lock::try_acquire`].
    ///
    /// # Cost
    ///
    /// One [`Lock::try_acquire`], plus a durable write on backends that create a token only when asked.
    pub async fn try_acquire(&self) -> Result<Option<FencedGuard>> {
        Ok(self.0.try_acquire().await?.map(FencedGuard))
    }

    /// See [`Lock::try_acquire_for`].
    ///
    /// # Cost
    ///
    /// One [`Self::try_acquire`], plus the wait.
    pub async fn try_acquire_for(&self, limit: Duration) -> Result<Option<FencedGuard>> {
        Ok(self.0.try_acquire_for(limit).await?.map(FencedGuard))
    }

    /// See [`Lock::acquire`].
    ///
    /// # Cost
    ///
    /// One [`Lock::acquire`], plus a durable write on backends that create a token only when asked.
    pub async fn acquire(&self) -> Result<FencedGuard> {
        Ok(FencedGuard(self.0.acquire().await?))
    }

    /// See [`Lock::acquire_timeout`].
    pub async fn acquire_timeout(&self, limit: Duration) -> Result<FencedGuard> {
        Ok(FencedGuard(self.0.acquire_timeout(limit).await?))
    }

    /// See [`Lock::run`].
    ///
    /// # Cost
    ///
    /// One [`Self::acquire`] and one release.
    pub async fn run<F, Fut, T>(&self, work: F) -> Result<T>
    where
        F: FnOnce(Held) -> Fut,
        Fut: Future<Output = T>,
    {
        run::run(self.acquire().await?.0, work).await
    }
}

/// A [`Guard`] that has a fencing token.
#[derive(Debug)]
#[must_use = "the lock is released as soon as the guard is dropped"]
pub struct FencedGuard(pub(crate) Guard);

impl FencedGuard {
    /// The fencing token.
    pub fn token(&self) -> u64 {
        // The engine guarantees a token if one was requested. The fallback, zero, is older than any real token.
        self.0.token().unwrap_or_default()
    }

    /// Returns the fencing token as a [`Fence`], to send to the protected resource with each write.
    pub fn fence(&self) -> Fence {
        self.0.held().fence_with_token(self.token())
    }

    /// See [`Guard::release`].
    pub async fn release(self) -> Result<Release> {
        self.0.release().await
    }

    /// See [`Guard::finish`].
    pub async fn finish(self) -> Result<()> {
        self.0.finish().await
    }

    /// Returns the plain guard.
    pub fn into_guard(self) -> Guard {
        self.0
    }
}

impl Deref for FencedGuard {
    type Target = Guard;

    fn deref(&self) -> &Guard {
        &self.0
    }
}
