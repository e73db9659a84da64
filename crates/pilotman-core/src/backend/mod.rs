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
//! - **An outage is not contention.** Report [`Outcome::Contended`] or [`Events::contended`] only if the server said
//!   that the lock is taken. Report a transient failure, including a wait that the server cancelled, as a retryable
//!   `Unavailable` error. The engine restarts such a wait with a new attempt.
//! - Futures run in the runtime of the engine's I/O thread and must not block it. There are two exceptions. A backend
//!   that only makes system calls ([`Backend::local`]) is called on the caller's thread, possibly without a runtime.
//!   With [`Backend::direct`], some requests run in the caller's own task.
//! - A call that sends several requests reports their answers to its [`Budget`].
//! - [`Backend::prepare`] does no I/O and refuses bad names and options.
//!
//! The trait lists the locking methods first, then administration, then optional features.

use std::any::Any;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use crate::clock::{Clock, Time};
use crate::random::Random;
use crate::{Capabilities, Error, LockOptions, LossReason, Primitive, Result, Target, Votes, Waiver};

mod diagnosis;
mod events;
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
pub use crate::attempt_id::AttemptId;
pub use crate::calls::budget::Budget;
pub use crate::select::within;
pub use diagnosis::{Finding, Severity};
pub use events::Events;
pub(crate) use events::{Report, Sink};
pub use free_turns::FreeTurns;
pub use holder::Holder;
pub use host::{host_name, parent_namespace_uid};
pub use identity::Identity;
pub use leftover::Leftover;
pub use listing::{Inspection, Page};
#[doc(hidden)]
pub use neighbours::{Neighbour, Neighbours};
pub use records::{ListedJob, NewRecord, Record, RecordKey, RecordKind, RecordStore, RecordVersion};
pub use routes::{DirectBackend, LocalBackend};
#[doc(hidden)]
pub use shared_reads::{SharedReads, confirm_by_renewal};
pub use text::printable;
pub(crate) use timing::operation_timeout;
pub use timing::{OPERATION_LIMIT, SHORT_OUTAGE, before_timeout, drift, next_pause, operation_limit};

/// The boxed future that the methods of [`Backend`] return.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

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
    /// may omit it if the options [decline it](LockOptions::declines_token). The engine then never calls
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

/// The environment that the engine gives a backend.
#[derive(Debug, Clone)]
pub struct Environment {
    /// The clock that the backend must use for all timing.
    pub clock: Arc<dyn Clock>,
    /// Randomness.
    pub random: Arc<dyn Random>,
    /// Receives reports about holds.
    pub events: Events,
}

impl Environment {
    /// The [labels](crate::Labels) of this program, such as `deploy=blue`; empty if there are none.
    pub fn labels(&self) -> &str {
        self.events.labels()
    }

    /// Returns `name` followed by the labels, for use as a client name: `pilotman deploy=blue`. If the result would
    /// exceed `limit` bytes, the labels are truncated with `...` or left out.
    pub fn labelled(&self, name: &str, limit: usize) -> String {
        crate::labels::join(name, self.labels(), limit)
    }

    /// Returns whether the program accepts this unsafe setup, so that the backend must not refuse it.
    pub fn allows(&self, waiver: Waiver) -> bool {
        self.events.waivers.contains(&waiver)
    }

    /// Returns an ASCII description of this process, such as `pid 4711 on web-1 deploy=blue`.
    pub fn process(&self) -> String {
        crate::labels::process(self.labels())
    }
}

/// A coordination service. See the [module](self) for the rules.
pub trait Backend: fmt::Debug + Send + Sync + 'static {
    // Locking.

    /// The stable lower-case name of the technology, such as `"redis"`.
    fn kind(&self) -> &'static str;

    /// Returns what the backend can do with its configuration.
    fn capabilities(&self) -> Capabilities;

    /// Starts the backend. The engine calls this once, before any other method.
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

    /// Returns a future that does the setup before an attempt, such as connecting, or `None` if no setup is needed. The
    /// future must enforce its own timeout, because the attempt's timeout doesn't apply.
    fn ready(&self) -> Option<BoxFuture<'_, Result<()>>> {
        None
    }

    /// Like [`Self::ready`], without the setup that only a holder needs.
    #[doc(hidden)]
    fn ready_to_read(&self) -> Option<BoxFuture<'_, Result<()>>> {
        self.ready()
    }

    /// Returns whether any member of the cluster answers, even without a leader. The engine asks before it gives up
    /// in an outage, if the backend has a [`failover`](Capabilities::failover). It drops the future after a second.
    #[doc(hidden)]
    fn any_member_answers(&self) -> BoxFuture<'_, bool> {
        Box::pin(std::future::ready(false))
    }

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

    /// Creates a new fencing token for a local hand-off.
    fn mint<'a>(&'a self, hold: &'a Holding) -> BoxFuture<'a, Result<u64>> {
        let _ = hold;
        Box::pin(async { Err(Error::unsupported("this backend doesn't support fencing tokens")) })
    }

    /// Closes connections and ends background work. The engine releases its holds first.
    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    // Administration.

    /// Checks that the backend can be reached and used.
    fn check(&self) -> BoxFuture<'_, Result<()>>;

    /// Returns the holders of a lock. They include the holders of other primitives with the same name, as far as the
    /// backend can distinguish them.
    fn inspect<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Inspection>> {
        let _ = target;
        Box::pin(async { Err(Error::unsupported("this backend can't tell who holds a lock")) })
    }

    /// Returns `false` if the lock is free, or if one round trip can't tell. The command asks this before it inspects a
    /// mutex or a reader-writer lock, while it holds the other of the two. Override it if [`Self::inspect`] then costs
    /// more than one round trip.
    #[doc(hidden)]
    fn may_be_held<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<bool>> {
        let _ = target;
        Box::pin(async { Ok(true) })
    }

    /// Lists the locks that the backend knows, held or not.
    fn list(&self) -> BoxFuture<'_, Result<Vec<Inspection>>> {
        Box::pin(async { Err(Error::unsupported("this backend can't list its locks")) })
    }

    /// Returns the page of [`Self::list`] that has this cursor, or the first. By default, there is only one.
    fn list_page(&self, cursor: Option<String>) -> BoxFuture<'_, Result<Page<Inspection>>> {
        let _ = cursor;
        Box::pin(async { Ok(Page { items: self.list().await?, next: None }) })
    }

    /// Like [`Self::list_page`], but may leave out locks that have neither a holder nor a waiter.
    #[doc(hidden)]
    fn list_page_in_use(&self, cursor: Option<String>) -> BoxFuture<'_, Result<Page<Inspection>>> {
        self.list_page(cursor)
    }

    /// Ends all holds of a target, and returns their holders.
    fn force_release<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Vec<Holder>>> {
        let _ = target;
        Box::pin(async { Err(Error::unsupported("this backend can't break a lock")) })
    }

    /// Ends only the holds of `holders`, which come from [`Self::inspect`]. A holder that acquired the lock after that
    /// inspection should keep it. The default implementation inspects the lock again, and force-releases it only if all
    /// its holders are in `holders`. These are two separate steps, so a holder that arrives between them loses the lock
    /// too.
    fn force_release_of<'a>(&'a self, target: &'a Target, holders: &'a [Holder]) -> BoxFuture<'a, Result<Vec<Holder>>> {
        Box::pin(async move {
            let current = self.inspect(target).await?.holders;
            if current.iter().all(|holder| holder.is_among(holders)) {
                self.force_release(target).await
            } else {
                Ok(Vec::new())
            }
        })
    }

    /// Removes what was last used at least `older_than` ago, and returns it; a dry run only returns it. Must spare held
    /// and awaited locks, whatever changes during the call, and anything without which a token could go back.
    fn prune(&self, older_than: Duration, is_dry_run: bool) -> BoxFuture<'_, Result<Vec<Leftover>>> {
        let _ = (older_than, is_dry_run);
        Box::pin(async { Err(Error::unsupported("this backend has nothing that it can prune")) })
    }

    /// Like [`Self::prune`], for one page of the locks.
    #[doc(hidden)]
    fn prune_page(&self, age: Duration, is_dry_run: bool, _: Option<String>) -> BoxFuture<'_, Result<Page<Leftover>>> {
        Box::pin(async move { Ok(Page { items: self.prune(age, is_dry_run).await?, next: None }) })
    }

    /// Returns what the backend has noticed so far, for the command, which reads no logs. Does no I/O. A problem says
    /// why requests fail at the moment.
    #[doc(hidden)]
    fn warnings(&self) -> Vec<Finding> {
        Vec::new()
    }

    /// Returns a warning if the server may keep a lock for long after the process has exited. The command asks when it
    /// has given up its holds. Does no I/O.
    #[doc(hidden)]
    fn stranded_locks_warning(&self) -> Option<Finding> {
        None
    }

    /// Checks that the backend is configured safely, without changing anything. A check that can't run is reported as a
    /// note, not as an error. The default implementation only calls [`Self::check`].
    fn diagnose(&self) -> BoxFuture<'_, Result<Vec<Finding>>> {
        Box::pin(async {
            self.check().await?;
            Ok(vec![Finding::fine("use", "it can be reached and used")])
        })
    }

    // Optional features.

    /// Says where the locks are, so that a `pilotman run` inside a job recognizes the outer job's locks under another
    /// spelling of the URL. `url` is the address that opened this backend. Does no I/O. The default is empty, and the
    /// command then compares whole URLs.
    fn identity(&self, url: &str) -> Result<Identity> {
        let _ = url;
        Ok(Identity::default())
    }

    /// Returns an error that explains why this backend lacks `primitive`, or `None` for the engine's generic error.
    fn unsupported(&self, primitive: Primitive) -> Option<Error> {
        let _ = primitive;
        None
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

    /// Returns `Some` if a long line of readers may share one hold. The answer must not change.
    #[doc(hidden)]
    fn shared_reads(&self) -> Option<&dyn SharedReads> {
        None
    }

    /// Returns `Some` if the backend can recognize clients that use its lock names without meaning to share them.
    #[doc(hidden)]
    fn neighbours(&self) -> Option<&dyn Neighbours> {
        None
    }

    /// Returns the record store, which elections and scheduled jobs need. Must agree with the
    /// [`records`](Capabilities::records) capability.
    fn records(&self) -> Option<&dyn RecordStore> {
        None
    }

    /// Atomically gives a mutex's hold the new `id`, and a lease of `duration` from now. Returns `false` if no hold
    /// has either id. [`Self::release`] must accept the new id without any state. The engine calls this only with the
    /// [capability](Capabilities::detach), and may repeat it.
    fn detach<'a>(&'a self, hold: &'a Holding, id: AttemptId, duration: Duration) -> BoxFuture<'a, Result<bool>> {
        let _ = (hold, id, duration);
        Box::pin(async { Err(Error::unsupported("this backend can't keep a lock without a process")) })
    }

    /// Releases a hold that any process has [detached](Self::detach). No guard knows its deadline, so override this if
    /// [`Self::release`] doesn't report an expired lease as gone.
    fn release_detached<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<Released>> {
        let no_result = || Error::new(crate::ErrorKind::Internal, "the backend returned no result for a release");
        Box::pin(async move { self.release(std::slice::from_ref(hold)).await.pop().ok_or_else(no_result)? })
    }

    /// Atomically gives a [detached](Self::detach) hold a lease of `duration` from now, and keeps its id and token.
    /// Waiters must notice a shorter lease. Returns `false` if the hold has ended, even if nobody has taken the lock
    /// since. The engine may repeat this call.
    fn renew_detached<'a>(&'a self, hold: &'a Holding, duration: Duration) -> BoxFuture<'a, Result<bool>> {
        let _ = (hold, duration);
        Box::pin(async { Err(Error::unsupported("this backend can't renew the lease of a detached hold")) })
    }

    /// Returns whether the lock is in a [free turn](FreeTurns): an interval in which waiters leave the lock free, so
    /// that programs that poll can get it. The engine then skips local hand-offs and lets non-waiting attempts overtake
    /// waiters. Must not block.
    fn is_left_free(&self, spec: &Spec) -> bool {
        let _ = spec;
        false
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

    /// Waits for the readers to leave, and turns an upgradeable read into a write. If the future is dropped, the hold
    /// stays an upgradeable read.
    fn upgrade<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<()>> {
        let _ = hold;
        Box::pin(async { Err(Error::unsupported("this backend doesn't support upgradeable reads")) })
    }

    /// Turns an upgradeable read into a write if there are no readers now. Returns whether it did.
    fn try_upgrade<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<bool>> {
        let _ = hold;
        Box::pin(async { Err(Error::unsupported("this backend doesn't support upgradeable reads")) })
    }

    /// Returns the latest quorum votes for this hold.
    fn votes(&self, hold: &Holding) -> Option<Votes> {
        let _ = hold;
        None
    }

    /// Returns the quorum votes from the last failed acquire of this lock, or `None` if there are none.
    fn refusal(&self, spec: &Spec) -> Option<Votes> {
        let _ = spec;
        None
    }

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
