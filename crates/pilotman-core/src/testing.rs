//! Locks for application tests, with control over contention, failures and time.
//!
//! ```
//! # use pilotman_core as pilotman;
//! use std::time::Duration;
//!
//! use pilotman::testing::TestLocks;
//! use pilotman::{Error, ErrorKind, Locks};
//!
//! /// The code under test.
//! async fn send(locks: &Locks, invoice: u32) -> pilotman::Result<bool> {
//!     match locks.mutex(format!("invoice:{invoice}")).try_acquire().await? {
//!         Some(guard) => guard.finish().await.map(|()| true),
//!         None => Ok(false),
//!     }
//! }
//!
//! # async fn example() -> pilotman::Result<()> {
//! let test = TestLocks::new();
//! let locks = Locks::from(test.locks());
//!
//! let other = test.hold("invoice:42");
//! assert!(!send(&locks, 42).await?, "another process holds the lock");
//! drop(other);
//! assert!(send(&locks, 42).await?);
//!
//! test.fail("invoice:42", Error::unavailable("the server is down"));
//! assert_eq!(send(&locks, 42).await.unwrap_err().kind(), ErrorKind::Unavailable);
//! test.restore("invoice:42");
//!
//! let guard = locks.mutex("import").hold_at_most(Duration::from_secs(3600)).acquire().await?;
//! test.advance(Duration::from_secs(3601));
//! assert!(guard.ensure_held().is_err(), "an hour has passed");
//!
//! let guard = locks.mutex("import").acquire().await?;
//! test.lose("import");
//! assert_eq!(guard.finish().await.unwrap_err().kind(), ErrorKind::Lost);
//! # Ok(())
//! # }
//! # pollster::block_on(example()).unwrap();
//! ```

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::clock::ManualClock;
use crate::memory::MemoryBackend;
use crate::sync::lock;
use crate::{Error, Guard, Locks, Primitive};

/// Maps a lock name to the error that its acquires fail with.
pub(crate) type Failures = Arc<Mutex<HashMap<String, Error>>>;

/// In-memory [`Locks`] with simulated contention, losses and errors. The [module docs](self) have an example.
///
/// Time stands still: waits, leases and time limits expire only when the test calls [`advance`](Self::advance).
pub struct TestLocks {
    locks: Locks,
    /// The locks of a simulated second process.
    other_process: Locks,
    clock: Arc<ManualClock>,
    failures: Failures,
}

impl TestLocks {
    /// Creates test locks, all of which are free.
    pub fn new() -> Self {
        let (clock, failures) = (ManualClock::new(), Failures::default());
        let backend = MemoryBackend::failing(failures.clone());
        let other_process = Locks::builder(backend.sibling()).clock(clock.clone()).build();
        Self { locks: Locks::builder(backend).clock(clock.clone()).build(), other_process, clock, failures }
    }

    /// The locks for the code under test. They are also a [`LockProvider`](crate::LockProvider).
    ///
    /// If that code takes a `pilotman::Locks` or a `pilotman::blocking::Locks`, convert the result with `Locks::from`.
    pub fn locks(&self) -> Locks {
        self.locks.clone()
    }

    /// Simulates another process holding a mutex until the guard is dropped.
    ///
    /// # Panics
    ///
    /// If the mutex is held already.
    pub fn hold(&self, name: &str) -> Guard {
        let guard = pollster::block_on(self.other_process.mutex(name).try_acquire());
        guard.ok().flatten().unwrap_or_else(|| panic!("the mutex '{name}' is already held, or its name is invalid"))
    }

    /// Makes the holder of a mutex lose it.
    ///
    /// # Panics
    ///
    /// If nobody holds the mutex.
    pub fn lose(&self, name: &str) {
        let broken = pollster::block_on(self.other_process.force_release(name, Primitive::Mutex));
        assert!(broken.is_ok_and(|holders| !holders.is_empty()), "nobody holds the mutex '{name}'");
    }

    /// Makes every acquire of this name fail with `error`, until [`restore`](Self::restore) is called.
    pub fn fail(&self, name: &str, error: Error) {
        lock(&self.failures).insert(name.to_owned(), error);
    }

    /// Undoes [`fail`](Self::fail).
    pub fn restore(&self, name: &str) {
        lock(&self.failures).remove(name);
    }

    /// Advances the clock.
    pub fn advance(&self, time: Duration) {
        self.clock.advance(time);
    }
}

impl Default for TestLocks {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for TestLocks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestLocks").field("locks", &self.locks).finish_non_exhaustive()
    }
}
