//! A clock, a runtime and a backend that the test drives.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use pilotman_conformance::faults::{Faults, Faulty, Operation};
use pilotman_core::clock::{Clock, ManualClock, Time};
use pilotman_core::memory::MemoryBackend;
use pilotman_core::{Error, Guard, Locks, Primitive, Waiting};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

/// One `Locks` on a faulty memory backend. Time and tasks advance only when the test says so.
pub(crate) struct World {
    pub(crate) runtime: Runtime,
    pub(crate) clock: Arc<ManualClock>,
    pub(crate) locks: Locks,
    pub(crate) faults: Faults,
}

pub(crate) const LEASE: Duration = Duration::from_secs(30);
/// The engine's reserve for clock error: 1 % of [`LEASE`] plus 2 ms.
pub(crate) const DRIFT: Duration = Duration::from_millis(302);
pub(crate) const SECOND: Duration = Duration::from_secs(1);
pub(crate) const MILLI: Duration = Duration::from_millis(1);

pub(crate) fn world() -> World {
    world_with_waiting(Waiting::Queue)
}

pub(crate) fn world_with_waiting(waiting: Waiting) -> World {
    world_with_backend(Faulty::new(MemoryBackend::new()).waiting(waiting))
}

/// Returns a world in which attempts and releases run in the caller's task, not in a background task.
pub(crate) fn world_with_inline_calls() -> World {
    world_with_backend(Faulty::new(MemoryBackend::new()).waiting(Waiting::Queue).made_by_callers())
}

pub(crate) fn world_with_backend(backend: Faulty) -> World {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let clock = ManualClock::new();
    let faults = backend.faults();
    let locks = Locks::builder(backend).clock(clock.clone()).runtime(runtime.handle().clone()).build();
    World { runtime, clock, locks, faults }
}

impl World {
    /// Runs all tasks that are ready, without advancing the clock.
    pub(crate) fn settle(&self) {
        self.runtime.block_on(async {
            for _ in 0..100 {
                tokio::task::yield_now().await;
            }
        });
    }

    /// Advances the clock from alarm to alarm, and runs the tasks that each one wakes.
    pub(crate) fn advance(&self, by: Duration) {
        let end = self.clock.now().after(by);
        self.settle();
        while let Some(alarm) = self.clock.next_alarm().filter(|alarm| *alarm <= end) {
            self.clock.advance(alarm.since(self.clock.now()));
            self.settle();
        }
        self.clock.advance(end.since(self.clock.now()));
        self.settle();
    }

    pub(crate) fn advance_to(&self, since_start: Duration) {
        self.advance(Time::ZERO.after(since_start).since(self.clock.now()));
        assert_eq!(self.clock.now(), Time::ZERO.after(since_start), "the clock was already past that time");
    }

    pub(crate) fn run<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(future)
    }

    pub(crate) fn spawn<T: Send + 'static>(&self, future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        let task = self.runtime.spawn(future);
        self.settle();
        task
    }

    /// Returns the result of a task, which must end without any advance of the clock.
    #[track_caller]
    pub(crate) fn result<T>(&self, task: JoinHandle<T>) -> T {
        self.settle();
        assert!(task.is_finished(), "the task is still waiting");
        self.run(task).unwrap()
    }

    /// Acquires the mutex `name` with [`LEASE`].
    pub(crate) fn take(&self, name: &str) -> Guard {
        self.run(self.locks.mutex(name).lease(LEASE).acquire()).unwrap()
    }

    /// Returns how many holders the mutex `name` has.
    pub(crate) fn holders(&self, name: &str) -> usize {
        self.run(self.locks.inspect(name, Primitive::Mutex)).unwrap().holders.len()
    }

    /// Returns how often an operation was called.
    pub(crate) fn calls(&self, operation: Operation) -> usize {
        self.faults.calls(operation)
    }

    /// Returns the time of each call of an operation, in milliseconds since the start.
    pub(crate) fn times(&self, operation: Operation) -> Vec<u64> {
        self.faults.log_of(operation).iter().map(|call| call.at.as_nanos() / 1_000_000).collect()
    }

    #[track_caller]
    pub(crate) fn assert_no_locks_left(&self) {
        self.settle();
        assert_eq!(self.run(self.locks.list()).unwrap(), []);
    }
}

pub(crate) fn outage() -> Error {
    Error::unavailable("refused for a test")
}
