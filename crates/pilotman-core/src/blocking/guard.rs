//! Guards of the blocking locks.

use super::*;
use crate::LeaseId;

impl_deref!(Guard, FencedGuard, UpgradeableGuard, MultiGuard, FencedMultiGuard);

/// Generates the release and loss methods of a guard.
macro_rules! guard_methods {
    () => {
        /// Releases the lock, and returns whether it is known to have been lost; see [`crate::Guard::release`].
        pub fn release(self) -> Result<Release> {
            block_on(self.0.release())
        }

        /// Releases the lock, and fails if it had been lost before; see [`crate::Guard::finish`].
        pub fn finish(self) -> Result<()> {
            block_on(self.0.finish())
        }

        /// Waits up to `limit` for the lock to be lost. Returns the reason for the loss, or `None` on timeout.
        pub fn lost_within(&self, limit: Duration) -> Option<LossReason> {
            block_on(within(&self.held().clock(), limit, self.lost()))
        }
    };
}

/// The blocking form of [`crate::Guard`], to which it dereferences.
///
/// ```
/// # use pilotman_core as pilotman;
/// # fn main() -> pilotman::Result<()> {
/// # let locks = pilotman::blocking::Locks::memory();
/// use std::time::Duration;
///
/// let guard = locks.mutex("import").acquire_timeout(Duration::from_secs(10))?;
/// guard.run(|held| {
///     for page in 1..=3 {
///         held.ensure_held()?; // an error if the lock was lost
///         println!("importing page {page}");
///     }
///     Ok::<_, pilotman::Error>(())
/// })??;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "the lock is released as soon as the guard is dropped"]
pub struct Guard(pub(super) crate::Guard);

impl Guard {
    /// Runs `work`, and then releases the lock. `work` can't be interrupted, so it should call
    /// [`ensure_held`](Held::ensure_held) on its argument between its steps.
    ///
    /// # Errors
    ///
    /// Only `Lost`, if the lock wasn't held to the end. If it is already lost, `work` is never called.
    pub fn run<T>(self, work: impl FnOnce(Held) -> T) -> Result<T> {
        self.ensure_held()?;
        let output = work(self.held());
        block_on(self.0.release_after_work())?;
        Ok(output)
    }

    guard_methods!();

    /// Leaves the mutex held for `duration`, without this process; see [`crate::Guard::detach`].
    pub fn detach(self, duration: Duration) -> Result<LeaseId> {
        block_on(self.0.detach(duration))
    }
}

impl Mutex {
    /// Makes a detached hold last for `duration` from now, or fails if it has ended; see [`crate::Mutex::renew_lease`].
    pub fn renew_lease(&self, id: &LeaseId, duration: Duration) -> Result<()> {
        block_on(self.inner.renew_lease(id, duration))
    }

    /// Ends the hold that [`Guard::detach`] has left; see [`crate::Mutex::release_lease`].
    pub fn release_lease(&self, id: &LeaseId) -> Result<Release> {
        block_on(self.inner.release_lease(id))
    }
}

/// The blocking form of [`crate::FencedGuard`], to which it dereferences.
#[derive(Debug)]
#[must_use = "the lock is released as soon as the guard is dropped"]
pub struct FencedGuard(pub(super) crate::FencedGuard);

impl FencedGuard {
    /// Like [`Guard::run`], but the work gets a handle that always has a [fence](FencedHeld::fence).
    pub fn run<T>(self, work: impl FnOnce(FencedHeld) -> T) -> Result<T> {
        let held = FencedHeld::new(&self);
        Guard(self.0.into_guard()).run(|_| work(held))
    }

    guard_methods!();

    /// Leaves the mutex held for `duration`, without this process; see [`crate::Guard::detach`].
    pub fn detach(self, duration: Duration) -> Result<LeaseId> {
        block_on(self.0.detach(duration))
    }
}

/// The blocking form of [`crate::UpgradeableGuard`], to which it dereferences.
#[derive(Debug)]
#[must_use = "the lock is released as soon as the guard is dropped"]
pub struct UpgradeableGuard(pub(super) crate::UpgradeableGuard);

impl UpgradeableGuard {
    /// Upgrades to a write lock, waiting for the readers to leave; see [`crate::UpgradeableGuard::upgrade`]. A
    /// [`CancelToken`] doesn't end this wait, so use [`try_upgrade_for`](Self::try_upgrade_for) to limit it.
    pub fn upgrade(&mut self) -> Result<()> {
        block_on(self.0.upgrade())
    }

    /// Upgrades to a write lock if there are no readers now.
    pub fn try_upgrade(&mut self) -> Result<bool> {
        block_on(self.0.try_upgrade())
    }

    /// Upgrades to a write lock, waiting up to `limit` for the readers to leave.
    pub fn try_upgrade_for(&mut self, limit: Duration) -> Result<bool> {
        block_on(self.0.try_upgrade_for(limit))
    }

    /// Like [`Guard::run`]. The work can't upgrade the hold, so [upgrade](Self::upgrade) first if it writes.
    pub fn run<T>(self, work: impl FnOnce(Held) -> T) -> Result<T> {
        Guard(self.0.into_guard()).run(work)
    }

    guard_methods!();
}

/// Generates the release and loss methods of a guard for several locks.
macro_rules! group_methods {
    () => {
        /// Releases all locks; see [`crate::MultiGuard::release`].
        pub fn release(self) -> Result<Release> {
            block_on(self.0.release())
        }

        /// Releases all locks, and fails if any had been lost; see [`crate::MultiGuard::finish`].
        pub fn finish(self) -> Result<()> {
            block_on(self.0.finish())
        }

        /// Waits up to `limit` for one of the locks to be lost. Returns that lock's name and the reason for the loss,
        /// or `None` on timeout.
        pub fn lost_within(&self, limit: Duration) -> Option<(String, LossReason)> {
            let clock = self.0.guards().first()?.held().clock();
            block_on(within(&clock, limit, self.0.lost()))
        }

        /// Returns the worst state among the locks; see [`crate::MultiGuard::state`].
        pub fn state(&self) -> HoldState {
            self.0.state()
        }
    };
}

/// The blocking form of [`crate::MultiGuard`], to which it dereferences.
///
/// ```
/// # use pilotman_core as pilotman;
/// # fn main() -> pilotman::Result<()> {
/// # let locks = pilotman::blocking::Locks::memory();
/// let accounts = locks.acquire_all(["account:1", "account:2"])?;
/// accounts.run(|_| println!("moving money"))?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "the locks are released as soon as the guard is dropped"]
pub struct MultiGuard(pub(super) crate::MultiGuard);

impl MultiGuard {
    /// Like [`Guard::run`], with a handle for each lock, sorted by name.
    pub fn run<T>(self, work: impl FnOnce(Vec<Held>) -> T) -> Result<T> {
        self.ensure_held()?;
        let output = work(self.handles());
        block_on(self.0.release_after_work())?;
        Ok(output)
    }

    group_methods!();
}

/// The blocking form of [`crate::FencedMultiGuard`], to which it dereferences.
#[derive(Debug)]
#[must_use = "the locks are released as soon as the guard is dropped"]
pub struct FencedMultiGuard(pub(super) crate::FencedMultiGuard);

impl FencedMultiGuard {
    /// Like [`MultiGuard::run`], but each handle has a [fence](FencedHeld::fence). Admit the fences in the order of the
    /// handles, so that two transactions can't deadlock.
    pub fn run<T>(self, work: impl FnOnce(Vec<FencedHeld>) -> T) -> Result<T> {
        let handles = self.fenced_handles();
        let crate::FencedMultiGuard(all) = self.0;
        MultiGuard(all).run(|_| work(handles))
    }

    group_methods!();
}
