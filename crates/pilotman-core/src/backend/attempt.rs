//! The values that the engine and a backend exchange about one lock.

use std::any::Any;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

#[cfg(doc)]
use super::Backend;
use super::{AttemptId, BoxFuture};
use crate::clock::Time;
use crate::{LockOptions, LossReason, Target};

/// What [`Backend::prepare`] derives from one target (a name and a primitive) and its options, for example the physical
/// name.
pub type Prepared = Arc<dyn Any + Send + Sync>;

/// A target with its options, checked and prepared.
#[derive(Clone)]
pub struct Spec {
    /// Name and primitive.
    pub target: Target,
    /// The options.
    pub options: LockOptions,
    /// The requested lease, or the backend's default. `None` if the hold doesn't expire.
    pub lease: Option<Duration>,
    /// What [`Backend::prepare`] returned.
    pub prepared: Prepared,
}

impl Spec {
    /// Downcasts the result of [`Backend::prepare`] to `T`.
    ///
    /// # Panics
    ///
    /// If the value is not a `T`, which means that a different backend prepared it.
    pub fn prepared<T: Any + Send + Sync>(&self) -> &T {
        self.prepared.downcast_ref().expect("the spec was prepared by a different backend")
    }
}

impl fmt::Debug for Spec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Spec").field("target", &self.target).field("options", &self.options).finish_non_exhaustive()
    }
}

/// Whether the holds of a lock get fencing tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenPolicy {
    /// Each hold gets a token.
    Required,
    /// A hold gets a token if the backend [always issues one](crate::Fencing::Always).
    IfFree,
    /// The holder wants no token, so a backend can skip creating one.
    Declined,
}

impl TokenPolicy {
    /// Returns what [`token`](LockOptions::token) and [`without_token`](LockOptions::without_token) ask for together.
    pub fn of(options: &LockOptions) -> Self {
        match (options.token, options.without_token) {
            (true, _) => Self::Required,
            (false, true) => Self::Declined,
            (false, false) => Self::IfFree,
        }
    }
}

/// One attempt to acquire.
#[derive(Debug, Clone)]
pub struct Attempt {
    /// The id.
    pub id: AttemptId,
    /// The lock to acquire, and its options.
    pub spec: Arc<Spec>,
    /// Whether the caller will wait if the lock is taken. If a writer will wait, the backend may keep new readers out.
    pub waits: bool,
}

/// The result of an attempt.
#[derive(Debug)]
pub enum Outcome {
    /// The lock is acquired.
    Granted(Grant),
    /// Others hold the lock.
    Contended {
        /// The longest time to wait before retrying, if known, such as the holder's remaining lease.
        retry_after: Option<Duration>,
    },
}

/// A successful acquire.
#[derive(Default)]
pub struct Grant {
    /// The fencing token, required if the options ask for one. A backend that normally issues a token with every hold
    /// may omit it if the options [decline it](TokenPolicy::Declined). The engine then never calls
    /// [`Backend::mint`] for the hold.
    pub token: Option<u64>,
    /// The start of the lease. `None` means the time of the engine's call, which is right for [`Backend::try_acquire`].
    /// If the grant arrived in a notification from the server, use the send time of the last request that still found
    /// the lock taken: the lease can't have started earlier.
    pub valid_from: Option<Time>,
    /// The initial lease, if it is shorter than the requested one. A server that hands a lock off to a waiter should
    /// grant only a short lease, because the waiter might be dead. The engine renews such a hold promptly.
    pub lease: Option<Duration>,
    /// Backend-specific state, passed back in each later call about this hold.
    pub state: Option<Box<dyn Any + Send + Sync>>,
}

impl fmt::Debug for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Grant")
            .field("token", &self.token)
            .field("valid_from", &self.valid_from)
            .field("lease", &self.lease)
            .finish_non_exhaustive()
    }
}

/// A hold, as the backend sees it.
pub struct Holding {
    /// The attempt that acquired the hold. Its id is the id of the hold.
    pub attempt: Attempt,
    /// The state from the [`Grant`].
    pub state: Option<Box<dyn Any + Send + Sync>>,
}

impl Holding {
    /// Downcasts the state from the [`Grant`]. Returns `None` if it is absent or not a `T`.
    pub fn state<T: Any + Send + Sync>(&self) -> Option<&T> {
        self.state.as_ref()?.downcast_ref()
    }
}

impl fmt::Debug for Holding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Holding").field("attempt", &self.attempt).finish_non_exhaustive()
    }
}

/// The result of a renewal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Renewal {
    /// The lease was extended.
    Renewed {
        /// The start of the new lease. `None` means the time of the engine's call.
        valid_from: Option<Time>,
    },
    /// The hold is gone. The renewal did not re-create it.
    Gone(LossReason),
}

/// The result of a release.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Released {
    /// The hold existed, and the lock is free now.
    Free {
        /// Whether the engine should pause so that waiters in other processes go first. A backend without a queue
        /// returns `true`, even if it can't tell whether such waiters exist. A backend with a queue returns `false`,
        /// because the queue already ensures fairness.
        others_wait: bool,
    },
    /// The hold was gone already.
    Gone(LossReason),
}

/// Reports when another attempt is worthwhile.
pub trait Watch: Send + Sync {
    /// Completes when something has changed since the last call, or since the watch began. Spurious wakeups are
    /// allowed. Dropping the future must not lose a change.
    fn changed(&mut self) -> BoxFuture<'_, ()>;
}
