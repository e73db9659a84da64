//! A hold of any kind, from the async or the blocking API.

use super::*;

/// A hold of any kind.
pub(crate) struct Hold(pub(super) Inner);

pub(super) enum Inner {
    Async(asynchronous::Hold, Handle),
    Blocking(blocking::Hold),
}

impl Hold {
    /// Returns the guard. For a hold of several mutexes, returns the first one's guard.
    pub(crate) fn guard(&self) -> &pilotman_core::Guard {
        match &self.0 {
            Inner::Async(hold, _) => hold.guard(),
            Inner::Blocking(hold) => hold.guard(),
        }
    }

    pub(crate) fn state(&self) -> HoldState {
        match &self.0 {
            Inner::Async(hold, _) => hold.state(),
            Inner::Blocking(hold) => hold.state(),
        }
    }

    pub(crate) fn token(&self) -> Option<u64> {
        self.guard().token()
    }

    /// Returns the token, and panics if there is none.
    #[track_caller]
    pub(crate) fn fenced_token(&self) -> u64 {
        self.token().expect("a fenced hold should have a token")
    }

    pub(crate) fn try_release(self) -> Result<Release> {
        match self.0 {
            Inner::Async(hold, handle) => {
                let task = handle.spawn(async move { hold.release().await });
                handle.block_on(task).unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
            }
            Inner::Blocking(hold) => hold.release(),
        }
    }

    /// Releases the lock, and panics if it had already been lost.
    #[track_caller]
    pub(crate) fn release(self) {
        match self.try_release() {
            Ok(Release::Released) => {}
            Ok(lost) => panic!("the lock should have been held to the end: {lost:?}"),
            Err(error) => panic!("the release failed: {error}"),
        }
    }

    /// Waits up to `limit` for a loss to be reported.
    pub(crate) fn lost_within(&self, limit: Duration) -> Option<LossReason> {
        match &self.0 {
            Inner::Async(asynchronous::Hold::Multi(hold), handle) => {
                let lost = hold.lost();
                handle.block_on(async { tokio::time::timeout(limit, lost).await.ok().map(|(_, reason)| reason) })
            }
            Inner::Async(hold, handle) => {
                let lost = hold.guard().lost();
                handle.block_on(async { tokio::time::timeout(limit, lost).await.ok() })
            }
            Inner::Blocking(hold) => match hold {
                blocking::Hold::Plain(guard) => guard.lost_within(limit),
                blocking::Hold::Fenced(guard) => guard.lost_within(limit),
                blocking::Hold::Multi(guard) => guard.lost_within(limit).map(|(_, reason)| reason),
                blocking::Hold::Upgradeable(guard) => guard.lost_within(limit),
            },
        }
    }

    pub(crate) fn try_upgrade(&mut self, wait: Wait) -> Result<bool> {
        match &mut self.0 {
            Inner::Async(hold, handle) => handle.block_on(hold.upgrade(wait)),
            Inner::Blocking(hold) => hold.upgrade(wait),
        }
    }

    /// Returns whether the hold was upgraded. Unlike [`Self::try_upgrade`], panics on an error.
    #[track_caller]
    pub(crate) fn upgrade(&mut self, wait: Wait) -> bool {
        self.try_upgrade(wait).unwrap_or_else(|error| panic!("the upgrade failed: {error}"))
    }

    /// Returns the async guard itself, for use on another thread.
    pub(crate) fn into_async_guard(self) -> pilotman_core::Guard {
        match self.0 {
            Inner::Async(asynchronous::Hold::Plain(guard), _) => guard,
            _ => panic!("only for plain holds of the async API"),
        }
    }
}

impl fmt::Debug for Hold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.guard().fmt(f)
    }
}
