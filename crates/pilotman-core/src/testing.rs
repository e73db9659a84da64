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
//!         Some(guard) => guard.run(async |_| true).await,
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

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZeroU32;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use crate::clock::{Clock, ManualClock, TokioClock};
use crate::memory::MemoryBackend;
use crate::sync::lock;
use crate::{Error, Guard, Locks, LocksBuilder, Primitive};

/// Maps a lock name to the error that its acquires fail with.
pub(crate) type Failures = Arc<Mutex<BTreeMap<String, Error>>>;

/// In-memory [`Locks`] with simulated contention, losses and errors. The [module docs](self) have an example.
///
/// A hold is lost only by [`lose`](Self::lose) or at its time limit. Its lease always counts as just renewed.
pub struct TestLocks {
    locks: Locks,
    /// The locks of a simulated second process.
    other_process: Locks,
    clock: TestClock,
    failures: Failures,
}

enum TestClock {
    Manual(Arc<ManualClock>),
    Tokio(Arc<TokioClock>),
}

impl TestLocks {
    /// Creates test locks whose time stands still: waits and time limits expire only when the test calls
    /// [`advance`](Self::advance).
    pub fn new() -> Self {
        let clock = ManualClock::new();
        Self::build(TestClock::Manual(clock.clone()), |builder| builder.clock(clock.clone()))
    }

    /// Creates test locks that follow the time of the current tokio runtime. Under
    /// `#[tokio::test(start_paused = true)]`, timeouts and pauses then take no real time.
    ///
    /// # Panics
    ///
    /// Outside a tokio runtime.
    pub fn with_tokio_time() -> Self {
        let clock = TokioClock::start();
        let runtime = tokio::runtime::Handle::current();
        // Paused time jumps whenever the runtime is idle, so no work may run on another thread.
        Self::build(TestClock::Tokio(clock.clone()), |builder| builder.clock(clock.clone()).runtime(runtime.clone()))
    }

    fn build(clock: TestClock, configure: impl Fn(LocksBuilder) -> LocksBuilder) -> Self {
        let failures = Failures::default();
        let backend = MemoryBackend::for_tests(failures.clone());
        let other_process = configure(Locks::builder(backend.sibling())).build();
        Self { locks: configure(Locks::builder(backend)).build(), other_process, clock, failures }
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

    /// Makes the holders of a lock lose it: the mutex of this name or, if that is free, the reader-writer lock or the
    /// semaphore.
    ///
    /// # Panics
    ///
    /// If nobody holds a lock of this name.
    pub fn lose(&self, name: &str) {
        let is_broken = |primitive| {
            let broken = pollster::block_on(self.other_process.force_release(name, primitive));
            broken.is_ok_and(|holders| !holders.is_empty())
        };
        let primitives = [Primitive::Mutex, Primitive::Write, Primitive::Permit(NonZeroU32::MIN)];
        assert!(primitives.into_iter().any(is_broken), "nobody holds the lock '{name}'");
    }

    /// Makes every acquire of this name fail with `error`, until [`restore`](Self::restore) is called.
    ///
    /// An error of the kind `Unavailable` or `NoQuorum` is an outage, so it also fails [`Locks::check`]. That lets you
    /// test a readiness probe.
    pub fn fail(&self, name: &str, error: Error) {
        lock(&self.failures).insert(name.to_owned(), error);
    }

    /// Undoes [`fail`](Self::fail).
    pub fn restore(&self, name: &str) {
        lock(&self.failures).remove(name);
    }

    /// Advances the clock of the locks. Tokio's own timers don't notice.
    pub fn advance(&self, time: Duration) {
        match &self.clock {
            TestClock::Manual(clock) => clock.advance(time),
            TestClock::Tokio(clock) => clock.advance(time),
        }
    }

    /// Sets the date and the time of day that the schedules of jobs follow. No time passes for leases and timeouts.
    /// Test locks start at midnight UTC on Thursday, 1 January 2026.
    pub fn set_wall_time(&self, time: SystemTime) {
        match &self.clock {
            TestClock::Manual(clock) => clock.calendar.set(clock.now(), time),
            TestClock::Tokio(clock) => clock.calendar.set(clock.now(), time),
        }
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
