//! What only some backends offer, and the capabilities that follow from it.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::{
    AttemptId, BoxFuture, Describe, Diagnose, ForceRelease, Holding, Inspect, List, Neighbours, Prune, RecordStore,
    Released, SharedReads, Spec, Support,
};
use crate::{Capabilities, Error, Result, Votes};

/// The optional parts of a backend. By default, there are none.
///
/// A backend usually implements these traits itself, and sets their fields to `Some(self)`. A wrapper returns the value
/// of its inner backend, and replaces only the parts that it intercepts. It then also keeps the parts that later
/// releases add.
///
/// The `Debug` output names the parts that are present.
#[derive(Clone, Copy, Default)]
#[non_exhaustive]
pub struct Extensions<'a> {
    /// Tells who holds a lock. Elections and jobs need it too.
    pub inspect: Option<&'a dyn Inspect>,
    /// Lists locks.
    pub list: Option<&'a dyn List>,
    /// Breaks the holds of others.
    pub force_release: Option<&'a dyn ForceRelease>,
    /// Removes what unused locks leave behind.
    pub prune: Option<&'a dyn Prune>,
    /// Finds unsafe setups.
    pub diagnose: Option<&'a dyn Diagnose>,
    /// Says where the locks are, and why some kinds are missing.
    pub describe: Option<&'a dyn Describe>,
    /// Stores the records of elections and scheduled jobs.
    pub records: Option<&'a dyn RecordStore>,
    /// Keeps a mutex held without a process.
    pub detach: Option<&'a dyn Detach>,
    /// Turns an upgradeable read into a write.
    pub upgrade: Option<&'a dyn Upgrade>,
    /// Lets a long line of readers in one process share one hold.
    pub shared_reads: Option<&'a dyn SharedReads>,
    /// Leaves a busy lock free now and then, for programs that poll.
    pub leave_free: Option<&'a dyn LeaveFree>,
    /// Recognizes clients that use the same lock names without meaning to share them.
    pub neighbours: Option<&'a dyn Neighbours>,
    /// Lets waits and jobs outlast the election of a new server.
    pub failover: Option<&'a dyn Failover>,
    /// Shows how the nodes of a quorum have voted.
    pub voting: Option<&'a dyn Voting>,
    /// Lets other requests and processes use a hold.
    pub handles: Option<&'a dyn Handles>,
}

impl<'a> Extensions<'a> {
    /// Returns the capabilities that follow from these extensions: `inspect`, `list`, `force_release`, `prune`,
    /// `records`, `detach` and `upgradeable`. All others are off, for the backend to set.
    pub fn capabilities(&self) -> Capabilities {
        Capabilities {
            inspect: self.inspect.is_some(),
            list: self.list.is_some_and(|list| list.support() == Support::Always),
            force_release: self.force_release.is_some_and(|release| release.support() == Support::Always),
            prune: self.prune.is_some_and(|prune| prune.support() == Support::Always),
            records: self.records.is_some(),
            detach: self.detach.is_some(),
            upgradeable: self.upgrade.is_some(),
            ..Capabilities::NONE
        }
    }

    pub(crate) fn require_inspect(self) -> Result<&'a dyn Inspect> {
        self.inspect.ok_or_else(|| Error::unsupported("this backend can't tell who holds a lock"))
    }

    pub(crate) fn require_list(self) -> Result<&'a dyn List> {
        self.list.ok_or_else(|| Error::unsupported("this backend can't list its locks"))
    }

    pub(crate) fn require_force_release(self) -> Result<&'a dyn ForceRelease> {
        self.force_release.ok_or_else(|| Error::unsupported("this backend can't break a lock"))
    }

    pub(crate) fn require_prune(self) -> Result<&'a dyn Prune> {
        self.prune.ok_or_else(|| Error::unsupported("this backend has nothing that it can prune"))
    }

    pub(crate) fn require_detach(self) -> Result<&'a dyn Detach> {
        self.detach.ok_or_else(|| Error::unsupported("this backend can't keep a lock without a process"))
    }

    pub(crate) fn require_upgrade(self) -> Result<&'a dyn Upgrade> {
        self.upgrade.ok_or_else(|| Error::unsupported("this backend doesn't support upgradeable reads"))
    }
}

impl fmt::Debug for Extensions<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [
            self.inspect.map(|_| "inspect"),
            self.list.map(|_| "list"),
            self.force_release.map(|_| "force_release"),
            self.prune.map(|_| "prune"),
            self.diagnose.map(|_| "diagnose"),
            self.describe.map(|_| "describe"),
            self.records.map(|_| "records"),
            self.detach.map(|_| "detach"),
            self.upgrade.map(|_| "upgrade"),
            self.shared_reads.map(|_| "shared_reads"),
            self.leave_free.map(|_| "leave_free"),
            self.neighbours.map(|_| "neighbours"),
            self.failover.map(|_| "failover"),
            self.voting.map(|_| "voting"),
            self.handles.map(|_| "handles"),
        ];
        f.debug_set().entries(parts.into_iter().flatten()).finish()
    }
}

/// Keeps a mutex held without a process. The engine may repeat each of these calls.
///
/// Another process knows only the id of such a hold, so its [`Holding`] has no state.
pub trait Detach: Sync {
    /// Atomically gives a mutex's hold the new `id`, and a lease of `duration` from now. Returns `false` if no hold has
    /// either id. [`Backend::release`](super::Backend::release) must accept the new id without any state.
    fn detach<'a>(&'a self, hold: &'a Holding, id: AttemptId, duration: Duration) -> BoxFuture<'a, Result<bool>>;

    /// Atomically gives a detached hold a lease of `duration` from now, and keeps its id and token. Waiters must notice
    /// a shorter lease. Returns `false` if the hold has ended, even if nobody has taken the lock since.
    fn renew_detached<'a>(&'a self, hold: &'a Holding, duration: Duration) -> BoxFuture<'a, Result<bool>>;

    /// Releases a detached hold. No guard knows its deadline, so an expired lease must be reported as gone.
    fn release_detached<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<Released>>;
}

/// Turns an upgradeable read into a write.
pub trait Upgrade: Sync {
    /// Waits for the readers to leave, and upgrades. If the future is dropped, the hold stays an upgradeable read.
    fn upgrade<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<()>>;

    /// Upgrades if there are no readers now. Returns whether it did.
    fn try_upgrade<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<bool>>;
}

/// Gives programs that poll a chance at a lock that always has waiters.
pub trait LeaveFree: Sync {
    /// Returns whether the lock is in a [free turn](super::FreeTurns): an interval in which waiters leave the lock free.
    /// The engine then skips local hand-offs and lets non-waiting attempts overtake waiters. Must not block.
    fn is_left_free(&self, spec: &Spec) -> bool;
}

/// Tells the election of a new server from a cluster that is gone.
pub trait Failover: Sync {
    /// Returns how long the servers take at most to replace a leader that hangs, with their default settings. Waits and
    /// jobs outlast that, as long as a member answers.
    fn longest_failover(&self) -> Duration;

    /// Returns whether any member of the cluster answers, even without a leader. The engine asks before it gives up in
    /// an outage. It drops the future after a second.
    fn any_member_answers(&self) -> BoxFuture<'_, bool>;
}

/// Shows how the nodes of a quorum have voted. No method does I/O.
pub trait Voting: Sync {
    /// Returns the latest votes for this hold.
    fn votes(&self, hold: &Holding) -> Option<Votes>;

    /// Returns the votes from the last failed acquire of this lock, or `None` if there are none.
    fn refusal(&self, spec: &Spec) -> Option<Votes>;
}

/// Lets other requests and processes use a hold. No method does I/O.
pub trait Handles: Sync {
    /// Returns the server's lease id, if the server lets other requests require that lease.
    fn lease_id(&self, hold: &Holding) -> Option<String> {
        let _ = hold;
        None
    }

    /// Returns a file descriptor through which a child process can inherit the hold.
    #[cfg(unix)]
    fn descriptor(&self, hold: &Holding) -> Option<Arc<std::os::fd::OwnedFd>> {
        let _ = hold;
        None
    }
}
