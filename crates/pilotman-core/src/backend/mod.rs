//! The interface for backends. Implement [`Backend`] to add a coordination service.
//!
//! A backend acquires, renews and releases holds. The [engine](crate) handles everything else: the in-process lock
//! queue, timeouts, cancelled futures, deadlines, renewal scheduling, background releases and metrics. A backend must
//! follow these rules:
//!
//! - **Each attempt has a unique, unguessable id.** Only this id can release its hold. Two calls of
//!   [`Backend::try_acquire`] with the same id are one attempt.
//! - **Futures may be dropped at any point.** The outcome of an attempt is unknown if its future was dropped, or failed
//!   with an error whose [`has_no_effect`](crate::Error::has_no_effect) is `false`. The engine then calls
//!   [`Backend::abandon`] with the id, and the backend must release any grant, even one that arrives later.
//! - **A renewal never re-creates a hold**, and a release removes only the hold of its own id. The engine also
//!   releases a lost hold, once its guard is dropped. So a backend can keep such a lock blocked until then.
//! - **Each request about a lost hold reports the loss**, even if no notification has arrived. That includes
//!   [`Backend::mint`], which fails with [`Error::lost`].
//! - **An outage is not contention.** Report [`Outcome::Contended`] or [`Events::contended`] only if the server said
//!   that the lock is taken. Report a transient failure, including a wait that the server cancelled, as a retryable
//!   [`Unavailable` error](BackendError). The engine restarts such a wait with a new attempt.
//! - Futures run in the runtime of the engine's I/O thread and must not block it. There are two exceptions. A backend
//!   that only makes system calls ([`Backend::local`]) is called on the caller's thread, possibly without a runtime.
//!   With [`Backend::direct`], some requests run in the caller's own task.
//! - A call that sends several requests reports their answers to its [`Budget`].
//! - [`Backend::prepare`] does no I/O and refuses bad names and options.
//!
//! [`Backend`] has the methods that take and keep locks. Everything that only some backends offer is one of the
//! [`Extensions`], such as inspecting, listing, force releases, and records for elections and jobs.
//!
//! The page *Add a backend* of the guide has a whole backend, a wrapper around one, and their tests.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;

use crate::{Capabilities, Error, LockOptions, LossReason, Result, Target};

mod admin;
mod attempt;
mod diagnosis;
mod environment;
mod events;
mod extensions;
mod free_turns;
mod holder;
mod host;
mod identity;
mod leftover;
mod listing;
mod neighbours;
mod records;
mod routes;
mod shared_reads;
mod text;
mod timing;
mod tuning;
pub use crate::attempt_id::AttemptId;
pub use crate::calls::budget::Budget;
pub use crate::error::{BackendError, Cause, Effect};
pub use crate::select::within;
pub use admin::{Describe, Diagnose, ForceRelease, Inspect, List, ListFilter, Prune, Stage, Support};
pub use attempt::{Attempt, Grant, Holding, Outcome, Prepared, Released, Renewal, Spec, TokenPolicy, Watch};
pub use diagnosis::{Finding, Severity};
pub use environment::Environment;
pub use events::Events;
pub(crate) use events::{Report, Sink};
pub use extensions::{Detach, Extensions, Failover, Handles, LeaveFree, Upgrade, Voting};
pub use free_turns::FreeTurns;
pub use holder::Holder;
pub use host::{host_name, parent_namespace_uid};
pub use identity::Identity;
pub use leftover::Leftover;
pub use listing::{Inspection, Page};
pub use neighbours::{Neighbour, Neighbours};
pub use records::{ListedJob, NewRecord, Record, RecordKey, RecordKind, RecordStore, RecordVersion};
pub use routes::{DirectBackend, LocalBackend};
pub use shared_reads::{SharedReads, confirm_by_renewal};
pub use text::printable;
pub(crate) use timing::operation_timeout;
pub use timing::{OPERATION_LIMIT, SHORT_OUTAGE, before_timeout, drift, next_pause, operation_limit};
pub(crate) use tuning::DEFAULT_BATCH_SIZE;
pub use tuning::Tuning;

/// The boxed future that the methods of [`Backend`] return.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// What the engine is about to do when it asks whether a backend is [ready](Backend::ready).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Acquire or change a hold.
    Hold,
    /// Use a record, or ask who holds a lock. That may need less setup than a hold.
    Read,
}

/// A coordination service. See the [module](self) for the rules.
pub trait Backend: fmt::Debug + Send + Sync + 'static {
    /// Returns the stable lower-case name of the technology, such as `"redis"`.
    fn kind(&self) -> &'static str;

    /// Returns what the backend can do with its configuration. Start with [`Extensions::capabilities`].
    fn capabilities(&self) -> Capabilities;

    /// Returns what the backend offers besides taking and keeping locks. The engine calls this often, so it must be
    /// cheap. The answer must not change.
    fn extensions(&self) -> Extensions<'_> {
        Extensions::default()
    }

    /// Returns how the engine should pace and batch its calls.
    fn tuning(&self) -> Tuning {
        Tuning::default()
    }

    /// Starts the backend. The engine calls this once, before it prepares any lock. It must do no I/O, and may be
    /// called without a runtime.
    fn start(&self, environment: Environment) {
        let _ = environment;
    }

    /// Checks the name and the options, and maps the name to its physical name. Does no I/O. The engine has already
    /// checked the capabilities.
    ///
    /// # Errors
    ///
    /// `InvalidName`, `Misconfigured` or `Unsupported`.
    fn prepare(&self, target: &Target, options: &LockOptions) -> Result<Prepared>;

    /// Returns the physical name, for display and for interoperating with other libraries.
    fn physical_name(&self, target: &Target) -> Result<String>;

    /// Returns a future that does the setup for this purpose, such as connecting, or `None` if no setup is needed. The
    /// future must enforce its own timeout, because the operation timeout doesn't apply.
    fn ready(&self, purpose: Purpose) -> Option<BoxFuture<'_, Result<()>>> {
        let _ = purpose;
        None
    }

    /// Checks that the backend can be reached and used.
    fn check(&self) -> BoxFuture<'_, Result<()>>;

    /// Tries once to acquire the lock. It does not wait for holders.
    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Outcome>>;

    /// Joins the queue of the backend, and completes when the lock is acquired. The engine calls it only if the
    /// capabilities say [`Waiting::Queue`](crate::Waiting::Queue).
    fn enqueue<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Grant>> {
        let _ = attempt;
        Box::pin(async { Err(Error::unsupported("this backend has no queue")) })
    }

    /// Watches for changes that make another attempt worthwhile. The engine calls it only if the capabilities say
    /// [`Waiting::Watch`](crate::Waiting::Watch).
    fn watch<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Box<dyn Watch>>> {
        let _ = attempt;
        Box::pin(async { Err(Error::unsupported("this backend has no watches")) })
    }

    /// Undoes attempts: removes them from the queue and releases any grant, even one that arrives later. Returns one
    /// result per attempt. `Ok` settles an attempt: the engine takes any later refusal for a rival's doing. So return a
    /// retryable error while one of its requests can still take effect.
    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>>;

    /// Renews leases. Returns one result for each hold.
    fn renew<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Renewal>>> {
        Box::pin(
            async move { holds.iter().map(|_| Err(Error::unsupported("this backend's locks don't expire"))).collect() },
        )
    }

    /// Releases holds. Returns one result for each.
    fn release<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>>;

    /// Creates a new fencing token when a hold passes to the next task of this process, which is a *local hand-off*. It
    /// must be greater than all earlier tokens of the lock. Fails with [`Error::lost`] if the hold is gone.
    fn mint<'a>(&'a self, hold: &'a Holding) -> BoxFuture<'a, Result<u64>> {
        let _ = hold;
        Box::pin(async { Err(Error::unsupported("this backend doesn't support fencing tokens")) })
    }

    /// Checks that a hold still exists, without network I/O. Returns the reason if the hold is known to be lost, and
    /// `None` otherwise. Called when a guard's state is read, and before a hand-off.
    fn verify(&self, hold: &Holding) -> Option<LossReason> {
        let _ = hold;
        None
    }

    /// Starts watching a hold, because a task wants to be told if the hold is lost. Report a loss through
    /// [`Environment::events`].
    fn observe(&self, hold: &Arc<Holding>) {
        let _ = hold;
    }

    /// Closes connections and ends background work. The engine releases its holds first.
    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// Returns `Some` if acquiring, releasing and creating tokens need only local system calls. The engine then calls
    /// the [`LocalBackend`] on the caller's thread, and never calls the corresponding methods of this trait.
    fn local(&self) -> Option<&dyn LocalBackend> {
        None
    }

    /// Returns `Some` while attempts and releases can run on any thread without a runtime. The engine then polls them
    /// in the caller's own task, which is faster. The engine calls this before each request, so a backend can return
    /// `None` while it is disconnected.
    fn direct(&self) -> Option<&dyn DirectBackend> {
        None
    }
}
