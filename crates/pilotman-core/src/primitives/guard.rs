//! Guards and handles for held locks.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use crate::engine::{Hold, Owner, Ownership};
use crate::{Error, Fence, HoldState, LossReason, Release, Result, Votes, logs};

/// A held lock. Pass your work to [`run`](Self::run), which cancels it if the lock is lost, and releases the lock
/// afterwards. If the work can't be a closure, call [`finish`](Self::finish) after it.
///
/// Dropping the guard releases the lock in the background, and a normal exit of the process waits for that.
///
/// A guard is also a proof: a function that must run under a lock can take a `&Guard`. Guards are `Send` and belong to
/// no thread. In a child process made by `fork`, they protect nothing, and say that the lock is lost.
///
/// ```
/// # use pilotman_core as pilotman;
/// # async fn example() -> pilotman::Result<()> {
/// # let locks = pilotman::Locks::memory();
/// /// Nobody can call this without the lock.
/// fn write_report(_lock: &pilotman::Guard) {}
///
/// let guard = locks.mutex("report").acquire().await?;
/// write_report(&guard);
/// guard.finish().await?; // an error if the lock was lost
/// # Ok(())
/// # }
/// # pollster::block_on(example()).unwrap();
/// ```
#[must_use = "the lock is released as soon as the guard is dropped"]
pub struct Guard(pub(crate) Ownership);

impl Guard {
    /// The name of the lock.
    pub fn name(&self) -> &str {
        self.hold().lock_queue().spec.target.name.as_str()
    }

    pub(crate) fn hold(&self) -> &Arc<Hold> {
        self.0.hold()
    }

    /// Returns the fencing token, if the hold has one. Guards of [`Mutex::fenced`](crate::Lock::fenced) always have
    /// one.
    pub fn token(&self) -> Option<u64> {
        self.0.token()
    }

    /// Returns the state of the hold. Checks the clock and, on some backends, local system state, but does no network
    /// I/O.
    pub fn state(&self) -> HoldState {
        self.hold().state(self.0.owner()).0
    }

    /// Returns how long the lock stays held without further renewals: zero once it is lost, and `None` if the hold
    /// doesn't expire.
    pub fn remaining(&self) -> Option<Duration> {
        self.held().remaining()
    }

    /// Returns how many times the lease has been renewed, including renewals before a local hand-off.
    pub fn renewals(&self) -> u64 {
        self.hold().renewals()
    }

    /// Returns the latest quorum votes, or `None` if the backend is not a quorum.
    pub fn votes(&self) -> Option<Votes> {
        self.held().votes()
    }

    /// Fails if the lock is no longer held. Call it before a step that can't be undone. The lock can still be lost
    /// between this call and the step; only a [fencing token](Self::token) protects against that.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Lost`](crate::ErrorKind::Lost), with the reason.
    pub fn ensure_held(&self) -> Result<()> {
        self.held().ensure_held()
    }

    /// Completes when the lock is lost, with the reason. If a lease expires, the future completes before anybody else
    /// can hold the lock, unless this process is paused. If the server loses the lock, or somebody releases it by
    /// force, another holder may start first: a lease is then reported as lost by its next renewal, and a database
    /// session by its next heartbeat. Only a [fencing token](Self::token) protects the writes of that time.
    ///
    /// A release is not a loss, so it doesn't complete the future. The future doesn't borrow the guard.
    ///
    /// # Cost
    ///
    /// No network I/O. The file backend starts watching the lock when the future is first polled.
    pub fn lost(&self) -> Lost {
        self.held().lost()
    }

    /// Returns a handle that can be cloned and kept. Dropping it releases nothing.
    pub fn held(&self) -> Held {
        Held { hold: self.hold().clone(), owner: self.0.owner(), token: self.0.token() }
    }

    /// Returns an id for this hold that is safe to log. It can't be used to release the lock. Readers that
    /// share a hold have the same id.
    pub fn owner_id(&self) -> String {
        self.hold().id().public()
    }

    /// Returns the server's lease id, which Azure requires for writes to the lock's blob. Anyone who knows the id can
    /// end the hold. A local hand-off doesn't change the id. Returns `None` on other backends.
    ///
    /// This is not a [`LeaseId`](crate::LeaseId), and doesn't parse as one. A `LeaseId` comes from
    /// [`detach`](Self::detach), and lets another process renew or release the hold.
    pub fn lease_id(&self) -> Option<String> {
        let hold = self.hold();
        hold.engine().backend.extensions().handles?.lease_id(hold.holding())
    }

    /// Returns the lock's file descriptor, on the file backend. A child process that inherits it shares the lock until
    /// the child exits. The descriptor is close-on-exec, so clear that flag to pass it on.
    #[cfg(unix)]
    pub fn descriptor(&self) -> Option<Arc<std::os::fd::OwnedFd>> {
        let hold = self.hold();
        hold.engine().backend.extensions().handles?.descriptor(hold.holding())
    }

    /// Releases the lock. Succeeds if it was held until now, as far as its server can say. Otherwise another holder may
    /// have run concurrently.
    ///
    /// A release that fails is no error here, because your work is done, and the release continues in the background.
    /// If you need proof that the lock is free, call [`release`](Self::release).
    ///
    /// # Errors
    ///
    /// Only [`ErrorKind::Lost`](crate::ErrorKind::Lost).
    pub async fn finish(self) -> Result<()> {
        let held = self.held();
        let backend = self.backend_kind();
        match self.release().await {
            Ok(release) => release.finished(held.name(), backend),
            Err(_) if held.state() == HoldState::Lost => held.ensure_held(),
            Err(error) => {
                logs::debug!(%error, "the release after the work failed; retrying in the background");
                Ok(())
            }
        }
    }

    /// Releases the lock, and returns whether it was held until now.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unavailable`](crate::ErrorKind::Unavailable) if the backend did not answer in time. The release
    /// continues in the background, and at worst the lock ends with its lease or session. Releasing a lost lock returns
    /// [`Release::AlreadyLost`]; use [`finish`](Self::finish) to treat that as an error.
    ///
    /// # Cancel safety
    ///
    /// The lock is released in the background even if the future is dropped, whether or not it was ever polled.
    ///
    /// # Cost
    ///
    /// One round trip, and none if the backend is local. If other tasks of this process get or share the hold, it can
    /// take up to four, but those tasks don't wait for that.
    pub async fn release(self) -> Result<Release> {
        self.0.end().answer().await
    }
}

impl fmt::Debug for Guard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.held().fmt(f)
    }
}

/// A cloneable handle for checking the state of a held lock. Unlike a [`Guard`], it doesn't release the lock on drop.
///
/// ```
/// # use pilotman_core as pilotman;
/// # async fn example() -> pilotman::Result<()> {
/// # let locks = pilotman::Locks::memory();
/// let mutex = locks.mutex("report");
/// let pages = mutex.run(async |held| {
///     let mut pages = 0;
///     while pages < 3 && held.ensure_held().is_ok() {
///         pages += 1;
///     }
///     pages
/// });
/// assert_eq!(pages.await?, 3);
/// # Ok(())
/// # }
/// # pollster::block_on(example()).unwrap();
/// ```
#[derive(Clone)]
pub struct Held {
    hold: Arc<Hold>,
    /// Distinguishes this handle's owner from later owners of the same hold, after local hand-offs.
    owner: Owner,
    token: Option<u64>,
}

impl Held {
    /// The name of the lock.
    pub fn name(&self) -> &str {
        self.hold.lock_queue().spec.target.name.as_str()
    }

    /// The fencing token, if one came with the hold.
    pub fn token(&self) -> Option<u64> {
        self.token
    }

    /// Returns the fencing token as a [`Fence`], or `None` if the hold has no token. That depends on the backend, so
    /// work that needs a fence takes its lock with [`fenced`](crate::Lock::fenced), and gets a
    /// [`FencedHeld`](crate::FencedHeld).
    pub fn fence(&self) -> Option<Fence> {
        self.token.map(|token| self.fence_with_token(token))
    }

    pub(crate) fn fence_with_token(&self, token: u64) -> Fence {
        let target = &self.hold.lock_queue().spec.target;
        Fence::for_hold(&target.name, self.hold.engine().kind, target.primitive, token)
    }

    /// See [`Guard::state`].
    pub fn state(&self) -> HoldState {
        self.hold.state(self.owner).0
    }

    /// See [`Guard::remaining`]. Zero once the lock is lost or released.
    pub fn remaining(&self) -> Option<Duration> {
        match self.state() {
            HoldState::Lost | HoldState::Released => Some(Duration::ZERO),
            HoldState::Held | HoldState::AtRisk => self.hold.remaining(),
        }
    }

    /// See [`Guard::renewals`].
    pub fn renewals(&self) -> u64 {
        self.hold.renewals()
    }

    /// See [`Guard::votes`].
    pub fn votes(&self) -> Option<Votes> {
        self.hold.engine().backend.extensions().voting?.votes(self.hold.holding())
    }

    /// See [`Guard::ensure_held`].
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Lost`](crate::ErrorKind::Lost), with the reason. A released lock gives this error too.
    pub fn ensure_held(&self) -> Result<()> {
        let reason = match self.hold.state(self.owner) {
            (HoldState::Held | HoldState::AtRisk, _) => return Ok(()),
            (_, Some(reason)) => reason,
            (_, None) => LossReason::Other("it has been released".into()),
        };
        Err(Error::lost(reason).with_lock(self.name()).with_backend(self.hold.engine().kind))
    }

    /// See [`Guard::lost`].
    pub fn lost(&self) -> Lost {
        Lost { hold: self.hold.clone(), owner: self.owner, waker_id: None }
    }

    pub(crate) fn lease(&self) -> Option<Duration> {
        self.hold.lock_queue().spec.lease
    }

    pub(crate) fn has_lapsed_unnoticed(&self) -> bool {
        self.hold.has_lapsed_unnoticed()
    }

    pub(crate) fn hold_limit(&self) -> Option<Duration> {
        self.hold.lock_queue().spec.options.hold_at_most
    }

    pub(crate) fn clock(&self) -> Arc<dyn crate::clock::Clock> {
        self.hold.engine().clock.clone()
    }
}

impl fmt::Debug for Held {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Guard")
            .field("name", &self.hold.lock_queue().spec.target.name)
            .field("backend", &self.hold.engine().kind)
            .field("state", &self.state())
            .field("token", &self.token)
            .finish()
    }
}

/// Completes when a lock is lost; see [`Guard::lost`].
#[must_use = "futures do nothing unless awaited"]
pub struct Lost {
    hold: Arc<Hold>,
    owner: Owner,
    /// The key of the waker registered with the hold.
    waker_id: Option<u64>,
}

impl Future for Lost {
    type Output = LossReason;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<LossReason> {
        let this = &mut *self;
        this.hold.poll_lost(this.owner, &mut this.waker_id, cx)
    }
}

impl Clone for Lost {
    fn clone(&self) -> Self {
        Self { hold: self.hold.clone(), owner: self.owner, waker_id: None }
    }
}

impl Drop for Lost {
    fn drop(&mut self) {
        if let Some(waker_id) = self.waker_id {
            self.hold.forget_waker(waker_id);
        }
    }
}

impl fmt::Debug for Lost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lost").field("name", &self.hold.lock_queue().spec.target.name).finish_non_exhaustive()
    }
}
