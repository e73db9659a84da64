//! The interface for backends. Implement [`Backend`] to add a coordination service.
//!
//! A backend acquires, renews and releases holds. The [engine](crate) does everything else, for all backends: the lock
//! queue of the process, timeouts, cancelled futures, deadlines, renewals, background releases and metrics. These are
//! the rules:
//!
//! - **An attempt has an id**, unguessable and never used twice. What an attempt was granted is released under that
//!   id only. [`Backend::try_acquire`] twice under one id is one attempt.
//! - **Futures may be dropped at any point.** When the outcome of an attempt is not known (its future was dropped or
//!   failed with an error that is not [`has_no_effect`](crate::Error::has_no_effect)), the engine calls
//!   [`Backend::abandon`] with the id: whatever was granted, or is granted later, must be given back.
//! - **A renewal never re-creates a hold**, and a release removes only the hold of its own id.
//! - **An outage is not contention.** A backend says that others have a lock only if the server said so:
//!   [`Outcome::Contended`], [`Events::contended`]. What fails for the moment is a retryable `Unavailable` error, also a wait
//!   that the server has ended. The engine begins such a wait anew, with another attempt.
//! - All futures run on the engine's I/O thread, inside its runtime, and must not block it. Two kinds of backend are different.
//!   One whose attempts are but system calls ([`Backend::local`]) has all of its methods called on the caller's thread, where
//!   there may be no runtime. One that offers [`Backend::direct`] has some of its requests made in the caller's own task.
//! - [`Backend::prepare`] does no I/O and refuses bad names and options.
//!
//! The methods stand in this order: what takes and keeps locks, which each backend has; administration; what only some have.

use std::any::Any;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use crate::clock::{Clock, Time};
use crate::random::Random;
use crate::{Capabilities, Error, LockOptions, LossReason, Primitive, Result, Target, Votes};

mod diagnosis;
mod events;
mod free_turns;
mod host;
mod records;
mod timing;
pub use crate::engine::select::within;
pub use diagnosis::{Finding, Severity};
pub use events::Events;
pub(crate) use events::Sink;
pub use free_turns::FreeTurns;
pub use host::host_name;
pub use records::{NewRecord, Record, RecordKey, RecordKind, RecordStore, RecordVersion};
pub use timing::{OPERATION_LIMIT, drift, next_pause, operation_limit};

// Clearer names for the same items.
#[doc(no_inline)]
pub use self::{Holding as BackendHold, Inspection as LockInfo, Outcome as AcquireOutcome, Released as ReleaseReply};

/// A boxed future, as the methods of [`Backend`] return.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// What a backend keeps for one target and its options, made once by [`Backend::prepare`]: the physical name, say.
pub type Prepared = Arc<dyn Any + Send + Sync>;

/// The identity of one attempt and of the hold that it leads to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AttemptId(pub u128);

impl fmt::Display for AttemptId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl AttemptId {
    /// Returns a public id of the attempt, which gives no access. Whoever knows the whole id could release the hold.
    pub fn public(self) -> String {
        use std::hash::{DefaultHasher, Hash, Hasher};
        let mut hasher = DefaultHasher::new();
        self.hash(&mut hasher);
        format!("{:012x}", hasher.finish() >> 16)
    }
}

impl fmt::Debug for AttemptId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.public())
    }
}

/// A target with its options, checked and prepared.
#[derive(Clone)]
pub struct Spec {
    /// Name and primitive.
    pub target: Target,
    /// The options.
    pub options: LockOptions,
    /// The lease: the requested one, or the default of the backend. `None`: the hold doesn't expire.
    pub lease: Option<Duration>,
    /// What [`Backend::prepare`] returned.
    pub prepared: Prepared,
}

impl Spec {
    /// Returns the result of [`Backend::prepare`] as its own type.
    ///
    /// # Panics
    ///
    /// If it has another type, because another backend has prepared it.
    pub fn prepared<T: Any + Send + Sync>(&self) -> &T {
        self.prepared.downcast_ref().expect("a spec stays with the backend that prepared it")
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
    /// The request.
    pub spec: Arc<Spec>,
    /// Whether the caller waits if the lock is taken. A waiting writer may keep new readers out.
    pub waits: bool,
}

/// The result of an attempt.
#[derive(Debug)]
pub enum Outcome {
    /// The lock is acquired.
    Granted(Grant),
    /// Others hold the lock.
    Contended {
        /// When another attempt is worthwhile at the latest, if the backend knows that: the remaining lease of the
        /// holder.
        retry_after: Option<Duration>,
    },
}

/// A hold that a backend has given.
#[derive(Default)]
pub struct Grant {
    /// The fencing token. It is required if the options ask for one. A backend that gives one with every hold may omit it
    /// if the options [decline it](LockOptions::declines_token); the engine then never calls [`Backend::mint`] for the hold.
    pub token: Option<u64>,
    /// The start of the lease. `None`: the time of the engine's call, which is right for [`Backend::try_acquire`]. The
    /// lease of a grant that the server pushed starts when the last request was sent that the server answered with "not
    /// yours".
    pub valid_from: Option<Time>,
    /// The first lease, if it is shorter than the requested one. `None`: the requested one. A server should not hand a
    /// lock to a waiter, who may have died, for a whole lease. The engine renews such a hold at once.
    pub lease: Option<Duration>,
    /// State that the backend gets back with the hold.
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
    /// Returns the state from the [`Grant`] as its own type. `None`: there is none of this type.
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
    /// The lease starts again.
    Renewed {
        /// The start of the lease. `None`: the time of the engine's call.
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
        /// Whether other processes were seen waiting, so that this process lets them go first. A backend without a
        /// queue says `true`. One with a queue says `false`, because its queue does that.
        others_wait: bool,
    },
    /// The hold was gone already.
    Gone(LossReason),
}

/// Reports when another attempt is worthwhile.
pub trait Watch: Send + Sync {
    /// Completes when something has changed since the last call, or since the watch began. It may complete without a
    /// reason. Dropping the future loses no change.
    fn changed(&mut self) -> BoxFuture<'_, ()>;
}

/// A holder of a lock, as far as the backend knows it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Holder {
    /// Describes the holder for people: `pid 4711`, a host, the name of an application. It never contains the id that
    /// allows a release.
    pub owner: String,
    /// The primitive, if the backend knows it.
    pub primitive: Option<&'static str>,
    /// The time of the acquire.
    pub since: Option<SystemTime>,
    /// How long the hold lasts unless it is renewed.
    pub remaining: Option<Duration>,
    /// Its fencing token.
    pub token: Option<u64>,
}

impl Holder {
    /// Returns whether this holder is among others that were read at another time.
    pub fn is_among(&self, holders: &[Self]) -> bool {
        holders.iter().any(|other| (&other.owner, other.token) == (&self.owner, self.token))
    }
}

/// The state of one name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Inspection {
    /// The name. `None`: only the physical name is known.
    pub name: Option<String>,
    /// The physical name.
    pub physical: String,
    /// The holders. Empty: the lock is free.
    pub holders: Vec<Holder>,
    /// The number of waiters, if the backend knows it.
    pub waiters: Option<usize>,
    /// The last fencing token, if the backend keeps it.
    pub token: Option<u64>,
}

/// The environment that the engine gives a backend.
#[derive(Debug, Clone)]
pub struct Environment {
    /// The clock. A backend must use no other one.
    pub clock: Arc<dyn Clock>,
    /// Randomness.
    pub random: Arc<dyn Random>,
    /// Receives reports about holds.
    pub events: Events,
}

impl Environment {
    /// The [labels](crate::Labels) of this program, such as `deploy=blue`; empty without any.
    pub fn labels(&self) -> &str {
        self.events.labels()
    }

    /// What a server calls this program, with its labels behind it: `pilotman deploy=blue`. Labels that don't fit into `limit`
    /// bytes are cut, and end in dots.
    pub fn labelled(&self, name: &str, limit: usize) -> String {
        crate::labels::join(name, self.labels(), limit)
    }

    /// This process, for people who look at who holds a lock: `pid 4711 on web-1 deploy=blue`, in ASCII characters.
    pub fn process(&self) -> String {
        crate::labels::process(self.labels())
    }
}

/// A coordination service. See the [module](self) for the rules.
pub trait Backend: fmt::Debug + Send + Sync + 'static {
    // Taking and keeping locks.

    /// The stable lower-case name of the technology, such as `"redis"`.
    fn kind(&self) -> &'static str;

    /// Returns what the backend can do with its configuration.
    fn capabilities(&self) -> Capabilities;

    /// Starts the backend. The engine calls this once, before any other method.
    fn start(&self, environment: Environment) {
        let _ = environment;
    }

    /// Checks the name and the options, and maps the name. It does no I/O. The engine has already checked the
    /// capabilities.
    ///
    /// # Errors
    ///
    /// `InvalidName`, `Misconfigured` or `Unsupported`.
    fn prepare(&self, target: &Target, options: &LockOptions) -> Result<Prepared>;

    /// Returns the physical name, for people and other libraries.
    fn physical_name(&self, target: &Target) -> Result<String>;

    /// Prepares an attempt, by connecting for example. `None`: nothing is needed. It has a timeout of its own, which
    /// the timeout of the attempt does not shorten.
    fn ready(&self) -> Option<BoxFuture<'_, Result<()>>> {
        None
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

    /// Undoes attempts: releases what they were granted, or will be granted late, and leaves the queue. Returns one
    /// result for each.
    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>>;

    /// Renews leases. Returns one result for each hold.
    fn renew<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Renewal>>> {
        Box::pin(async move {
            holds.iter().map(|_| Err(Error::unsupported("holds of this backend don't expire"))).collect()
        })
    }

    /// Releases holds. Returns one result for each.
    fn release<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>>;

    /// Creates a fencing token for a hold that goes to another holder of this process.
    fn mint<'a>(&'a self, hold: &'a Holding) -> BoxFuture<'a, Result<u64>> {
        let _ = hold;
        Box::pin(async { Err(Error::unsupported("this backend gives no fencing tokens")) })
    }

    /// Closes connections and ends background work. The engine has released its holds before.
    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    // Administration.

    /// Checks that the backend can be reached and used.
    fn check(&self) -> BoxFuture<'_, Result<()>>;

    /// Returns the holders of a lock, of every primitive that the backend can tell apart.
    fn inspect<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Inspection>> {
        let _ = target;
        Box::pin(async { Err(Error::unsupported("this backend can't tell who holds a lock")) })
    }

    /// Lists the locks that the backend knows, held or not.
    fn list(&self) -> BoxFuture<'_, Result<Vec<Inspection>>> {
        Box::pin(async { Err(Error::unsupported("this backend can't list its locks")) })
    }

    /// Ends all holds of a target, and returns them.
    fn force_release<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Vec<Holder>>> {
        let _ = target;
        Box::pin(async { Err(Error::unsupported("this backend can't break a lock")) })
    }

    /// As [`Self::force_release`], but ends only these holds, as [`Self::inspect`] has returned them. Holders that came
    /// later keep the lock. By default, nothing is ended if there is another holder.
    fn force_release_of<'a>(&'a self, target: &'a Target, holders: &'a [Holder]) -> BoxFuture<'a, Result<Vec<Holder>>> {
        Box::pin(async move {
            let now = self.inspect(target).await?.holders;
            match now.iter().all(|holder| holder.is_among(holders)) {
                true => self.force_release(target).await,
                false => Ok(Vec::new()),
            }
        })
    }

    /// Checks that the backend is configured safely, and changes nothing. What it can't check is a note, not an error.
    /// By default, it only checks that the backend can be used.
    fn diagnose(&self) -> BoxFuture<'_, Result<Vec<Finding>>> {
        Box::pin(async {
            self.check().await?;
            Ok(vec![Finding::fine("use", "it can be reached and used")])
        })
    }

    // What only some have.

    /// Explains why a primitive is unsupported, if there is more to say. The engine asks only if the capabilities
    /// exclude it.
    fn unsupported(&self, primitive: Primitive) -> Option<Error> {
        let _ = primitive;
        None
    }

    /// Set if attempts, releases and mints are but local system calls, which the engine then makes on the caller's
    /// thread. The corresponding methods of this trait are never called then.
    fn local(&self) -> Option<&dyn LocalBackend> {
        None
    }

    /// Set while attempts and releases may be made from any thread, by futures that need no runtime: the engine then polls them
    /// in the caller's own task, which is faster. Asked before each request; `None` while there is no connection, say.
    fn direct(&self) -> Option<&dyn DirectBackend> {
        None
    }

    /// Set if the backend keeps records beside its locks, which elections and scheduled jobs need. The capability
    /// [`records`](Capabilities::records) says the same.
    fn records(&self) -> Option<&dyn RecordStore> {
        None
    }

    /// Whether this lock is left to single attempts now, although tasks of this process wait for it ([`FreeTurns`]). A hold that
    /// comes back is then released instead of handed off, and a single attempt keeps what it is granted. Must not block.
    fn is_left_free(&self, spec: &Spec) -> bool {
        let _ = spec;
        false
    }

    /// Checks that a hold still exists, without leaving this machine. The engine calls it when somebody asks the guard.
    fn verify(&self, hold: &Holding) -> Option<LossReason> {
        let _ = hold;
        None
    }

    /// Starts to watch a hold, because somebody waits for its loss. The backend reports losses through
    /// [`Environment::events`].
    fn observe(&self, hold: &Arc<Holding>) {
        let _ = hold;
    }

    /// Turns an upgradeable read into a write, and waits for the readers to leave. If the future is dropped, the hold
    /// stays an upgradeable read.
    fn upgrade<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<()>> {
        let _ = hold;
        Box::pin(async { Err(Error::unsupported("this backend has no upgradeable reads")) })
    }

    /// Turns an upgradeable read into a write if there are no readers now.
    fn try_upgrade<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<bool>> {
        let _ = hold;
        Box::pin(async { Err(Error::unsupported("this backend has no upgradeable reads")) })
    }

    /// Returns the latest votes of a quorum about this hold.
    fn votes(&self, hold: &Holding) -> Option<Votes> {
        let _ = hold;
        None
    }

    /// Returns the votes of the last acquire of this lock that failed.
    fn refusal(&self, spec: &Spec) -> Option<Votes> {
        let _ = spec;
        None
    }

    /// Returns the server's id of the lease, if other requests can depend on it.
    fn lease_id(&self, hold: &Holding) -> Option<String> {
        let _ = hold;
        None
    }

    /// Returns the descriptor that passes the hold to a child process which inherits it.
    #[cfg(unix)]
    fn descriptor(&self, hold: &Holding) -> Option<Arc<std::os::fd::OwnedFd>> {
        let _ = hold;
        None
    }
}

/// A backend, or a part of one, that consists of local system calls. They must not block for long.
pub trait LocalBackend {
    /// As [`Backend::try_acquire`].
    ///
    /// # Errors
    ///
    /// Whatever keeps the lock from being had, except that others have it.
    fn try_acquire(&self, attempt: &Attempt) -> Result<Outcome>;

    /// As [`Self::try_acquire`], for a caller who waits if others have the lock. While the lock is left to single attempts
    /// ([`FreeTurns`]), it gets nothing.
    fn begin_wait(&self, attempt: &Attempt) -> Result<Outcome> {
        self.try_acquire(attempt)
    }

    /// As [`Backend::release`], of one hold.
    ///
    /// # Errors
    ///
    /// If the hold could not be given back.
    fn release(&self, hold: &Holding) -> Result<Released>;

    /// As [`Backend::mint`].
    ///
    /// # Errors
    ///
    /// If no token could be made.
    fn mint(&self, hold: &Holding) -> Result<u64>;
}

/// The part of a backend whose requests the caller's own task can make. Its futures are polled on any thread, inside any runtime
/// or none, and may be kept without being polled: they must not wait for anything that only a certain runtime does, and a release
/// must not overtake what it undoes.
pub trait DirectBackend: Sync {
    /// As [`Backend::try_acquire`]. `None`: it can't be said from here, and nothing was granted; the engine then asks in the usual
    /// way.
    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Option<Outcome>>>;

    /// As [`Self::try_acquire`], for a caller who waits if others have the lock. While the lock is left to single attempts
    /// ([`FreeTurns`]), it gets nothing.
    fn begin_wait<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Option<Outcome>>> {
        self.try_acquire(attempt)
    }

    /// As [`Backend::release`], of one hold.
    fn release<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<Released>>;
}
