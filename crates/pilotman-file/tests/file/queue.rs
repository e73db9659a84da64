//! Tests the order of waiters. Each waiter has its own backend, and the test drives its attempts manually.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::common::*;
use pilotman_core::backend::{Attempt, Backend, LocalBackend, Outcome, Watch};
use pilotman_core::{Locks, Primitive};
use pilotman_file::{FileBackend, FileOptions};
use pollster::block_on;

/// The queue skips a waiter that has made no attempt for this long. A busy machine can stall a test for just as long,
/// so assertions about the order also pass once this time has elapsed.
const WAITER_TIMEOUT: Duration = Duration::from_millis(500);

struct Waiter {
    lock: Lock,
    attempt: Attempt,
    _watch: Box<dyn Watch>,
}

impl Waiter {
    fn new(directory: &Path, primitive: Primitive) -> Self {
        let lock = lock(directory, "a", primitive);
        let attempt = lock.attempt(true);
        let _watch = block_on(lock.backend.watch(&attempt)).unwrap();
        Self { lock, attempt, _watch }
    }

    /// Makes an attempt, and releases the lock if it succeeds.
    fn acquires(&self) -> bool {
        self.lock.try_with(&self.attempt).unwrap().map(|held| self.lock.release(&held)).is_some()
    }
}

#[test]
fn waiters_acquire_in_order_of_arrival() {
    for primitive in [Primitive::Mutex, Primitive::Write, permits(2)] {
        let (directory, start) = (tempfile::tempdir().unwrap(), Instant::now());
        let mut waiters: Vec<_> = (0..9).map(|_| Waiter::new(directory.path(), primitive)).collect();
        drop(waiters.remove(4));
        for _ in 0..12 {
            let first = waiters.remove(0);
            assert!(!waiters.iter().any(Waiter::acquires) || start.elapsed() > WAITER_TIMEOUT, "{primitive}");
            assert!(first.acquires(), "{primitive}");
            waiters.push(Waiter::new(directory.path(), primitive));
        }
    }
}

#[test]
fn new_waiter_respects_the_queue_but_single_attempt_does_not() {
    let (directory, start) = (tempfile::tempdir().unwrap(), Instant::now());
    let _first = Waiter::new(directory.path(), Primitive::Mutex);
    let newcomer = lock(directory.path(), "a", Primitive::Mutex);
    assert!(newcomer.is_free());
    let outcome = newcomer.backend.begin_wait(&newcomer.attempt(false)).unwrap();
    assert!(matches!(outcome, Outcome::Contended { .. }) || start.elapsed() > WAITER_TIMEOUT);
}

#[test]
fn finished_wait_closes_queue_file() {
    let directory = tempfile::tempdir().unwrap();
    let first = Waiter::new(directory.path(), Primitive::Mutex);
    let newcomer = lock(directory.path(), "a", Primitive::Mutex);
    let _outcome = newcomer.backend.begin_wait(&newcomer.attempt(false)).unwrap();
    let watch = block_on(newcomer.backend.watch(&newcomer.attempt(true))).unwrap();
    drop((first, watch));
    let queue = directory.path().canonicalize().unwrap().join(".pilotman-queue-");
    let mut open = std::fs::read_dir("/proc/self/fd").unwrap().filter_map(|entry| entry.ok()?.path().read_link().ok());
    assert!(!open.any(|path| path.to_string_lossy().starts_with(queue.to_str().unwrap())));
}

#[test]
fn stopped_waiters_are_skipped_until_they_resume() {
    let directory = tempfile::tempdir().unwrap();
    let [_stopped, resumed, _also_stopped, last] = [(); 4].map(|()| Waiter::new(directory.path(), Primitive::Mutex));
    std::thread::sleep(WAITER_TIMEOUT + Duration::from_millis(10));
    assert!(last.acquires());
    let start = Instant::now();
    assert!(resumed.acquires());
    assert!(!last.acquires() || start.elapsed() > WAITER_TIMEOUT);
}

#[test]
fn killed_waiter_leaves_queue_at_once() {
    if role().is_some() {
        let _waiter = Waiter::new(&child_directory(), Primitive::Mutex);
        rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL).unwrap();
    }
    let directory = tempfile::tempdir().unwrap();
    let killed = child("queue::killed_waiter_leaves_queue_at_once", "waiter", directory.path()).output().unwrap();
    assert_eq!(killed.status.code(), None);
    assert!(Waiter::new(directory.path(), Primitive::Mutex).acquires());
}

#[test]
fn waiter_of_small_semaphore_does_not_delay_larger_one() {
    let directory = tempfile::tempdir().unwrap();
    let _held = lock(directory.path(), "a", permits(1)).take();
    let _small = Waiter::new(directory.path(), permits(1));
    assert!(Waiter::new(directory.path(), permits(2)).acquires());
}

#[test]
fn waiter_that_cannot_open_a_permit_is_skipped() {
    let directory = tempfile::tempdir().unwrap();
    let [first, second] = [(); 2].map(|()| Waiter::new(directory.path(), permits(2)));
    let holder = lock(directory.path(), "a", permits(2));
    // A directory takes the place of the permit's file during the first waiter's attempts, and is then removed. This
    // simulates a file that only the second waiter has permission to open.
    let obstacle = Path::new(&holder.backend.physical_name(&holder.spec.target).unwrap()).join("1");
    std::fs::create_dir(&obstacle).unwrap();
    let _held = holder.take();
    assert!(!first.acquires());
    std::thread::sleep(WAITER_TIMEOUT + Duration::from_millis(10));
    assert!(!first.acquires());
    std::fs::remove_dir(&obstacle).unwrap();
    assert!(second.acquires());
}

#[test]
fn all_waiters_get_the_lock_with_a_fallback_directory() {
    let [main, fallback] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    std::thread::scope(|scope| {
        for _ in 0..6 {
            scope.spawn(|| {
                let backend = FileBackend::new(FileOptions::new(main.path())).unwrap();
                let locks = Locks::new(backend.with_fallback(fallback.path()).unwrap());
                for _ in 0..10 {
                    let _guard = block_on(locks.mutex("a").acquire_timeout(TIMEOUT)).unwrap();
                    std::thread::sleep(Duration::from_millis(1));
                }
            });
        }
    });
}
