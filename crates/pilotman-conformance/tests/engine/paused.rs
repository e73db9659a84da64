//! Tests a process that resumes at the deadline of its lease, and whose holder runs before the timer thread.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};

use pilotman_conformance::faults::Faulty;
use pilotman_core::clock::{Alarm, Clock, ManualClock, Time};
use pilotman_core::memory::MemoryBackend;
use pilotman_core::{HoldState, Locks, LossReason, Release};

use crate::world::*;

/// A clock whose alarms never fire.
#[derive(Debug)]
struct WithoutAlarms(Arc<ManualClock>);

impl Clock for WithoutAlarms {
    fn now(&self) -> Time {
        self.0.now()
    }

    fn arm(&self, at: Time, _: Waker) -> Alarm {
        Alarm { at, id: 1 }
    }

    fn disarm(&self, _: Alarm) {}
}

fn world_without_alarms() -> World {
    let World { runtime, clock, .. } = world();
    let backend = Faulty::new(MemoryBackend::new());
    let faults = backend.faults();
    let builder = Locks::builder(backend).clock(Arc::new(WithoutAlarms(clock.clone())));
    World { locks: builder.runtime(runtime.handle().clone()).build(), runtime, clock, faults }
}

/// The backend still has the hold at that time, so only the engine can report the loss.
fn pause_until_the_deadline(world: &World) {
    world.settle();
    world.clock.advance(LEASE - DRIFT);
}

#[test]
fn resumed_holder_sees_its_loss() {
    let world = world_without_alarms();
    let guard = world.take("a");
    pause_until_the_deadline(&world);
    assert_eq!(guard.state(), HoldState::Lost);
}

#[test]
fn resumed_work_takes_no_further_step() {
    let world = world_without_alarms();
    let mutex = world.locks.mutex("a").lease(LEASE);
    let steps = AtomicUsize::new(0);
    let work = poll_fn(|_| {
        steps.fetch_add(1, Ordering::SeqCst);
        Poll::<()>::Pending
    });
    let mut run = pin!(mutex.run(|_| work));
    let mut poll = || run.as_mut().poll(&mut Context::from_waker(Waker::noop()));
    assert!(poll().is_pending());
    world.settle();
    assert!(poll().is_pending());
    assert!(steps.swap(0, Ordering::SeqCst) > 0, "the work should have begun");

    pause_until_the_deadline(&world);
    let result = poll().map_err(|error| error.loss().cloned());
    assert_eq!(steps.load(Ordering::SeqCst), 0, "the work went on after the deadline");
    assert_eq!(result, Poll::Ready(Err(Some(LossReason::Expired))));
}

#[test]
fn resumed_holder_hands_nothing_to_the_next_task() {
    let world = world_without_alarms();
    let guard = world.take("a");
    let mutex = world.locks.mutex("a").lease(LEASE);
    let waiter = world.spawn(async move { mutex.acquire().await.unwrap() });
    pause_until_the_deadline(&world);
    assert_eq!(world.result(world.spawn(guard.release())).unwrap(), Release::AlreadyLost(LossReason::Expired));
    assert_eq!(world.result(waiter).remaining(), Some(LEASE - DRIFT));
}

#[test]
fn resumed_job_takes_no_further_step() {
    let world = world_without_alarms();
    let job = world.locks.mutex("a").lease(LEASE).job();
    let steps = AtomicUsize::new(0);
    let work = poll_fn(|_| {
        steps.fetch_add(1, Ordering::SeqCst);
        Poll::<()>::Pending
    });
    let mut run = pin!(job.run(|_| work));
    let mut poll = || run.as_mut().poll(&mut Context::from_waker(Waker::noop()));
    assert!(poll().is_pending());
    world.settle();
    assert!(poll().is_pending());
    assert!(steps.swap(0, Ordering::SeqCst) > 0, "the work should have begun");

    pause_until_the_deadline(&world);
    let result = poll();
    assert_eq!(steps.load(Ordering::SeqCst), 0, "the work went on after the deadline");
    assert!(matches!(result, Poll::Ready(Err(error)) if error.loss() == Some(&LossReason::Expired)));
}
