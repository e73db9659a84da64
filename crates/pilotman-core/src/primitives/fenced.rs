//! Locks whose guards always have a fencing token.

use std::future::Future;
use std::ops::Deref;
use std::time::Duration;

use super::guard::{Guard, Held};
use super::{Lock, MultiGuard};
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
/// let first = mutex.run(async |held| held.fence()).await?; // send it with each write
/// let second = mutex.run(async |held| held.fence()).await?;
/// assert!(second.token() > first.token());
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

    /// Like [`Lock::run`], but the work gets a handle that always has a [fence](FencedHeld::fence).
    ///
    /// # Cost
    ///
    /// One [`Self::acquire`] and one release.
    pub async fn run<F, Fut, T>(&self, work: F) -> Result<T>
    where
        F: FnOnce(FencedHeld) -> Fut,
        Fut: Future<Output = T>,
    {
        self.acquire().await?.run(work).await
    }
}

/// A [`Guard`] that has a fencing token.
#[derive(Debug)]
#[must_use = "the lock is released as soon as the guard is dropped"]
pub struct FencedGuard(pub(crate) Guard);

impl FencedGuard {
    /// The fencing token.
    pub fn token(&self) -> u64 {
        requested_token(self)
    }

    /// Returns the fencing token as a [`Fence`], to send to the protected resource with each write.
    pub fn fence(&self) -> Fence {
        FencedHeld::new(self).fence()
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

/// A [`Held`] that has a fencing token. Fenced work gets one for each of its locks.
#[derive(Debug, Clone)]
pub struct FencedHeld {
    held: Held,
    token: u64,
}

impl FencedHeld {
    /// `guard` must have been acquired with a token.
    pub(crate) fn new(guard: &Guard) -> Self {
        Self { held: guard.held(), token: requested_token(guard) }
    }

    /// The fencing token.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Returns the fencing token as a [`Fence`], to send to the protected resource with each write.
    pub fn fence(&self) -> Fence {
        self.held.fence_with_token(self.token)
    }
}

impl Deref for FencedHeld {
    type Target = Held;

    fn deref(&self) -> &Held {
        &self.held
    }
}

/// A [`MultiGuard`] whose locks all have a fencing token; see
/// [`Locks::acquire_all_fenced`](crate::Locks::acquire_all_fenced).
#[derive(Debug)]
#[must_use = "the locks are released as soon as the guard is dropped"]
pub struct FencedMultiGuard(pub(crate) MultiGuard);

impl FencedMultiGuard {
    /// Returns the fence of each lock, sorted by name. Admit them in this order, so that two transactions can't
    /// deadlock.
    pub fn fences(&self) -> Vec<Fence> {
        self.fenced_handles().iter().map(FencedHeld::fence).collect()
    }

    pub(crate) fn fenced_handles(&self) -> Vec<FencedHeld> {
        self.guards().iter().map(FencedHeld::new).collect()
    }

    /// See [`MultiGuard::release`].
    pub async fn release(self) -> Result<Release> {
        self.0.release().await
    }

    /// See [`MultiGuard::finish`].
    pub async fn finish(self) -> Result<()> {
        self.0.finish().await
    }
}

impl Deref for FencedMultiGuard {
    type Target = MultiGuard;

    fn deref(&self) -> &MultiGuard {
        &self.0
    }
}

fn requested_token(guard: &Guard) -> u64 {
    // The engine guarantees a token if one was requested. The fallback, zero, is older than any real token.
    guard.token().unwrap_or_default()
}
