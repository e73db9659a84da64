//! A program with more attempts at once than the engine admits.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Waker};
use std::time::Duration;

use pilotman_conformance::faults::{Faulty, Operation};
use pilotman_core::clock::Clock;
use pilotman_core::memory::MemoryBackend;
use pilotman_core::{ErrorKind, Guard, Mutex, Result, Waiting};
use tokio::task::JoinHandle;

use crate::world::{DRIFT, LEASE, MILLI, SECOND, World, outage, world_with_backend};

const SLOTS: usize = 64;
const CROWD: usize = 300;
/// The default operation timeout.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Neither fast enough for more slots, nor slow enough for fewer.
const ANSWER_TIME: Duration = Duration::from_millis(500);

fn backend(waiting: Waiting) -> Faulty {
    Faulty::new(MemoryBackend::new()).waiting(waiting).bounding_attempts()
}

fn world_with_inline_calls() -> World {
    world_with_backend(backend(Waiting::Queue).made_by_callers())
}

fn worlds() -> [World; 3] {
    [
        world_with_backend(backend(Waiting::Queue)),
        world_with_backend(backend(Waiting::Watch)),
        world_with_inline_calls(),
    ]
}

fn delay_attempts(world: &World, by: Duration) {
    world.faults.delay(Operation::TryAcquire, by);
    world.faults.delay(Operation::Enqueue, by);
}

fn attempts(world: &World) -> usize {
    world.calls(Operation::TryAcquire) + world.calls(Operation::Enqueue)
}

/// Starts `count` tasks in order, each on a name of its own.
fn crowd<F>(world: &World, count: usize, task: impl Fn(Mutex) -> F) -> Vec<JoinHandle<F::Output>>
where
    F: Future<Output: Send> + Send + 'static,
{
    let tasks =
        (0..count).map(|number| world.runtime.spawn(task(world.locks.mutex(format!("n{number}")).lease(LEASE))));
    let tasks = tasks.collect();
    world.settle();
    tasks
}

async fn acquire(mutex: Mutex) -> Result<Guard> {
    mutex.acquire().await
}

fn poll_once(world: &World, number: usize) -> Pin<Box<impl Future + use<>>> {
    let mut future = Box::pin(acquire(world.locks.mutex(format!("n{number}"))));
    assert!(future.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    future
}

fn finished<T>(tasks: &[JoinHandle<T>]) -> usize {
    tasks.iter().filter(|task| task.is_finished()).count()
}

#[test]
fn crowd_is_served_in_order_and_in_bounded_numbers() {
    for world in worlds() {
        delay_attempts(&world, ANSWER_TIME);
        let tasks = crowd(&world, CROWD, acquire);
        for served in (0..CROWD).step_by(SLOTS) {
            assert_eq!((finished(&tasks), finished(&tasks[..served])), (served, served));
            assert_eq!(attempts(&world), CROWD.min(served + SLOTS));
            world.advance(ANSWER_TIME);
        }
        let guards: Vec<_> = tasks.into_iter().map(|task| world.run(task).unwrap().unwrap()).collect();
        // The last one has waited for longer than an operation timeout, and its lease counts from its request.
        assert!(guards[CROWD - 1].remaining() >= Some(LEASE - DRIFT - ANSWER_TIME));
    }
}

#[test]
fn number_of_slots_follows_the_servers_speed() {
    for (answer_time, should_grow) in [(10 * MILLI, true), (SECOND, false)] {
        let world = world_with_inline_calls();
        delay_attempts(&world, answer_time);
        let _tasks = crowd(&world, CROWD, acquire);
        world.advance(answer_time);
        assert_eq!(attempts(&world), SLOTS + if should_grow { 2 * SLOTS } else { SLOTS / 4 });
    }
}

#[test]
fn waits_for_rivals_leave_their_slots() {
    // The memory backend's queue reports no refusals, so there the slots lapse.
    for (waiting, delay) in [(Waiting::Watch, Duration::ZERO), (Waiting::Queue, TIMEOUT)] {
        let world = world_with_backend(backend(waiting));
        let held = crowd(&world, SLOTS, acquire);
        // With other options, these wait at the backend, as those of another process would.
        let waiters = crowd(&world, SLOTS, |mutex| acquire(mutex.lease(2 * LEASE)));
        let free = world.spawn(acquire(world.locks.mutex("free")));
        world.advance(delay);
        assert_eq!((finished(&held), finished(&waiters), free.is_finished()), (SLOTS, 0, true), "{waiting:?}");
    }
}

#[test]
fn hung_server_fails_a_crowd_as_soon_as_a_lone_caller() {
    for waits in [false, true] {
        let call = move |mutex: Mutex| async move {
            mutex.try_acquire_for(if waits { Duration::MAX } else { Duration::ZERO }).await
        };
        let world = world_with_inline_calls();
        world.faults.hang(Operation::TryAcquire);
        world.faults.fail(Operation::Enqueue, outage());
        let tasks = crowd(&world, CROWD, call);
        world.advance(TIMEOUT);
        assert_eq!(finished(&tasks), CROWD, "waits: {waits}");
        for task in tasks {
            let error = world.run(task).unwrap().unwrap_err();
            assert!(error.kind() == ErrorKind::Unavailable && !error.to_string().contains("own lock"), "{error}");
        }
    }
}

#[test]
fn server_that_hangs_during_a_burst_is_called_silent() {
    for limit in [Duration::ZERO, 3 * ANSWER_TIME] {
        for world in worlds() {
            delay_attempts(&world, ANSWER_TIME);
            let tasks = crowd(&world, CROWD, move |mutex| async move { mutex.try_acquire_for(limit).await });
            // Only the requests that are already on their way get an answer.
            delay_attempts(&world, 100 * TIMEOUT);
            world.advance(2 * TIMEOUT);
            assert_eq!(finished(&tasks), CROWD);
            let errors: Vec<_> = tasks.into_iter().filter_map(|task| world.run(task).unwrap().err()).collect();
            assert_eq!(errors.len(), CROWD - SLOTS);
            for error in errors {
                assert!(error.to_string().contains("gave no answer"), "{limit:?}: {error}");
            }
        }
    }
}

#[test]
fn timeout_in_line_names_the_own_requests() {
    for world in worlds() {
        delay_attempts(&world, ANSWER_TIME);
        let _crowd = crowd(&world, CROWD, acquire);
        let last = world.locks.mutex("last");
        let last = world.spawn(async move { last.acquire_timeout(SECOND).await });
        world.advance(SECOND);
        assert!(last.is_finished());
        let error = world.run(last).unwrap().unwrap_err();
        assert!(error.kind() == ErrorKind::Unavailable && error.has_no_effect(), "{error}");
        assert!(error.to_string().contains("this process's own lock requests") && error.lock() == Some("last"));
    }
}

#[test]
fn single_attempt_keeps_its_limit_in_line() {
    for world in worlds() {
        delay_attempts(&world, ANSWER_TIME);
        let tasks = crowd(&world, CROWD, |mutex| async move { mutex.try_acquire().await });
        world.advance(TIMEOUT);
        assert_eq!(finished(&tasks), CROWD);
    }
}

#[test]
fn callers_of_one_lock_stay_in_order() {
    for world in worlds() {
        delay_attempts(&world, ANSWER_TIME);
        let start = || world.spawn(acquire(world.locks.mutex("shared")));
        let first = start();
        let _crowd = crowd(&world, CROWD, acquire);
        let second = start();
        // The second is still in line when the third finds the lock held.
        world.advance(ANSWER_TIME);
        let third = start();
        world.advance(5 * ANSWER_TIME);
        drop(world.run(first).unwrap().unwrap());
        world.advance(ANSWER_TIME);
        assert_eq!((second.is_finished(), third.is_finished()), (true, false));
    }
}

#[test]
fn lasting_overload_still_gets_locks() {
    let (world, mut tasks) = (world_with_inline_calls(), Vec::new());
    delay_attempts(&world, ANSWER_TIME);
    // Twice as many callers arrive as the server can serve.
    for _ in 0..40 {
        let prefix = world.clock.now().as_nanos();
        tasks.push(crowd(&world, 2 * SLOTS, |mutex| {
            let mutex = world.locks.mutex(format!("{prefix}:{}", mutex.name()));
            async move { mutex.acquire_timeout(6 * SECOND).await.is_ok() }
        }));
        world.advance(ANSWER_TIME);
    }
    // By now the line is as long as the timeout allows.
    let late = tasks.drain(15..25).flatten();
    assert_eq!(late.filter_map(|task| world.run(task).unwrap().then_some(())).count(), 10 * SLOTS);
}

#[test]
fn futures_that_are_not_polled_block_nobody() {
    let world = world_with_inline_calls();
    delay_attempts(&world, MILLI);
    let _unpolled: Vec<_> = (0..CROWD).map(|number| poll_once(&world, number)).collect();
    let other = world.spawn(acquire(world.locks.mutex("other")));
    world.advance(100 * MILLI);
    assert!(other.is_finished());
    assert!(world.run(other).unwrap().is_ok());
}

/// A runtime with a long queue of new tasks polls each of them once before it returns to the first.
#[test]
fn runtime_that_is_behind_starts_few_attempts() {
    let (world, mut unpolled) = (world_with_inline_calls(), Vec::new());
    delay_attempts(&world, MILLI);
    for number in 0..10 * CROWD {
        unpolled.push(poll_once(&world, number));
        if number % (2 * SLOTS) == 0 {
            world.advance(50 * MILLI);
        }
    }
    assert!(attempts(&world) <= 3 * SLOTS, "{} attempts", attempts(&world));
}

/// Callers that admit each other could otherwise keep their runtime from ever polling the earlier ones.
#[test]
fn admission_slows_down_while_many_earlier_callers_go_unpolled() {
    for (unpolled, served) in [(1, CROWD), (10, 2 * SLOTS)] {
        let world = world_with_inline_calls();
        world.faults.delay(Operation::Release, MILLI);
        let mut releases: Vec<_> =
            (0..unpolled).map(|nth| Box::pin(world.take(&format!("e{nth}")).release())).collect();
        for release in &mut releases {
            assert!(release.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        }
        delay_attempts(&world, 410 * MILLI);
        let tasks = crowd(&world, CROWD, acquire);

        // After these first attempts, the server could serve the whole line in a few milliseconds.
        delay_attempts(&world, MILLI);
        world.advance(430 * MILLI);
        assert_eq!(finished(&tasks), served);

        drop(releases);
        world.advance(20 * MILLI);
        assert_eq!(finished(&tasks), CROWD);
    }
}

#[test]
fn wait_that_ends_in_line_is_contended_if_the_lock_was_held_meanwhile() {
    let world = world_with_inline_calls();
    let guard = world.run(acquire(world.locks.mutex("held"))).unwrap();
    delay_attempts(&world, ANSWER_TIME);
    let _tasks = crowd(&world, CROWD, acquire);
    let mutex = world.locks.mutex("held");
    let wait = world.spawn(async move { mutex.try_acquire_for(SECOND).await });
    world.advance(ANSWER_TIME);
    drop(guard);
    world.advance(ANSWER_TIME);
    assert!(world.run(wait).unwrap().unwrap().is_none());
}

#[test]
fn close_ends_the_waits_in_line() {
    for world in worlds() {
        delay_attempts(&world, ANSWER_TIME);
        let tasks = crowd(&world, CROWD, acquire);
        let locks = world.locks.clone();
        assert!(world.spawn(async move { locks.close().await }).is_finished());
        assert_eq!(finished(&tasks), CROWD);
        for task in tasks {
            assert_eq!(world.run(task).unwrap().unwrap_err().kind(), ErrorKind::Closed);
        }
    }
}
