//! Holds that outlive their guard and their process.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use super::{FencedGuard, Guard, Mutex};
use crate::backend::AttemptId;
use crate::{Error, Release, Result};

/// Names the format, so that a later release can add another.
const PREFIX: &str = "pm1-";

/// Identifies a hold that was [detached](Guard::detach). Anybody who has the id can renew or end that hold.
///
/// Its text is one shell word, which later releases accept too. Use `to_string` and `parse` to pass it on.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct LeaseId(AttemptId);

impl LeaseId {
    /// Returns the [owner id](Guard::owner_id) of the hold, which is safe to log.
    pub fn owner_id(&self) -> String {
        self.0.public()
    }
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}", self.0)
    }
}

impl FromStr for LeaseId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let digits = text.trim().strip_prefix(PREFIX).filter(|digits| digits.len() == 32);
        digits.and_then(|digits| u128::from_str_radix(digits, 16).ok()).map(|id| Self(AttemptId(id))).ok_or_else(|| {
            Error::misconfigured("not a lease id")
                .with_advice(format!("pass the whole id: {PREFIX} and 32 hexadecimal digits"))
        })
    }
}

impl Guard {
    /// Leaves the mutex held for `duration` from now, at most seven days, and gives up the guard. Nothing renews or
    /// watches that hold. Any process can change its time with [`Mutex::renew_lease`], or end it with
    /// [`Mutex::release_lease`]. The fencing token stays valid.
    ///
    /// ```
    /// # use pilotman_core as pilotman;
    /// # async fn example() -> pilotman::Result<()> {
    /// # let locks = pilotman::Locks::memory();
    /// let guard = locks.mutex("video:42").acquire().await?;
    /// let message = guard.detach(std::time::Duration::from_secs(600)).await?.to_string();
    ///
    /// // In the worker that gets the message:
    /// let released = locks.mutex("video:42").release_lease(&message.parse()?).await?;
    /// assert_eq!(released, pilotman::Release::Released);
    /// # Ok(())
    /// # }
    /// # pollster::block_on(example()).unwrap();
    /// ```
    ///
    /// # Errors
    ///
    /// `Unsupported` for other locks than a mutex, and without the [capability](crate::Capabilities::detach).
    /// `Misconfigured` if `duration` is out of range or exceeds [`hold_at_most`](crate::Lock::hold_at_most). `Lost`, or
    /// `Unavailable` after an outage of 5 s. Every error releases the lock, as far as the server can be reached.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future releases the lock in the background.
    ///
    /// # Cost
    ///
    /// One write.
    pub async fn detach(self, duration: Duration) -> Result<LeaseId> {
        self.ensure_held()?;
        self.0.detach(duration).await.map(LeaseId)
    }
}

impl FencedGuard {
    /// See [`Guard::detach`].
    pub async fn detach(self, duration: Duration) -> Result<LeaseId> {
        self.into_guard().detach(duration).await
    }
}

impl Mutex {
    /// Makes the hold that [`Guard::detach`] has left last for `duration` from now, at most seven days. That may be
    /// longer or shorter than before. The mutex stays held throughout, and the hold keeps its id and fencing token.
    ///
    /// ```
    /// # use pilotman_core as pilotman;
    /// # use std::time::Duration;
    /// # async fn example() -> pilotman::Result<()> {
    /// # let locks = pilotman::Locks::memory();
    /// let mutex = locks.mutex("video:42");
    /// let id = mutex.acquire().await?.detach(Duration::from_secs(600)).await?;
    ///
    /// // Before each step: stop if the hold has ended, and otherwise give the step an hour.
    /// mutex.renew_lease(&id, Duration::from_secs(3600)).await?;
    /// # Ok(())
    /// # }
    /// # pollster::block_on(example()).unwrap();
    /// ```
    ///
    /// # Errors
    ///
    /// `Lost` if the hold has ended, even if the mutex is free, or if it is not a hold of this mutex. `Misconfigured`
    /// if `duration` is out of range or exceeds [`hold_at_most`](crate::Lock::hold_at_most). `Unsupported` without the
    /// [capability](crate::Capabilities::detach). `Unavailable` after an outage of 5 s: the hold then has either its
    /// old time or the new one. Repeating the call is safe.
    ///
    /// # Cost
    ///
    /// One write. Kubernetes, MongoDB, S3, Azure and tables add a read.
    pub async fn renew_lease(&self, id: &LeaseId, duration: Duration) -> Result<()> {
        self.lock_queue()?.renew_detached(id.0, duration).await
    }

    /// Ends the hold that [`Guard::detach`] has left, and no other. Returns [`Release::AlreadyLost`] if that hold had
    /// already ended, or is not a hold of this mutex.
    ///
    /// # Errors
    ///
    /// `Unsupported` without the [capability](crate::Capabilities::detach), or `Unavailable` after an outage of 5 s.
    /// Repeating the call is safe.
    ///
    /// # Cost
    ///
    /// One write. Kubernetes, MongoDB, S3, Azure and tables add a read.
    pub async fn release_lease(&self, id: &LeaseId) -> Result<Release> {
        self.lock_queue()?.release_detached(id.0).await
    }
}
