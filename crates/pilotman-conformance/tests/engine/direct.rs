//! Tests attempts and releases that run in the caller's task. A future that is dropped or no longer polled must not
//! block others.

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use pilotman_conformance::faults::{Faulty, Operation};
use pilotman_core::backend::{BackendError, Effect};
use pilotman_core::clock::{Alarm, Clock, ManualClock, Time};
use pilotman_core::memory::MemoryBackend;
use pilotman_core::{Error, ErrorKind, HoldState, Locks, Release, Waiting};

use crate::world::*;

/// The engine's time limit for one operation.
const OPERATION_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

fn poll<F: Future>(future: Pin<&mut F>) -> Poll<F::Output> {
    future.poll(&mut Context::from_waker(Waker::noop()))
}

#[test]
fn free_lock_needs_no_task() {
    let world = world_with_inline_calls();
    let mutex = world.locks.mutex("a");
    // Nothing drives the engine's runtime here, so both calls must finish without its tasks.
    let Poll::Ready(guard) = poll(Box::pin(mutex.acquire()).as_mut()) else { panic!("pending") };
    let Poll::Ready(released) = poll(Box::pin(guard.unwrap().release()).as_mut()) else { panic!("pending") };
    assert_eq!(released.unwrap(), Release::Released);
    world.assert_no_locks_left();
}

#[test]
fn a_silent_backend_is_unavailable_and_keeps_no_lock() {
    let world = world_with_inline_calls();
    for operation in [Operation::TryAcquire, Operation::Release] {
        let mutex = world.locks.mutex("a");
        let guard = (operation == Operation::Release).then(|| world.run(mutex.acquire()).unwrap());
        world.faults.drop_replies(operation);
        let call = world.spawn(async move {
            match guard {
                Some(guard) => guard.release().await.map(drop),
                None => mutex.try_acquire().await.map(drop),
            }
        });
        world.advance(OPERATION_TIMEOUT - MILLI);
        assert!(!call.is_finished(), "{operation:?}");
        world.advance(MILLI);
        let error = world.run(call).unwrap().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{operation:?}: {error}");
        world.faults.heal();
        world.advance(10 * SECOND);
        world.assert_no_locks_left();
    }
}

/// Simulates a future that a `select!` loop stops polling, because the handler of another branch never returns.
#[test]
fn a_caller_that_stops_polling_does_not_block_others() {
    let world = world_with_inline_calls();
    world.faults.drop_replies(Operation::TryAcquire);
    let mutex = world.locks.mutex("a");
    let mut stalled = Box::pin(async move { mutex.acquire().await });
    assert!(poll(stalled.as_mut()).is_pending());
    world.faults.heal();
    assert_eq!(world.holders("a"), 1, "granted, but not yet delivered");
    let other = world.locks.mutex("a");
    let next = world.spawn(async move { other.acquire().await.map(drop) });
    world.advance(OPERATION_TIMEOUT - MILLI);
    assert!(!next.is_finished(), "the first caller might still poll again and take the lock");
    world.advance(SECOND);
    world.run(next).unwrap().unwrap();
    world.assert_no_locks_left();
}

#[test]
fn a_caller_that_polls_late_gets_the_lock() {
    let world = world_with_inline_calls();
    world.faults.delay(Operation::TryAcquire, MILLI);
    let mutex = world.locks.mutex("a");
    let mut stalled = Box::pin(async move { mutex.acquire().await });
    assert!(poll(stalled.as_mut()).is_pending());
    world.advance(10 * LEASE);
    let state = world.spawn(async move { stalled.await.map(|guard| guard.state()) });
    world.advance(SECOND);
    assert_eq!(world.run(state).unwrap().unwrap(), HoldState::Held);
    world.assert_no_locks_left();
}

#[test]
fn a_release_that_is_not_polled_finishes_in_the_background() {
    let world = world_with_inline_calls();
    let guard = world.take("a");
    world.faults.delay(Operation::Release, MILLI);
    let mut stalled = Box::pin(guard.release());
    assert!(poll(stalled.as_mut()).is_pending());
    world.advance(OPERATION_TIMEOUT + SECOND);
    assert_eq!(world.holders("a"), 0);
    let released = world.spawn(stalled);
    world.advance(SECOND);
    assert_eq!(world.run(released).unwrap().unwrap(), Release::Released);
    world.assert_no_locks_left();
}

#[test]
fn dropped_attempt_and_release_leave_nothing() {
    let world = world_with_inline_calls();
    let mutex = world.locks.mutex("a");
    for operation in [Operation::TryAcquire, Operation::Release] {
        world.faults.drop_replies(operation);
        match operation {
            Operation::Release => {
                let guard = world.take("a");
                assert!(poll(Box::pin(guard.release()).as_mut()).is_pending());
            }
            _ => assert!(poll(Box::pin(mutex.acquire()).as_mut()).is_pending()),
        }
        world.faults.heal();
        world.assert_no_locks_left();
        assert!(world.run(mutex.try_acquire()).unwrap().is_some(), "{operation:?}");
        world.settle();
    }
}

/// The call returns on time, while the engine keeps trying to abandon the failed attempt in the background.
#[test]
fn hung_abandon_does_not_delay_the_timeout() {
    let world = world_with_inline_calls();
    world.faults.fail(Operation::TryAcquire, Error::misconfigured("refused for a test").with_effect(Effect::Unknown));
    world.faults.hang(Operation::Abandon);
    let mutex = world.locks.mutex("a");
    let call = world.spawn(async move { mutex.try_acquire_for(10 * MILLI).await.map(drop) });
    world.advance(60 * MILLI);
    assert!(call.is_finished(), "the call should return within 50 ms of its timeout");
    assert_eq!(world.run(call).unwrap().unwrap_err().kind(), ErrorKind::Misconfigured);
    world.faults.heal();
    world.advance(10 * SECOND);
    world.assert_no_locks_left();
}

/// Simulates a server restart. If the first attempt fails, the caller must join the queue instead of giving up.
#[test]
fn a_wait_survives_an_outage_during_its_first_attempt() {
    let world = world_with_inline_calls();
    world.faults.fail(Operation::TryAcquire, outage());
    let mutex = world.locks.mutex("a");
    assert!(world.run(mutex.try_acquire()).is_err());
    drop(world.run(mutex.acquire()).unwrap());
    world.advance(MILLI);
    world.faults.fail(Operation::Enqueue, outage());
    assert!(world.run(mutex.acquire()).is_err());
}

#[test]
fn a_repeated_release_is_not_a_loss() {
    let world = world_with_inline_calls();
    let guard = world.take("a");
    world.faults.drop_replies(Operation::Release);
    let released = world.spawn(guard.release());
    world.faults.heal();
    // `close` takes over the unfinished release from the task that started it, and repeats it in the background.
    world.run(world.locks.close());
    assert_eq!(world.run(released).unwrap().unwrap(), Release::Released);
    assert_eq!(world.calls(Operation::Release), 2);
}

#[test]
fn acquire_polled_after_close_fails() {
    let world = world_with_inline_calls();
    world.faults.delay(Operation::TryAcquire, MILLI);
    let mutex = world.locks.mutex("a");
    let mut stalled = Box::pin(async move { mutex.acquire().await });
    assert!(poll(stalled.as_mut()).is_pending());
    world.clock.advance(MILLI);
    let locks = world.locks.clone();
    let closed = world.spawn(async move { locks.close().await });
    let acquired = world.spawn(stalled);
    world.advance(SECOND);
    assert_eq!(world.run(acquired).unwrap().unwrap_err().kind(), ErrorKind::Closed);
    world.run(closed).unwrap();
}

#[test]
fn a_caller_without_a_reply_keeps_its_queue_position() {
    let world = world_with_inline_calls();
    world.faults.drop_replies(Operation::TryAcquire);
    let order = Arc::new(Mutex::new(Vec::new()));
    let acquire = |name: &'static str| {
        let (mutex, order) = (world.locks.mutex("a"), order.clone());
        world.spawn(async move {
            let _guard = mutex.acquire().await.unwrap();
            order.lock().unwrap().push(name);
        })
    };
    let callers = [acquire("first"), acquire("second")];
    world.faults.heal();
    world.faults.delay(Operation::Abandon, MILLI);
    world.advance(OPERATION_TIMEOUT + SECOND);
    for caller in callers {
        world.run(caller).unwrap();
    }
    assert_eq!(*order.lock().unwrap(), ["first", "second"]);
}

#[test]
fn close_waits_for_a_release_that_starts_later() {
    let world = world_with_inline_calls();
    let (first, second) = (world.take("a"), world.take("b"));
    world.faults.delay(Operation::Release, 10 * MILLI);
    drop(first);
    let locks = world.locks.clone();
    let closed = world.spawn(async move { locks.close().await });
    world.advance(5 * MILLI);
    let released = world.spawn(second.release());
    world.advance(9 * MILLI);
    assert!(!closed.is_finished());
    world.advance(MILLI);
    assert!(closed.is_finished());
    assert_eq!(world.run(released).unwrap().unwrap(), Release::Released);
}

/// A clock that simulates a suspend: time jumps ahead without firing alarms. The second field is the length of the
/// jump, in nanoseconds.
#[derive(Debug)]
struct SuspendableClock(Arc<ManualClock>, AtomicU64);

impl Clock for SuspendableClock {
    fn now(&self) -> Time {
        Time::from_nanos(self.0.now().as_nanos() + self.1.load(Ordering::SeqCst))
    }

    fn arm(&self, at: Time, waker: Waker) -> Alarm {
        self.0.arm(at, waker)
    }

    fn disarm(&self, alarm: Alarm) {
        self.0.disarm(alarm);
    }
}

#[test]
fn acquire_survives_a_suspended_process() {
    let backend = Faulty::new(MemoryBackend::new()).waiting(Waiting::Queue).made_by_callers();
    let (faults, clock) = (backend.faults(), Arc::new(SuspendableClock(ManualClock::new(), AtomicU64::new(0))));
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let locks = Locks::builder(backend).clock(clock.clone()).runtime(runtime.handle().clone()).build();
    faults.delay_replies(Operation::TryAcquire, MILLI);
    let mutex = locks.mutex("a").lease(LEASE);
    let mut acquire = Box::pin(mutex.acquire());
    assert!(poll(acquire.as_mut()).is_pending());
    clock.1.store(LEASE.as_nanos() as u64, Ordering::SeqCst);
    faults.heal();
    assert_eq!(runtime.block_on(acquire).unwrap().state(), HoldState::Held);
}

#[test]
fn single_attempt_waits_for_the_cleanup_of_its_expired_grant() {
    let backend = Faulty::new(MemoryBackend::new()).waiting(Waiting::Queue).made_by_callers();
    let (faults, clock) = (backend.faults(), Arc::new(SuspendableClock(ManualClock::new(), AtomicU64::new(0))));
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let locks = Locks::builder(backend).clock(clock.clone()).runtime(runtime.handle().clone()).build();
    let world = World { runtime, clock: clock.0.clone(), locks, faults };
    world.faults.delay_replies(Operation::TryAcquire, MILLI);
    world.faults.hang(Operation::Release);
    let mutex = world.locks.mutex("a").lease(LEASE);
    let attempt = world.spawn(async move { mutex.try_acquire().await });
    // The lease is over for the holder, but not yet for the backend.
    clock.1.store((LEASE - DRIFT).as_nanos() as u64, Ordering::SeqCst);
    world.faults.heal_one(Operation::TryAcquire);
    world.advance(MILLI);
    assert_eq!((world.calls(Operation::TryAcquire), world.calls(Operation::Release)), (2, 1));
    world.faults.heal();
    assert!(world.run(attempt).unwrap().unwrap().is_some(), "nobody else has the lock");
}

#[test]
fn a_release_that_is_polled_late_is_not_a_loss() {
    let world = world_with_inline_calls();
    let guard = world.take("a");
    world.faults.delay_replies(Operation::Release, MILLI);
    let mut stalled = Box::pin(guard.release());
    assert!(poll(stalled.as_mut()).is_pending());
    world.advance(OPERATION_TIMEOUT + SECOND);
    assert_eq!(world.run(stalled).unwrap(), Release::Released);
}
