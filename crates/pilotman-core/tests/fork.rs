//! Tests of forked children, which inherit the parent's memory but not its threads.
#![cfg(unix)]
#![allow(unsafe_code)]

mod common;

use std::future::{Future, pending};
use std::io::{PipeWriter, Read, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use common::{Flag, TIMEOUT};
use pilotman_core::backend::{Attempt, Backend, BoxFuture, DirectBackend, Grant, Holding, Outcome, Prepared, Released};
use pilotman_core::clock::{Clock, SystemClock};
use pilotman_core::{Capabilities, ErrorKind, HoldState, LockOptions, Locks, Primitive, Result, Target};
use pollster::block_on;

/// This must be the only test in the binary: forking during another test could copy a locked mutex.
#[test]
fn forked_child_is_independent_of_its_parent_under_load_in_real_time() {
    a_child_can_make_locks_of_its_own();
    a_child_does_not_hold_the_locks_of_its_parent();
    a_child_does_not_set_the_timer_of_its_parent();
    a_child_gets_a_timer_while_its_parent_is_busy();
    a_child_does_not_cancel_requests_of_its_parent();
    a_child_does_not_send_requests_through_its_parent();
    a_child_cannot_resign_the_leadership_of_its_parent();
    a_child_does_not_acquire_for_waiters_of_its_parent();
    the_exit_of_a_child_waits_only_for_its_own_releases();
}

/// A backend whose requests run in the caller's own task. It grants the first attempt. Later attempts never get an
/// answer, and neither do releases from the caller's task.
#[derive(Debug, Default)]
struct SilentBackend {
    is_held: AtomicBool,
    /// The number of background releases, abandons and dropped attempts.
    cleanups: Arc<AtomicU32>,
    /// Gets a byte for each background release, after a delay.
    released: Option<PipeWriter>,
}

/// Counts its own drop. A real request's destructor may lock a mutex that the child inherited in a locked state.
struct DropCounter(Arc<AtomicU32>);

impl Drop for DropCounter {
    fn drop(&mut self) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

impl Backend for SilentBackend {
    fn kind(&self) -> &'static str {
        "silent"
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.extensions().capabilities();
        capabilities.mutex = true;
        capabilities
    }

    fn prepare(&self, _: &Target, _: &LockOptions) -> Result<Prepared> {
        Ok(Arc::new(()))
    }

    fn physical_name(&self, _: &Target) -> Result<String> {
        Ok(String::new())
    }

    fn try_acquire<'a>(&'a self, _: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(pending())
    }

    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>> {
        self.cleanups.fetch_add(1, Ordering::SeqCst);
        Box::pin(async { attempts.iter().map(|_| Ok(())).collect() })
    }

    fn release<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>> {
        self.cleanups.fetch_add(1, Ordering::SeqCst);
        Box::pin(async {
            if let Some(mut released) = self.released.as_ref() {
                tokio::time::sleep(Duration::from_millis(100)).await;
                released.write_all(b"x").unwrap();
            }
            holds.iter().map(|_| Ok(Released::Free { others_wait: false })).collect()
        })
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async { Ok(()) })
    }

    fn direct(&self) -> Option<&dyn DirectBackend> {
        Some(self)
    }
}

impl DirectBackend for SilentBackend {
    fn try_acquire<'a>(&'a self, _: &'a Attempt) -> BoxFuture<'a, Result<Option<Outcome>>> {
        if self.is_held.swap(true, Ordering::SeqCst) {
            Box::pin(async {
                let _counter = DropCounter(self.cleanups.clone());
                pending().await
            })
        } else {
            Box::pin(async { Ok(Some(Outcome::Granted(Grant::default()))) })
        }
    }

    fn release<'a>(&'a self, _: &'a Arc<Holding>) -> BoxFuture<'a, Result<Released>> {
        Box::pin(pending())
    }
}

fn a_child_does_not_hold_the_locks_of_its_parent() {
    let mut guard = Some(block_on(Locks::memory().mutex("a").acquire()).unwrap());
    let child = Child::fork(|| {
        let guard = guard.take().unwrap();
        let is_told = std::pin::pin!(guard.lost()).poll(&mut Context::from_waker(Waker::noop())).is_ready();
        let is_lost = guard.state() == HoldState::Lost && guard.remaining() == Some(Duration::ZERO);
        is_told && is_lost && block_on(guard.finish()).is_err_and(|error| error.kind() == ErrorKind::Lost)
    });
    assert_eq!(child.join(), Some(0), "the parent can release the lock at any time");
    block_on(guard.unwrap().finish()).unwrap();
}

fn a_child_does_not_cancel_requests_of_its_parent() {
    let backend = SilentBackend::default();
    let cleanups = backend.cleanups.clone();
    let locks = Locks::new(backend);
    let guard = block_on(locks.mutex("a").acquire()).unwrap();
    let other = locks.mutex("b");
    let mut requests = (Box::pin(guard.release()), Box::pin(other.acquire()));
    let mut context = Context::from_waker(Waker::noop());
    assert!(requests.0.as_mut().poll(&mut context).is_pending() && requests.1.as_mut().poll(&mut context).is_pending());
    let child = Child::fork(|| {
        drop(requests);
        std::thread::sleep(Duration::from_millis(100));
        cleanups.load(Ordering::SeqCst) == 0
    });
    assert_eq!(child.join(), Some(0), "the child must not use the parent's connection");
}

fn the_exit_of_a_child_waits_only_for_its_own_releases() {
    let guard = block_on(Locks::new(SilentBackend::default()).mutex("a").acquire()).unwrap();
    let mut release = Box::pin(guard.release());
    assert!(release.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    for has_own_lock in [false, true] {
        let ((mut reader, writer), start) = (std::io::pipe().unwrap(), Instant::now());
        let child = Child::fork(|| {
            if has_own_lock {
                let own = Locks::new(SilentBackend { released: Some(writer), ..SilentBackend::default() });
                drop(block_on(own.mutex("a").acquire()).unwrap());
            }
            std::process::exit(0)
        });
        assert_eq!(child.join(), Some(0));
        assert!(start.elapsed() < Duration::from_millis(1500), "the child must not wait for its parent's release");
        assert_eq!(reader.read(&mut [0]).unwrap(), usize::from(has_own_lock));
    }
}

fn a_child_does_not_send_requests_through_its_parent() {
    let locks = Locks::new(SilentBackend::default());
    let child = Child::fork(|| block_on(locks.list()).is_err_and(|error| error.kind() == ErrorKind::Closed));
    assert_eq!(child.join(), Some(0), "the child must not use the parent's connection");
}

fn a_child_cannot_resign_the_leadership_of_its_parent() {
    let election = Locks::memory().election("a");
    let leadership = block_on(election.campaign("parent")).unwrap();
    let child = Child::fork(|| {
        block_on(leadership.resign()).is_err() && block_on(election.leader()).is_ok_and(|leader| leader.is_some())
    });
    assert_eq!(child.join(), Some(0), "the parent should still be the leader");
}

fn a_child_does_not_acquire_for_waiters_of_its_parent() {
    let locks = Locks::memory();
    let mutex = locks.mutex("a");
    let guard = block_on(mutex.acquire()).unwrap();
    let mut waiter = Box::pin(mutex.acquire());
    let mut context = Context::from_waker(Waker::noop());
    assert!(waiter.as_mut().poll(&mut context).is_pending());
    let child = Child::fork(|| {
        // On other backends, a child sees the loss without any help: it has no locks, and renews no leases.
        block_on(locks.force_release("a", Primitive::Mutex)).unwrap();
        let is_lost = guard.ensure_held().is_err();
        std::thread::sleep(Duration::from_millis(200));
        is_lost && block_on(locks.inspect("a", Primitive::Mutex)).unwrap().holders.is_empty()
    });
    assert_eq!(child.join(), Some(0), "nobody in the child would release that hold");
}

fn a_child_can_make_locks_of_its_own() {
    let locks = Locks::memory();
    let _held = block_on(locks.mutex("a").acquire()).unwrap();
    // Start the timer thread before the fork, so that the child inherits its stale state.
    assert!(block_on(locks.mutex("a").try_acquire_for(Duration::from_millis(20))).unwrap().is_none());
    let child = Child::fork(|| {
        let refused = block_on(locks.mutex("b").try_acquire()).is_err_and(|error| error.kind() == ErrorKind::Closed);
        let own = Locks::memory();
        let held = block_on(own.mutex("a").acquire());
        let timed_out = block_on(own.mutex("a").try_acquire_for(Duration::from_millis(20)));
        refused && held.is_ok() && matches!(timed_out, Ok(None))
    });
    assert_eq!(child.join(), Some(0), "new locks and their timeouts should work in the child");
}

fn a_child_does_not_set_the_timer_of_its_parent() {
    let clock = SystemClock::new();
    let distant_alarm = clock.arm(clock.now().after(Duration::from_secs(3600)), Waker::noop().clone());
    let (mut armed_reader, mut armed_writer) = std::io::pipe().unwrap();
    let child = Child::fork(|| {
        let is_signalled = armed_reader.read_exact(&mut [0]).is_ok();
        let clock = SystemClock::new();
        clock.arm(clock.now().after(Duration::from_secs(600)), Waker::noop().clone());
        is_signalled
    });
    let flag = Arc::new(Flag::default());
    clock.arm(clock.now().after(Duration::from_secs(1)), flag.clone().into());
    armed_writer.write_all(b"x").unwrap();
    assert_eq!(child.join(), Some(0));
    let start = Instant::now();
    while !flag.is_set() {
        assert!(start.elapsed() < TIMEOUT, "the child must not delay the parent's alarm");
        std::thread::sleep(Duration::from_millis(5));
    }
    clock.disarm(distant_alarm);
}

fn a_child_gets_a_timer_while_its_parent_is_busy() {
    let is_done = AtomicBool::new(false);
    let all_passed = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) && SystemClock::new().check().is_ok() {
                std::hint::spin_loop();
            }
        });
        let all_passed = (0..50).all(|_| Child::fork(|| SystemClock::new().check().is_ok()).join() == Some(0));
        is_done.store(true, Ordering::Relaxed);
        all_passed
    });
    assert!(all_passed, "the child must not wait for a mutex that a thread of the parent held at the fork");
}

/// A forked child, killed when it is dropped.
struct Child {
    pid: libc::pid_t,
    ended: bool,
}

impl Child {
    /// Runs `work` in a child, which exits with 0 if `work` returns `true`.
    fn fork(work: impl FnOnce() -> bool) -> Self {
        // SAFETY: the child runs `work` and exits, so none of the parent's destructors run. The C library keeps the
        // allocator usable across `fork`. This is the only test in the binary, so no other test's thread is busy.
        match unsafe { libc::fork() } {
            0 => {
                let passed = catch_unwind(AssertUnwindSafe(work)).unwrap_or(false);
                // SAFETY: `_exit` has no preconditions.
                unsafe { libc::_exit(i32::from(!passed)) }
            }
            pid if pid > 0 => Self { pid, ended: false },
            _ => panic!("fork: {}", std::io::Error::last_os_error()),
        }
    }

    /// Returns the child's wait status, or `None` if it hangs.
    fn join(mut self) -> Option<i32> {
        let start = Instant::now();
        while start.elapsed() < TIMEOUT {
            let mut status = 0;
            // SAFETY: `status` outlives the call, and nothing else waits for this child.
            if unsafe { libc::waitpid(self.pid, &raw mut status, libc::WNOHANG) } == self.pid {
                self.ended = true;
                return Some(status);
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        None
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        if !self.ended {
            // SAFETY: the child has not been reaped, so its pid can't have been reused.
            unsafe {
                libc::kill(self.pid, libc::SIGKILL);
                libc::waitpid(self.pid, std::ptr::null_mut(), 0);
            }
        }
    }
}
