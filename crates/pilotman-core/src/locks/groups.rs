//! The calls that acquire several locks: all or none.

use std::time::Duration;

use super::Locks;
use crate::engine::Wait;
use crate::error::spell_duration;
use crate::primitives::{Group, acquire_all};
use crate::{Error, ErrorKind, FencedMultiGuard, LockOptions, MultiGuard, Primitive, Result};

impl Locks {
    /// Waits for several mutexes, and acquires all or none. Names are sorted and deduplicated, so that two callers
    /// can't deadlock each other. If only the server knows that two of the names are one lock, such as `Job` and `job`
    /// on MySQL with `names=exact`, the call never succeeds.
    ///
    /// # Errors
    ///
    /// Any error of [`Lock::acquire`](crate::Lock::acquire), `Misconfigured` if `names` is empty, or `Lost` if a lock
    /// is lost during the wait for a later one.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future releases what was acquired so far.
    ///
    /// # Cost
    ///
    /// One acquire for the first lock, and then concurrent attempts on the others. If one is taken, the call releases
    /// the later ones before it waits.
    pub async fn acquire_all<I>(&self, names: I) -> Result<MultiGuard>
    where
        I: IntoIterator + Send,
        I::Item: AsRef<str>,
    {
        self.acquire_all_as(names, Primitive::Mutex).await
    }

    /// Tries once to acquire several mutexes. If any is held already, returns `None` and holds none of them.
    pub async fn try_acquire_all<I>(&self, names: I) -> Result<Option<MultiGuard>>
    where
        I: IntoIterator + Send,
        I::Item: AsRef<str>,
    {
        self.try_acquire_all_as(names, Primitive::Mutex, Duration::ZERO).await
    }

    /// Waits up to `limit` in total for several mutexes. On timeout, returns `None` and holds none of them.
    pub async fn try_acquire_all_for<I>(&self, names: I, limit: Duration) -> Result<Option<MultiGuard>>
    where
        I: IntoIterator + Send,
        I::Item: AsRef<str>,
    {
        self.try_acquire_all_as(names, Primitive::Mutex, limit).await
    }

    /// Waits up to `limit` in total for several mutexes, and acquires all or none.
    ///
    /// # Errors
    ///
    /// Any error of [`Self::acquire_all`], or `TimedOut` for the lock that stayed taken.
    pub async fn acquire_all_timeout<I>(&self, names: I, limit: Duration) -> Result<MultiGuard>
    where
        I: IntoIterator + Send,
        I::Item: AsRef<str>,
    {
        match acquire_all(self, names, Primitive::Mutex, limit.into()).await? {
            Group::Held(all) => Ok(all),
            Group::Missed(lock) => {
                let limit = spell_duration(limit);
                Err(lock.timeout_error(format!("others still held it after a wait of {limit} for its group")))
            }
        }
    }

    /// Like [`Self::acquire_all_timeout`], with a fencing token for each mutex.
    ///
    /// ```
    /// # use pilotman_core as pilotman;
    /// # async fn example() -> pilotman::Result<()> {
    /// # let locks = pilotman::Locks::memory();
    /// # let ledger = pilotman::FenceGate::new();
    /// use std::time::Duration;
    ///
    /// let accounts = locks.acquire_all_fenced(["account:2", "account:1"], Duration::from_secs(10)).await?;
    /// let transfer = accounts.run(async |all| {
    ///     for held in &all {
    ///         ledger.admit(&held.fence())?;
    ///     }
    ///     println!("moving money");
    ///     Ok::<_, pilotman::Error>(())
    /// });
    /// transfer.await??;
    /// # Ok(())
    /// # }
    /// # pollster::block_on(example()).unwrap();
    /// ```
    ///
    /// # Errors
    ///
    /// Any error of [`Self::acquire_all_timeout`], or `Unsupported` if the backend gives no fencing tokens.
    ///
    /// # Cost
    ///
    /// On backends that create a token only when asked, each lock adds a durable write.
    pub async fn acquire_all_fenced<I>(&self, names: I, limit: Duration) -> Result<FencedMultiGuard>
    where
        I: IntoIterator + Send,
        I::Item: AsRef<str>,
    {
        let fenced = self.with_options(LockOptions { token: true, ..self.default_options() });
        fenced.acquire_all_timeout(names, limit).await.map(FencedMultiGuard)
    }

    /// Like [`Self::acquire_all`], for any primitive: a read lock, a write lock or one permit for each name.
    ///
    /// ```
    /// # use pilotman_core as pilotman;
    /// # async fn example() -> pilotman::Result<()> {
    /// # let locks = pilotman::Locks::memory();
    /// use pilotman::Primitive;
    ///
    /// let tables = locks.acquire_all_as(["orders", "items"], Primitive::Read).await?;
    /// assert!(locks.rw_lock("items").try_write().await?.is_none());
    /// # Ok(())
    /// # }
    /// # pollster::block_on(example()).unwrap();
    /// ```
    pub async fn acquire_all_as<I>(&self, names: I, primitive: Primitive) -> Result<MultiGuard>
    where
        I: IntoIterator + Send,
        I::Item: AsRef<str>,
    {
        match acquire_all(self, names, primitive, Wait::Forever).await? {
            Group::Held(all) => Ok(all),
            Group::Missed(_) => Err(Error::new(ErrorKind::Internal, "a wait with no timeout ended without the locks")),
        }
    }

    /// Like [`Self::try_acquire_all_for`], for any primitive. With a limit of zero, makes one attempt.
    pub async fn try_acquire_all_as<I>(
        &self,
        names: I,
        primitive: Primitive,
        limit: Duration,
    ) -> Result<Option<MultiGuard>>
    where
        I: IntoIterator + Send,
        I::Item: AsRef<str>,
    {
        match acquire_all(self, names, primitive, limit.into()).await? {
            Group::Held(all) => Ok(Some(all)),
            Group::Missed(_) => Ok(None),
        }
    }
}
