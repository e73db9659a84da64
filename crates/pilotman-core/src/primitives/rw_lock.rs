//! Reader-writer locks.

use std::fmt;
use std::ops::Deref;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use super::guard::Guard;
use super::lock::Lock;
use crate::calls::budget::{Call, CallKind};
use crate::clock::Sleep;
use crate::engine::{Engine, GRACE, Hold, Wait};
use crate::select::{Either, either};
use crate::{Error, ErrorKind, HoldState, LockOptions, Name, Primitive, Release, Result};

/// A reader-writer lock: many readers or one writer. A waiting writer keeps new readers out.
///
/// [`reader`](Self::reader) and [`writer`](Self::writer) return its shared and exclusive sides as [`Lock`]s, which also
/// offer fencing tokens.
///
/// ```
/// # use pilotman_core as pilotman;
/// # async fn example() -> pilotman::Result<()> {
/// # let locks = pilotman::Locks::memory();
/// let catalogue = locks.rw_lock("catalogue");
/// let first = catalogue.read().await?;
/// let second = catalogue.read().await?;
/// assert!(catalogue.try_write().await?.is_none());
/// # Ok(())
/// # }
/// # pollster::block_on(example()).unwrap();
/// ```
#[derive(Debug, Clone)]
pub struct RwLock {
    read: Lock,
    upgradeable: Lock,
    write: Lock,
}

impl RwLock {
    pub(crate) fn new(engine: &Arc<Engine>, options: &LockOptions, name: &Result<Name>) -> Self {
        let side = |primitive| Lock::new(engine, options, name.clone(), Ok(primitive));
        Self {
            read: side(Primitive::Read),
            upgradeable: side(Primitive::UpgradeableRead),
            write: side(Primitive::Write),
        }
    }

    /// The name.
    pub fn name(&self) -> &str {
        self.read.name()
    }

    fn with_options(&self, change: impl Fn(&mut LockOptions)) -> Self {
        Self {
            read: self.read.with_options(&change),
            upgradeable: self.upgradeable.with_options(&change),
            write: self.write.with_options(&change),
        }
    }

    /// See [`Lock::lease`].
    #[must_use]
    pub fn lease(self, lease: Duration) -> Self {
        self.with_options(|options| options.lease = Some(lease))
    }

    /// See [`Lock::retry`].
    #[must_use]
    pub fn retry(self, pause: Duration) -> Self {
        self.with_options(|options| options.retry = Some(pause))
    }

    /// See [`Lock::hold_at_most`].
    #[must_use]
    pub fn hold_at_most(self, limit: Duration) -> Self {
        self.with_options(|options| options.hold_at_most = Some(limit))
    }

    /// See [`Lock::retry_unreachable`].
    #[must_use]
    pub fn retry_unreachable(self) -> Self {
        self.with_options(|options| options.retry_unreachable = true)
    }

    /// See [`Lock::without_token`].
    #[must_use]
    pub fn without_token(self) -> Self {
        self.with_options(|options| options.without_token = true)
    }

    /// Returns the shared side.
    pub fn reader(&self) -> &Lock {
        &self.read
    }

    /// Returns the exclusive side.
    pub fn writer(&self) -> &Lock {
        &self.write
    }

    /// Acquires a read lock, waiting as long as it takes.
    pub async fn read(&self) -> Result<Guard> {
        self.read.acquire().await
    }

    /// Tries once to acquire a read lock. Returns `None` if a writer holds the lock or is waiting for it.
    pub async fn try_read(&self) -> Result<Option<Guard>> {
        self.read.try_acquire().await
    }

    /// Waits up to `limit` for a read lock. Returns `None` on timeout.
    pub async fn try_read_for(&self, limit: Duration) -> Result<Option<Guard>> {
        self.read.try_acquire_for(limit).await
    }

    /// Waits up to `limit` for a read lock. Fails on timeout.
    pub async fn read_timeout(&self, limit: Duration) -> Result<Guard> {
        self.read.acquire_timeout(limit).await
    }

    /// Acquires the write lock, waiting as long as it takes.
    pub async fn write(&self) -> Result<Guard> {
        self.write.acquire().await
    }

    /// Tries once to acquire the write lock. Returns `None` if the lock is taken.
    pub async fn try_write(&self) -> Result<Option<Guard>> {
        self.write.try_acquire().await
    }

    /// Waits up to `limit` for the write lock. Returns `None` on timeout.
    pub async fn try_write_for(&self, limit: Duration) -> Result<Option<Guard>> {
        self.write.try_acquire_for(limit).await
    }

    /// Waits up to `limit` for the write lock. Fails on timeout.
    pub async fn write_timeout(&self, limit: Duration) -> Result<Guard> {
        self.write.acquire_timeout(limit).await
    }

    /// Waits for an upgradeable read, without a timeout. The hold admits readers, but excludes writers and other
    /// upgradeable reads.
    ///
    /// # Errors
    ///
    /// Any error of [`Lock::acquire`], including `Unsupported` if the backend has no upgradeable reads.
    pub async fn upgradeable_read(&self) -> Result<UpgradeableGuard> {
        Ok(UpgradeableGuard::new(self.upgradeable.acquire().await?))
    }

    /// Tries once to acquire an upgradeable read.
    pub async fn try_upgradeable_read(&self) -> Result<Option<UpgradeableGuard>> {
        Ok(self.upgradeable.try_acquire().await?.map(UpgradeableGuard::new))
    }

    /// Waits up to `limit` for an upgradeable read. Returns `None` on timeout.
    pub async fn try_upgradeable_read_for(&self, limit: Duration) -> Result<Option<UpgradeableGuard>> {
        Ok(self.upgradeable.try_acquire_for(limit).await?.map(UpgradeableGuard::new))
    }

    /// Waits up to `limit` for an upgradeable read.
    ///
    /// # Errors
    ///
    /// Any error of [`Self::upgradeable_read`], or `TimedOut`.
    pub async fn upgradeable_read_timeout(&self, limit: Duration) -> Result<UpgradeableGuard> {
        Ok(UpgradeableGuard::new(self.upgradeable.acquire_timeout(limit).await?))
    }
}

/// A read that can be upgraded to a write. It can't be downgraded again.
///
/// ```
/// # use pilotman_core as pilotman;
/// # async fn example() -> pilotman::Result<()> {
/// # let locks = pilotman::Locks::memory();
/// let mut guard = locks.rw_lock("catalogue").upgradeable_read().await?;
/// let is_outdated = true; // others can read meanwhile
/// if is_outdated {
///     guard.upgrade().await?; // waits until nobody else reads
/// }
/// guard.release().await?;
/// # Ok(())
/// # }
/// # pollster::block_on(example()).unwrap();
/// ```
#[must_use = "the lock is released as soon as the guard is dropped"]
pub struct UpgradeableGuard {
    guard: Guard,
    upgraded: bool,
}

impl UpgradeableGuard {
    fn new(guard: Guard) -> Self {
        Self { guard, upgraded: false }
    }

    pub(crate) fn into_guard(self) -> Guard {
        self.guard
    }

    /// Returns whether the hold has been upgraded to a write.
    pub fn is_upgraded(&self) -> bool {
        self.upgraded
    }

    /// Upgrades to a write, waiting without a timeout for the readers to leave.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if the hold is already a write, `Lost`, or an error of the backend.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the guard remains an upgradeable read. If the upgrade had just succeeded, the backend
    /// keeps the write lock until the guard is released. That is safe, but excludes readers for longer than necessary.
    ///
    /// # Cost
    ///
    /// One round trip, plus the wait for the readers.
    pub async fn upgrade(&mut self) -> Result<()> {
        self.upgrade_within(Wait::Forever).await.map(drop)
    }

    /// Upgrades to a write if there are no readers right now. Returns whether it did.
    ///
    /// # Cost
    ///
    /// One round trip.
    pub async fn try_upgrade(&mut self) -> Result<bool> {
        self.upgrade_within(Wait::No).await
    }

    /// Upgrades to a write, waiting up to `limit` for the readers to leave. Returns `false` on timeout.
    ///
    /// # Errors
    ///
    /// Any error of [`Self::upgrade`], or `Unavailable` if the backend doesn't answer in time.
    ///
    /// # Cost
    ///
    /// One round trip. If there are readers, a second round trip plus the wait.
    pub async fn try_upgrade_for(&mut self, limit: Duration) -> Result<bool> {
        self.upgrade_within(limit.into()).await
    }

    async fn upgrade_within(&mut self, wait: Wait) -> Result<bool> {
        let hold = self.guard.0.hold().clone();
        if self.upgraded {
            return Err(hold_error(&hold, Error::misconfigured("this hold has already been upgraded to a write")));
        }
        self.guard.ensure_held()?;
        hold.disable_hand_off();
        let engine = hold.engine().clone();
        let backend = engine.backend.clone();
        let holding = hold.holding().clone();
        let since = engine.clock.now();
        if let Wait::For(limit) = wait {
            // Try once first, so that an unresponsive backend isn't mistaken for contention.
            match attempt_upgrade(&hold, Some(limit.saturating_add(GRACE))).await {
                Ok(false) if engine.clock.now() < since.after(limit) => {}
                upgraded => {
                    self.upgraded = upgraded.map_err(|error| hold_error(&hold, error))?;
                    return Ok(self.upgraded);
                }
            }
        }
        let upgraded = match wait {
            Wait::No => attempt_upgrade(&hold, None).await,
            Wait::For(_) | Wait::Forever => {
                let cancel = CancelOnDrop::new();
                let cancelled = cancel.0.clone();
                let lost = self.guard.lost();
                let ends = if let Wait::For(limit) = wait { since.after(limit) } else { crate::clock::Time::NEVER };
                // The I/O thread keeps the time, so that the upgrade also ends if this future isn't polled.
                let timer = Sleep::until(engine.clock.clone(), ends);
                let upgrade = engine.on_io(async move {
                    let backend = backend.extensions().require_upgrade()?;
                    let given_up = async { _ = either(pin!(cancelled.notified()), pin!(timer)).await };
                    let lost_or_given_up = pin!(async { either(pin!(lost), pin!(given_up)).await });
                    match either(pin!(backend.upgrade(&holding)), lost_or_given_up).await {
                        Either::First(upgraded) => upgraded.map(|()| true),
                        Either::Second(Either::First(reason)) => Err(Error::lost(reason)),
                        Either::Second(Either::Second(())) => Ok(false),
                    }
                });
                upgrade.await
            }
        };
        self.upgraded = upgraded.map_err(|error| hold_error(&hold, error))?;
        Ok(self.upgraded)
    }

    /// See [`Guard::release`].
    pub async fn release(self) -> Result<Release> {
        self.guard.release().await
    }

    /// See [`Guard::finish`].
    pub async fn finish(self) -> Result<()> {
        self.guard.finish().await
    }

    /// See [`Guard::state`].
    pub fn state(&self) -> HoldState {
        self.guard.state()
    }
}

/// Tries once to upgrade a hold, within both the operation timeout and `limit`.
async fn attempt_upgrade(hold: &Hold, limit: Option<Duration>) -> Result<bool> {
    let engine = hold.engine();
    let backend = engine.backend.clone();
    let holding = hold.holding().clone();
    let limit = limit.unwrap_or(Duration::MAX);
    let timeout = hold.lock_queue().spec.operation_timeout().min(limit);
    let call = Call::ending_by(&engine.pace, CallKind::Limited, timeout, engine.clock.now().after(limit));
    let upgrade = async move { call.answer(backend.extensions().require_upgrade()?.try_upgrade(&holding)).await };
    engine.on_io(upgrade).await
}

fn hold_error(hold: &Hold, error: Error) -> Error {
    debug_assert_ne!(error.kind(), ErrorKind::TimedOut, "a timeout should be reported as Ok(false)");
    error.with_lock(hold.lock_queue().spec.target.name.as_str()).with_backend(hold.engine().kind)
}

/// Ends a task on the I/O thread when the future that waits for it is dropped.
struct CancelOnDrop(Arc<tokio::sync::Notify>);

impl CancelOnDrop {
    fn new() -> Self {
        Self(Arc::new(tokio::sync::Notify::new()))
    }
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

impl Deref for UpgradeableGuard {
    type Target = Guard;

    fn deref(&self) -> &Guard {
        &self.guard
    }
}

impl fmt::Debug for UpgradeableGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UpgradeableGuard").field("guard", &self.guard).field("upgraded", &self.upgraded).finish()
    }
}
