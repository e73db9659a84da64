//! Describes what to acquire: a name, a primitive, and options.

use std::collections::BTreeSet;
use std::fmt;
use std::num::NonZeroU32;
use std::time::Duration;

use crate::{Name, Waiver};

/// The kind of lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Primitive {
    /// A mutex: one holder.
    Mutex,
    /// Shared access to a reader-writer lock. Excludes writers.
    Read,
    /// A read lock that can be upgraded to a write lock. It can coexist with readers, but not with another upgradeable
    /// read.
    UpgradeableRead,
    /// Exclusive access to a reader-writer lock.
    Write,
    /// One permit of a semaphore with this many permits.
    Permit(NonZeroU32),
}

impl Primitive {
    /// Returns the stable lower-case name used in logs and metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Mutex => "mutex",
            Self::Read => "read",
            Self::UpgradeableRead => "upgradeable_read",
            Self::Write => "write",
            Self::Permit(_) => "permit",
        }
    }

    /// Returns how many holds of this kind a lock can have at once, or `None` if there is no limit.
    pub const fn limit(self) -> Option<u32> {
        match self {
            Self::Mutex | Self::Write | Self::UpgradeableRead => Some(1),
            Self::Permit(permits) => Some(permits.get()),
            Self::Read => None,
        }
    }
}

impl fmt::Display for Primitive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A lock: a name and a primitive.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Target {
    /// The name.
    pub name: Name,
    /// The way the lock is held.
    pub primitive: Primitive,
}

/// The options of a lock. Waiters in one process share an entry in the backend's queue only if their options are equal.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
#[non_exhaustive]
pub struct LockOptions {
    /// How long a hold lasts unless it is renewed. `None`: the backend's default. Only for backends with leases.
    pub lease: Option<Duration>,
    /// The longest pause between two attempts, on backends that poll. `None`: the backend's default.
    pub retry: Option<Duration>,
    /// How long a holder may keep the lock. After that, the hold is lost with
    /// [`HoldLimit`](crate::LossReason::HoldLimit). `None`: no limit.
    pub hold_at_most: Option<Duration>,
    /// Whether each hold gets a fencing token.
    pub token: bool,
    /// Whether to skip the fencing token, even on backends that issue one by default. [`Self::token`] overrides this.
    pub without_token: bool,
    /// Whether an acquire keeps retrying an unreachable backend until the acquire's timeout, instead of failing. Either
    /// way, an acquire that is already waiting for a holder tolerates an outage of a few seconds.
    pub retry_unreachable: bool,
    /// How long a server may take to answer one request. `None`: 2 s, or a sixth of the lease if that is shorter. etcd
    /// and Kubernetes get 5 s and MongoDB 6 s, or a third of the lease. It never extends a lease, and a renewal gets
    /// half of the lease at most. The value given to the builder also applies to locks that set none, and to requests
    /// that belong to no lock.
    ///
    /// It measures the server's silence, so it doesn't end a wait behind this process's other requests.
    pub operation_timeout: Option<Duration>,
    /// The unsafe setups that are accepted. Only the value given to the builder counts, and it applies to all locks.
    pub allow: BTreeSet<Waiver>,
    /// Whether the caller goes on to wait if a single attempt fails. Such an attempt yields as a waiter does, for
    /// example during a [free turn](crate::backend::FreeTurns).
    pub will_wait: bool,
    /// How long such a caller waits in all. Its single attempt must not yield for that long.
    pub wait_limit: Option<Duration>,
    /// Whether the caller reports an error and starts over, so that no acquire needs to outlast a read-only server.
    #[doc(hidden)]
    pub will_restart: bool,
}

impl LockOptions {
    /// Sets the [operation timeout](field@Self::operation_timeout).
    #[must_use]
    pub fn operation_timeout(self, timeout: Duration) -> Self {
        Self { operation_timeout: Some(timeout), ..self }
    }

    /// Returns whether an acquire goes on while its address leads to the read-only old primary.
    pub(crate) fn awaits_new_primary(&self) -> bool {
        self.retry_unreachable && !self.will_restart
    }
}
