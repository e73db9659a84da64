//! Tests that neither a client's own unsettled request nor an old refusal passes for a rival.

use std::time::Duration;

use pilotman_conformance::faults::{Faulty, Operation};
use pilotman_core::memory::MemoryBackend;
use pilotman_core::{ErrorKind, Guard, Locks, Waiting};
use tokio::task::JoinHandle;

use crate::world::*;

type Call = JoinHandle<Result<bool, ErrorKind>>;

/// Starts an acquire with other options than those of [`World::take`].
fn start(world: &World, limit: Duration) -> Call {
    let mutex = world.locks.mutex("a");
    world.spawn(
        async move { mutex.try_acquire_for(limit).await.map(|guard| guard.is_some()).map_err(|error| error.kind()) },
    )
}

fn result(world: &World, call: Call) -> Result<bool, ErrorKind> {
    world.advance(3 * SECOND);
    assert!(call.is_finished());
    world.run(call).unwrap()
}

fn lose_attempt(world: &World) {
    world.faults.drop_replies(Operation::TryAcquire);
    world.faults.fail(Operation::Abandon, outage());
    let mutex = world.locks.mutex("a").lease(LEASE);
    world.spawn(async move { mutex.try_acquire().await });
    world.faults.heal_one(Operation::TryAcquire);
}

fn lose_release(world: &World) {
    world.faults.fail(Operation::Release, outage());
    drop(world.take("a"));
}

/// Returns a world in which another client holds the lock.
fn world_with_rival(space: &str) -> (World, Guard) {
    let world = world_with_backend(Faulty::new(MemoryBackend::shared(space)).waiting(Waiting::Queue));
    let rival = Locks::builder(MemoryBackend::shared(space)).clock(world.clock.clone()).build();
    let guard = world.run(rival.mutex("a").acquire()).unwrap();
    (world, guard)
}

#[test]
fn unsettled_request_is_no_rival_whatever_its_options() {
    for lose in [lose_attempt, lose_release] {
        for world in [world(), world_with_inline_calls(), world_with_waiting(Waiting::Poll)] {
            lose(&world);
            world.advance(MILLI);
            for limit in [Duration::ZERO, SECOND, Duration::ZERO] {
                assert_eq!(result(&world, start(&world, limit)), Err(ErrorKind::Unavailable), "{limit:?}");
            }
            let call = start(&world, Duration::ZERO);
            world.faults.heal();
            assert_eq!(result(&world, call), Ok(true), "the call asks again once the request is settled");
            world.assert_no_locks_left();
        }
    }
}

#[test]
fn request_that_cannot_be_settled_lapses_after_a_lease() {
    let (world, _guard) = world_with_rival("lapse");
    lose_attempt(&world);
    world.advance(LEASE - SECOND);
    assert_eq!(result(&world, start(&world, Duration::ZERO)), Err(ErrorKind::Unavailable));
    assert_eq!(result(&world, start(&world, Duration::ZERO)), Ok(false));
}

#[test]
fn hand_off_to_a_waiter_who_has_left_is_no_rival() {
    let world = world();
    let guard = world.run(world.locks.mutex("a").acquire()).unwrap();
    let waiter = start(&world, 10 * MILLI);
    world.faults.delay_replies(Operation::Mint, 100 * MILLI);
    world.advance(MILLI);
    drop(guard);
    world.advance(50 * MILLI);
    assert_eq!((world.calls(Operation::Mint), world.run(waiter).unwrap()), (1, Ok(false)));
    assert_eq!(result(&world, start(&world, Duration::ZERO)), Ok(true));
    world.assert_no_locks_left();
}

#[test]
fn overlapping_refusals_are_shared_and_not_repeated() {
    let (world, _guard) = world_with_rival("overlap");
    world.faults.delay_replies(Operation::TryAcquire, 10 * MILLI);
    let start_later = |_| {
        world.advance(3 * MILLI);
        start(&world, Duration::ZERO)
    };
    for call in [(); 8].map(start_later) {
        assert_eq!(result(&world, call), Ok(false));
    }
    assert_eq!(world.calls(Operation::TryAcquire), 4);
}

#[test]
fn refusal_from_before_an_outage_is_not_contention() {
    let (world, guard) = world_with_rival("old refusal");
    let call = start(&world, 3 * SECOND);
    world.advance(SECOND);
    for operation in Operation::ALL {
        world.faults.fail(operation, outage());
    }
    world.faults.interrupt(outage());
    world.settle();
    drop(guard);
    assert_eq!(result(&world, call), Err(ErrorKind::Unavailable));
}

#[test]
fn lost_hold_stops_counting_once_the_server_is_back() {
    let world = world_with_backend(Faulty::new(MemoryBackend::shared("lost hold")));
    let guard = world.take("a");
    for operation in Operation::ALL {
        world.faults.fail(operation, outage());
    }
    world.advance(LEASE + SECOND);
    drop(guard);
    world.advance(MILLI);
    world.faults.heal();
    let rival = Locks::builder(MemoryBackend::shared("lost hold")).clock(world.clock.clone()).build();
    let _guard = world.run(rival.mutex("a").try_acquire()).unwrap().unwrap();
    assert_eq!(result(&world, start(&world, Duration::ZERO)), Ok(false));
}
