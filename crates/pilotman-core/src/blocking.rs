//! The blocking API, for code without `async`.
//!
//! Uncontended calls on local backends (memory, files) are plain function calls: no runtime, no other thread. Waits can
//! be ended from another thread with a [`CancelToken`].
//!
//! ```
//! use pilotman_core::blocking::Locks;
//!
//! # fn main() -> pilotman_core::Result<()> {
//! let locks = Locks::from(pilotman_core::Locks::memory());
//! let guard = locks.mutex("invoice:42").acquire()?;
//! guard.finish()?;
//! # Ok(())
//! # }
//! ```

use std::future::Future;
use std::ops::Deref;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use crate::backend::{Finding, Holder, Inspection, Leftover, Page};
use crate::clock::Time;
use crate::select::{Either, either, within};
use crate::{
    Capabilities, Error, ErrorKind, FencedHeld, Held, HoldState, LockOptions, LossReason, Primitive, Release, Result,
};

/// Generates setters that delegate to the `async` type in the `inner` field.
macro_rules! setters {
    ($wrapped:ident: $($name:ident($($argument:ident: $type:ty)?)),*) => {$(
        #[doc = concat!("See [`crate::", stringify!($wrapped), "::", stringify!($name), "`].")]
        #[must_use]
        pub fn $name(self $(, $argument: $type)?) -> Self {
            Self { inner: self.inner.$name($($argument)?), ..self }
        }
    )*};
}

/// Generates the `name` and `with_cancel` methods.
macro_rules! name_and_cancel_methods {
    () => {
        /// Returns the name.
        pub fn name(&self) -> &str {
            self.inner.name()
        }

        /// Returns a copy whose waits end with [`ErrorKind::Cancelled`] when the cancel token is cancelled.
        #[must_use]
        pub fn with_cancel(&self, cancel: &CancelToken) -> Self {
            Self { inner: self.inner.clone(), cancel: Some(cancel.clone()) }
        }
    };
}

/// Implements `Deref` to the corresponding `async` type.
macro_rules! impl_deref {
    ($($wrapped:ident),*) => {$(
        impl Deref for $wrapped {
            type Target = crate::$wrapped;

            fn deref(&self) -> &crate::$wrapped {
                &self.0
            }
        }
    )*};
}

mod cancel;
mod election;
mod fill;
mod groups;
mod guard;
mod job;

pub use cancel::CancelToken;
pub use election::{Candidate, Election, LeaderStatus, Leadership, Observer, Term};
pub use guard::{FencedGuard, FencedMultiGuard, Guard, MultiGuard, UpgradeableGuard};
pub use job::{Job, JobRun, JobStart};

/// Blocks on a future. The library's own threads drive its timers and I/O.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    // Most calls complete on the first poll, so skip the cost of creating a real waker.
    match future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(done) => done,
        // In a Tokio task, channels stop once the task's budget is used up, and a blocked task never gets a new one.
        Poll::Pending => pollster::block_on(tokio::task::coop::unconstrained(future)),
    }
}

/// Blocks on a future until it completes or the cancel token is cancelled.
fn wait<T>(cancel: Option<&CancelToken>, future: impl Future<Output = Result<T>>) -> Result<T> {
    let Some(cancel) = cancel else { return block_on(future) };
    // Don't make an attempt if the token is already cancelled.
    if cancel.is_cancelled() {
        return Err(cancelled());
    }
    match block_on(either(pin!(future), pin!(cancel.cancelled()))) {
        Either::First(done) => done,
        Either::Second(()) => Err(cancelled()),
    }
}

fn cancelled() -> Error {
    Error::new(ErrorKind::Cancelled, "the wait was cancelled")
}

/// The blocking form of [`crate::Locks`]. Applications name `pilotman::blocking::Locks`, which dereferences to this.
///
/// ```
/// # use pilotman_core as pilotman;
/// # fn main() -> pilotman::Result<()> {
/// # let locks = pilotman::blocking::Locks::memory();
/// let guard = locks.mutex("invoice:42").acquire()?;
/// guard.finish()?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Locks(crate::Locks);

impl From<crate::Locks> for Locks {
    fn from(locks: crate::Locks) -> Self {
        Self(locks)
    }
}

impl Locks {
    /// Returns the `async` API of these locks. Both APIs share all state.
    pub fn as_async(&self) -> &crate::Locks {
        &self.0
    }

    /// See [`crate::Locks::memory`].
    pub fn memory() -> Self {
        Self(crate::Locks::memory())
    }

    /// See [`crate::Locks::mutex`].
    pub fn mutex(&self, name: impl AsRef<str>) -> Mutex {
        Mutex { inner: self.0.mutex(name), cancel: None }
    }

    /// See [`crate::Locks::rw_lock`].
    pub fn rw_lock(&self, name: impl AsRef<str>) -> RwLock {
        RwLock { inner: self.0.rw_lock(name), cancel: None }
    }

    /// See [`crate::Locks::semaphore`].
    pub fn semaphore(&self, name: impl AsRef<str>, permits: u32) -> Semaphore {
        Semaphore { inner: self.0.semaphore(name, permits), cancel: None }
    }

    /// See [`crate::Locks::election`].
    pub fn election(&self, name: impl AsRef<str>) -> Election {
        Election::new(self.0.election(name))
    }

    /// See [`crate::Locks::lock`].
    pub fn lock(&self, name: impl AsRef<str>, primitive: Primitive) -> Lock {
        Lock { inner: self.0.lock(name, primitive), cancel: None }
    }

    /// See [`crate::Locks::with_options`].
    #[must_use]
    pub fn with_options(&self, options: LockOptions) -> Self {
        Self(self.0.with_options(options))
    }

    /// See [`crate::Locks::with_physical_names`].
    #[must_use]
    pub fn with_physical_names(&self) -> Self {
        Self(self.0.with_physical_names())
    }

    /// See [`crate::Locks::default_options`].
    pub fn default_options(&self) -> LockOptions {
        self.0.default_options()
    }

    /// See [`crate::Locks::backend_kind`].
    pub fn backend_kind(&self) -> &'static str {
        self.0.backend_kind()
    }

    /// See [`crate::Locks::capabilities`].
    pub fn capabilities(&self) -> Capabilities {
        self.0.capabilities()
    }

    /// See [`crate::Locks::check`].
    pub fn check(&self) -> Result<()> {
        block_on(self.0.check())
    }

    /// See [`crate::Locks::physical_name`].
    pub fn physical_name(&self, name: &str, primitive: Primitive) -> Result<String> {
        self.0.physical_name(name, primitive)
    }

    /// See [`crate::Locks::inspect`].
    pub fn inspect(&self, name: &str, primitive: Primitive) -> Result<Inspection> {
        block_on(self.0.inspect(name, primitive))
    }

    /// See [`crate::Locks::list`].
    pub fn list(&self) -> Result<Vec<Inspection>> {
        block_on(self.0.list())
    }

    /// See [`crate::Locks::list_page`].
    pub fn list_page(&self, cursor: Option<String>) -> Result<Page<Inspection>> {
        block_on(self.0.list_page(cursor))
    }

    /// See [`crate::Locks::force_release`].
    pub fn force_release(&self, name: &str, primitive: Primitive) -> Result<Vec<Holder>> {
        block_on(self.0.force_release(name, primitive))
    }

    /// See [`crate::Locks::force_release_of`].
    pub fn force_release_of(&self, name: &str, primitive: Primitive, holders: &[Holder]) -> Result<Vec<Holder>> {
        block_on(self.0.force_release_of(name, primitive, holders))
    }

    /// See [`crate::Locks::prune`].
    pub fn prune(&self, older_than: Duration) -> Result<Vec<Leftover>> {
        block_on(self.0.prune(older_than))
    }

    /// See [`crate::Locks::prunable`].
    pub fn prunable(&self, older_than: Duration) -> Result<Vec<Leftover>> {
        block_on(self.0.prunable(older_than))
    }

    /// See [`crate::Locks::diagnose`].
    pub fn diagnose(&self) -> Result<Vec<Finding>> {
        block_on(self.0.diagnose())
    }

    /// See [`crate::Locks::close`].
    pub fn close(&self) {
        block_on(self.0.close());
    }

    /// See [`crate::Locks::close_and_report`].
    pub fn close_and_report(&self, patience: Duration) -> Vec<String> {
        block_on(self.0.close_and_report(patience))
    }

    /// See [`crate::Locks::round_trip`].
    pub fn round_trip(&self) -> Duration {
        self.0.round_trip()
    }
}

/// Generates the acquire methods. `$guard` wraps the guard of the `async` API.
macro_rules! acquire_methods {
    ($guard:ident, $handle:ident) => {
        /// Tries once to acquire the lock. Returns `None` if it is taken.
        ///
        /// # Errors
        ///
        /// Any error of the `async` method.
        pub fn try_acquire(&self) -> Result<Option<$guard>> {
            Ok(block_on(self.inner.try_acquire())?.map($guard))
        }

        /// Waits up to `limit` for the lock. Returns `None` on timeout. [`Duration::MAX`] means no limit.
        ///
        /// Check the result, and keep the guard: `try_acquire_for(limit)?; work();` works without the lock.
        ///
        /// # Errors
        ///
        /// Any error of the `async` method, or `Cancelled` if the cancel token is cancelled.
        pub fn try_acquire_for(&self, limit: Duration) -> Result<Option<$guard>> {
            Ok(wait(self.cancel.as_ref(), self.inner.try_acquire_for(limit))?.map($guard))
        }

        /// Acquires the lock, waiting as long as it takes.
        ///
        /// # Errors
        ///
        /// Any error of the `async` method, or `Cancelled` if the cancel token is cancelled.
        pub fn acquire(&self) -> Result<$guard> {
            wait(self.cancel.as_ref(), self.inner.acquire()).map($guard)
        }

        /// Acquires the lock, waiting up to `limit`.
        ///
        /// # Errors
        ///
        /// Any error of the `async` method, including `TimedOut`, or `Cancelled` if the cancel token is cancelled.
        pub fn acquire_timeout(&self, limit: Duration) -> Result<$guard> {
            wait(self.cancel.as_ref(), self.inner.acquire_timeout(limit)).map($guard)
        }

        /// Waits for the lock without a limit, runs `work`, and releases the lock; see [`Guard::run`].
        ///
        /// # Errors
        ///
        /// Any error of [`Self::acquire`], and `Lost` if the lock was lost before the work was done.
        pub fn run<T>(&self, work: impl FnOnce($handle) -> T) -> Result<T> {
            self.acquire()?.run(work)
        }

        name_and_cancel_methods!();
    };
}

/// Generates the lock option setters.
macro_rules! option_setters {
    () => {
        setters!(Lock: lease(lease: Duration), retry(pause: Duration), hold_at_most(limit: Duration));
        setters!(Lock: retry_unreachable(), without_token());
    };
}

macro_rules! fenced_method {
    () => {
        /// Returns a version of this lock whose guards always have a fencing token.
        ///
        /// # Errors
        ///
        /// `Unsupported` if the backend doesn't support fencing tokens.
        pub fn fenced(&self) -> Result<Fenced> {
            Ok(Fenced { inner: self.inner.fenced()?, cancel: self.cancel.clone() })
        }
    };
}

/// The blocking form of [`crate::Lock`].
///
/// ```
/// # use pilotman_core as pilotman;
/// # fn main() -> pilotman::Result<()> {
/// # let locks = pilotman::blocking::Locks::memory();
/// let mutex = locks.mutex("invoice:42");
/// let guard = mutex.acquire()?;
/// assert!(mutex.try_acquire()?.is_none());
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Lock {
    inner: crate::Lock,
    cancel: Option<CancelToken>,
}

impl Lock {
    acquire_methods!(Guard, Held);
    option_setters!();
    fenced_method!();
}

/// The blocking form of [`crate::Mutex`].
///
/// ```
/// # use pilotman_core as pilotman;
/// # fn main() -> pilotman::Result<()> {
/// # let locks = pilotman::blocking::Locks::memory();
/// use std::time::Duration;
///
/// if let Some(guard) = locks.mutex("invoice:42").try_acquire_for(Duration::from_secs(10))? {
///     guard.run(|_| println!("sending invoice 42"))?;
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Mutex {
    inner: crate::Mutex,
    cancel: Option<CancelToken>,
}

impl Mutex {
    acquire_methods!(Guard, Held);
    option_setters!();
    fenced_method!();

    /// See [`crate::Mutex::job`].
    pub fn job(&self) -> Job {
        Job { inner: self.inner.job(), cancel: self.cancel.clone() }
    }
}

/// The blocking form of [`crate::Semaphore`].
///
/// ```
/// # use pilotman_core as pilotman;
/// # fn main() -> pilotman::Result<()> {
/// # let locks = pilotman::blocking::Locks::memory();
/// let permit = locks.semaphore("smtp", 5).acquire()?;
/// permit.release()?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Semaphore {
    inner: crate::Semaphore,
    cancel: Option<CancelToken>,
}

impl Semaphore {
    acquire_methods!(Guard, Held);
    option_setters!();
    fenced_method!();

    /// Returns the number of permits.
    pub fn permits(&self) -> u32 {
        self.inner.permits()
    }
}

/// The blocking form of [`crate::Fenced`].
///
/// ```
/// # use pilotman_core as pilotman;
/// # fn main() -> pilotman::Result<()> {
/// # let locks = pilotman::blocking::Locks::memory();
/// let guard = locks.mutex("report").fenced()?.acquire()?;
/// println!("write with token {}", guard.token());
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Fenced {
    inner: crate::Fenced,
    cancel: Option<CancelToken>,
}

impl Fenced {
    acquire_methods!(FencedGuard, FencedHeld);
}

/// The blocking form of [`crate::RwLock`].
///
/// ```
/// # use pilotman_core as pilotman;
/// # fn main() -> pilotman::Result<()> {
/// # let locks = pilotman::blocking::Locks::memory();
/// let catalogue = locks.rw_lock("catalogue");
/// let first = catalogue.read()?;
/// let second = catalogue.read()?;
/// assert!(catalogue.try_write()?.is_none());
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct RwLock {
    inner: crate::RwLock,
    cancel: Option<CancelToken>,
}

/// Generates the four acquire methods for one mode of a reader-writer lock: read, write or upgradeable read.
macro_rules! mode_methods {
    ($guard:ident, $mode:literal, $try_once:ident, $try_for:ident, $forever:ident, $timeout:ident) => {
        #[doc = concat!("Acquires a ", $mode, " without waiting. Returns `None` if the lock is taken.")]
        ///
        /// # Errors
        ///
        /// Any error of the `async` method.
        pub fn $try_once(&self) -> Result<Option<$guard>> {
            Ok(block_on(self.inner.$try_once())?.map($guard))
        }

        #[doc = concat!("Acquires a ", $mode, ", waiting up to `limit`. Returns `None` on timeout.")]
        ///
        /// # Errors
        ///
        /// Any error of the `async` method, or `Cancelled` if the cancel token is cancelled.
        pub fn $try_for(&self, limit: Duration) -> Result<Option<$guard>> {
            Ok(wait(self.cancel.as_ref(), self.inner.$try_for(limit))?.map($guard))
        }

        #[doc = concat!("Acquires a ", $mode, ", waiting as long as it takes.")]
        ///
        /// # Errors
        ///
        /// Any error of the `async` method, or `Cancelled` if the cancel token is cancelled.
        pub fn $forever(&self) -> Result<$guard> {
            wait(self.cancel.as_ref(), self.inner.$forever()).map($guard)
        }

        #[doc = concat!("Acquires a ", $mode, ", waiting up to `limit`.")]
        ///
        /// # Errors
        ///
        /// Any error of the `async` method, including `TimedOut`, or `Cancelled` if the cancel token is cancelled.
        pub fn $timeout(&self, limit: Duration) -> Result<$guard> {
            wait(self.cancel.as_ref(), self.inner.$timeout(limit)).map($guard)
        }
    };
}

impl RwLock {
    mode_methods!(Guard, "read lock", try_read, try_read_for, read, read_timeout);
    mode_methods!(Guard, "write lock", try_write, try_write_for, write, write_timeout);
    mode_methods!(
        UpgradeableGuard,
        "read lock that can be upgraded to a write lock",
        try_upgradeable_read,
        try_upgradeable_read_for,
        upgradeable_read,
        upgradeable_read_timeout
    );
    option_setters!();
    name_and_cancel_methods!();

    /// Returns the read (shared) side as a [`Lock`].
    pub fn reader(&self) -> Lock {
        Lock { inner: self.inner.reader().clone(), cancel: self.cancel.clone() }
    }

    /// Returns the write (exclusive) side as a [`Lock`].
    pub fn writer(&self) -> Lock {
        Lock { inner: self.inner.writer().clone(), cancel: self.cancel.clone() }
    }
}
