//! Work that is cancelled when its lock is lost.

use std::future::Future;
use std::pin::pin;

use super::guard::{Guard, Held};
use super::{FencedGuard, FencedHeld, FencedMultiGuard, MultiGuard, UpgradeableGuard};
use crate::clock::Sleep;
use crate::select::{Either, either};
use crate::{Error, HoldState, LossReason, Result};

impl Guard {
    /// Runs `work`, and then releases the lock. If the lock is lost, the future that `work` returned is dropped.
    ///
    /// The work gets a [`Held`]. Its [`stopping`](Held::stopping) future completes when only a sixth of the lease
    /// remains, so that the work can stop cleanly.
    ///
    /// ```
    /// # use pilotman_core as pilotman;
    /// # async fn send_invoice(_: u32) -> std::io::Result<()> { Ok(()) }
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locks = pilotman::Locks::memory();
    /// use std::time::Duration;
    ///
    /// let guard = locks.mutex("invoice:42").acquire_timeout(Duration::from_secs(10)).await?;
    /// // The first `?` is for the lock, and the second for the work.
    /// guard.run(async |_| send_invoice(42).await).await??;
    /// # Ok(())
    /// # }
    /// # pollster::block_on(example()).unwrap();
    /// ```
    ///
    /// # Errors
    ///
    /// Only [`ErrorKind::Lost`](crate::ErrorKind::Lost), as for [`finish`](Self::finish). If the lock is already lost,
    /// `work` is never called. The work's own errors are part of `T`.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops the work and releases the lock in the background. A database goes on with a statement
    /// that the work has already sent, so use [`fenced`](crate::Lock::fenced) and admit the fence before each write.
    pub async fn run<F, Fut, T>(self, work: F) -> Result<T>
    where
        F: FnOnce(Held) -> Fut,
        Fut: Future<Output = T>,
    {
        let output = self.while_held(self.held(), work).await?;
        self.release_after_work().await?;
        Ok(output)
    }

    /// Runs `work` until it is done, or until the lock is lost.
    pub(super) async fn while_held<H, F, Fut>(&self, handle: H, work: F) -> Result<Fut::Output>
    where
        F: FnOnce(H) -> Fut,
        Fut: Future,
    {
        // The guard may be old, and a closure can do work before it returns its future.
        self.ensure_held()?;
        match either(pin!(self.lost()), pin!(work(handle))).await {
            Either::First(reason) => Err(Error::lost(reason).with_lock(self.name()).with_backend(self.backend_kind())),
            Either::Second(output) => Ok(output),
        }
    }

    /// Like [`Self::finish`], after a look at the hold. To save a system call, a release on *os* doesn't look for a
    /// removed lock table.
    pub(crate) async fn release_after_work(self) -> Result<()> {
        self.ensure_held()?;
        self.finish().await
    }

    pub(crate) fn backend_kind(&self) -> &'static str {
        self.0.hold().engine().kind
    }
}

impl FencedGuard {
    /// Like [`Guard::run`], but the work gets a handle that always has a [fence](FencedHeld::fence).
    pub async fn run<F, Fut, T>(self, work: F) -> Result<T>
    where
        F: FnOnce(FencedHeld) -> Fut,
        Fut: Future<Output = T>,
    {
        let output = self.while_held(FencedHeld::new(&self), work).await?;
        self.into_guard().release_after_work().await?;
        Ok(output)
    }
}

impl UpgradeableGuard {
    /// Like [`Guard::run`]. The work can't upgrade the hold, so [upgrade](Self::upgrade) first if it writes.
    pub async fn run<F, Fut, T>(self, work: F) -> Result<T>
    where
        F: FnOnce(Held) -> Fut,
        Fut: Future<Output = T>,
    {
        self.into_guard().run(work).await
    }
}

impl MultiGuard {
    /// Runs `work`, and then releases all locks. If any of them is lost, the future that `work` returned is dropped.
    /// The work gets a handle for each lock, sorted by name.
    ///
    /// The errors and the cancel safety are those of [`Guard::run`].
    pub async fn run<F, Fut, T>(self, work: F) -> Result<T>
    where
        F: FnOnce(Vec<Held>) -> Fut,
        Fut: Future<Output = T>,
    {
        let output = self.while_held(self.handles(), work).await?;
        self.release_after_work().await?;
        Ok(output)
    }

    /// Runs `work` until it is done, or until one of the locks is lost.
    async fn while_held<H, F, Fut>(&self, handles: H, work: F) -> Result<Fut::Output>
    where
        F: FnOnce(H) -> Fut,
        Fut: Future,
    {
        self.ensure_held()?;
        match either(pin!(self.lost()), pin!(work(handles))).await {
            Either::First((name, reason)) => {
                Err(Error::lost(reason).with_lock(&name).with_backend(self.guards()[0].backend_kind()))
            }
            Either::Second(output) => Ok(output),
        }
    }

    /// See [`Guard::release_after_work`].
    pub(crate) async fn release_after_work(self) -> Result<()> {
        self.ensure_held()?;
        self.finish().await
    }
}

impl FencedMultiGuard {
    /// Like [`MultiGuard::run`], but each handle has a [fence](FencedHeld::fence). Admit the fences in the order of the
    /// handles, so that two transactions can't deadlock.
    pub async fn run<F, Fut, T>(self, work: F) -> Result<T>
    where
        F: FnOnce(Vec<FencedHeld>) -> Fut,
        Fut: Future<Output = T>,
    {
        let output = self.while_held(self.fenced_handles(), work).await?;
        self.0.release_after_work().await?;
        Ok(output)
    }
}

impl Held {
    /// Completes when the work should stop: less than a sixth of the lease remains, or the lock is lost. Work that
    /// awaits this future can stop cleanly before it is cancelled. A release doesn't complete the future.
    ///
    /// If a hold has both a lease and a `hold_at_most` limit, the future also completes shortly before that limit. The
    /// margin is a sixth of the lease or half the limit, whichever is shorter.
    ///
    /// # Cost
    ///
    /// A timer; nothing is sent.
    pub async fn stopping(&self) {
        let Some(lease) = self.lease() else {
            self.lost().await;
            return;
        };
        let grace = (lease / 6).min(self.hold_limit().unwrap_or(lease) / 2);
        let mut lost = pin!(self.lost());
        loop {
            match self.state() {
                HoldState::Lost => return,
                HoldState::Released => std::future::pending().await,
                HoldState::Held | HoldState::AtRisk => {}
            }
            let remaining = self.remaining().unwrap_or(lease);
            if remaining <= grace {
                return;
            }
            let pause = pin!(Sleep::new(self.clock(), remaining - grace));
            let _: Either<LossReason, ()> = either(lost.as_mut(), pause).await;
        }
    }
}
