//! The `Locks` entry point, which selects a backend at run time.

use std::fmt;
use std::ops::Deref;

use pilotman_core::backend::BoxFuture;
use pilotman_core::{Election, LockProvider, Mutex, Result, RwLock, Semaphore};

use crate::Builder;

/// The environment variable that contains the backend's URL.
pub const BACKEND_VARIABLE: &str = "PILOTMAN_BACKEND";

/// The environment variable that lists [waivers](crate::Waiver), like the URL option `allow`. It lets you share a URL
/// with programs that reject that option, such as psql.
pub const ALLOW_VARIABLE: &str = "PILOTMAN_ALLOW";

/// The entry point: creates locks on a backend that is chosen at run time. Cheap to clone.
///
/// Its methods are those of [`pilotman_core::Locks`], to which it dereferences.
///
/// ```
/// # async fn example() -> pilotman::Result<()> {
/// let locks = pilotman::Locks::connect("memory://").await?;
/// let guard = locks.mutex("send-invoice:42").acquire().await?;
/// guard.finish().await?;
/// # Ok(())
/// # }
/// # tokio::runtime::Runtime::new().unwrap().block_on(example()).unwrap();
/// ```
#[derive(Clone)]
pub struct Locks(pilotman_core::Locks);

impl Locks {
    /// Opens the backend at a URL, such as `file:///var/lib/myjob/locks` or
    /// `redis://:password@10.0.0.5/2?lease=10s`. [`backends`](crate::backends) lists all forms of URL.
    ///
    /// For Redis, .NET-style addresses also work: a bare `127.0.0.1:6379`, or a StackExchange.Redis connection string
    /// such as `contoso.redis.cache.windows.net:6380,password=…,ssl=True,abortConnect=False`.
    ///
    /// The backend connects on first use. Call [`check`](pilotman_core::Locks::check) to connect now.
    ///
    /// # Errors
    ///
    /// `Misconfigured` for an invalid URL, an unknown scheme or option, or conflicting options. No error quotes the
    /// URL, because it may contain a password.
    ///
    /// # Cancel safety
    ///
    /// The future completes on the first poll and opens no connection.
    pub async fn connect(url: &str) -> Result<Self> {
        Self::open(url)
    }

    /// Opens the backend at `url`. This is [`Self::connect`] for code that is not `async`.
    pub fn open(url: &str) -> Result<Self> {
        Self::builder().use_url(url).build()
    }

    /// Opens the backend whose URL is in the `PILOTMAN_BACKEND` environment variable, with the [waivers](crate::Waiver)
    /// in `PILOTMAN_ALLOW`.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if the variable is missing or empty, or if its URL is invalid.
    pub fn from_env() -> Result<Self> {
        Self::builder().use_env().build()
    }

    /// Returns a builder that takes typed options.
    pub fn builder() -> Builder {
        Builder::new()
    }

    /// Creates in-process locks, shared only by clones of the returned value.
    pub fn memory() -> Self {
        pilotman_core::Locks::memory().into()
    }

    /// Returns a leader election among the processes that use this name; see [`pilotman_core::Locks::election`].
    // Without this method, `LockProvider::election` would hide the one behind `Deref`, which also takes a `String`.
    pub fn election(&self, name: impl AsRef<str>) -> Election {
        self.0.election(name)
    }

    /// Returns the underlying [`pilotman_core::Locks`].
    pub fn as_core(&self) -> &pilotman_core::Locks {
        &self.0
    }
}

impl From<pilotman_core::Locks> for Locks {
    fn from(locks: pilotman_core::Locks) -> Self {
        Self(locks)
    }
}

impl Deref for Locks {
    type Target = pilotman_core::Locks;

    fn deref(&self) -> &pilotman_core::Locks {
        &self.0
    }
}

impl LockProvider for Locks {
    fn mutex(&self, name: &str) -> Mutex {
        self.0.mutex(name)
    }

    fn rw_lock(&self, name: &str) -> RwLock {
        self.0.rw_lock(name)
    }

    fn semaphore(&self, name: &str, permits: u32) -> Semaphore {
        self.0.semaphore(name, permits)
    }

    fn try_get<'a>(
        &'a self,
        name: &'a str,
        timeout: std::time::Duration,
    ) -> BoxFuture<'a, Result<Option<pilotman_core::Guard>>> {
        self.0.try_get(name, timeout)
    }
}

impl fmt::Debug for Locks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
