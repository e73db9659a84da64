//! The blocking calls that acquire several locks.

use super::*;

impl Locks {
    /// See [`crate::Locks::acquire_all`].
    pub fn acquire_all<I>(&self, names: I) -> Result<MultiGuard>
    where
        I: IntoIterator + Send,
        I::Item: AsRef<str>,
    {
        block_on(self.0.acquire_all(names)).map(MultiGuard)
    }

    /// See [`crate::Locks::try_acquire_all`].
    pub fn try_acquire_all<I>(&self, names: I) -> Result<Option<MultiGuard>>
    where
        I: IntoIterator + Send,
        I::Item: AsRef<str>,
    {
        Ok(block_on(self.0.try_acquire_all(names))?.map(MultiGuard))
    }

    /// See [`crate::Locks::try_acquire_all_for`]. The wait can be ended by a [`CancelToken`].
    ///
    /// # Errors
    ///
    /// Any error of [`crate::Locks::try_acquire_all_for`], and `Cancelled`.
    pub fn try_acquire_all_for<I>(
        &self,
        names: I,
        limit: Duration,
        cancel: Option<&CancelToken>,
    ) -> Result<Option<MultiGuard>>
    where
        I: IntoIterator + Send,
        I::Item: AsRef<str>,
    {
        Ok(wait(cancel, self.0.try_acquire_all_for(names, limit))?.map(MultiGuard))
    }

    /// See [`crate::Locks::acquire_all_timeout`]. A [`CancelToken`] can end the wait with `Cancelled`.
    pub fn acquire_all_timeout<I>(&self, names: I, limit: Duration, cancel: Option<&CancelToken>) -> Result<MultiGuard>
    where
        I: IntoIterator + Send,
        I::Item: AsRef<str>,
    {
        wait(cancel, self.0.acquire_all_timeout(names, limit)).map(MultiGuard)
    }

    /// See [`crate::Locks::acquire_all_fenced`]. A [`CancelToken`] can end the wait with `Cancelled`.
    pub fn acquire_all_fenced<I>(
        &self,
        names: I,
        limit: Duration,
        cancel: Option<&CancelToken>,
    ) -> Result<FencedMultiGuard>
    where
        I: IntoIterator + Send,
        I::Item: AsRef<str>,
    {
        wait(cancel, self.0.acquire_all_fenced(names, limit)).map(FencedMultiGuard)
    }

    /// See [`crate::Locks::acquire_all_as`].
    pub fn acquire_all_as<I>(&self, names: I, primitive: Primitive) -> Result<MultiGuard>
    where
        I: IntoIterator + Send,
        I::Item: AsRef<str>,
    {
        block_on(self.0.acquire_all_as(names, primitive)).map(MultiGuard)
    }

    /// See [`crate::Locks::try_acquire_all_as`]. A [`CancelToken`] can end the wait with `Cancelled`.
    pub fn try_acquire_all_as<I>(
        &self,
        names: I,
        primitive: Primitive,
        limit: Duration,
        cancel: Option<&CancelToken>,
    ) -> Result<Option<MultiGuard>>
    where
        I: IntoIterator + Send,
        I::Item: AsRef<str>,
    {
        Ok(wait(cancel, self.0.try_acquire_all_as(names, primitive, limit))?.map(MultiGuard))
    }
}
