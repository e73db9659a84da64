//! Tests that an upgrade or a detach makes no holder out of a hold that is lost or in doubt.

use pilotman_conformance::faults::Operation;
use pilotman_core::backend::{BackendError, Effect};
use pilotman_core::{Error, HoldState, LossReason, Primitive, Release};

use crate::world::*;

#[test]
fn expired_hold_is_not_upgraded() {
    let world = world();
    let mut guard = world.run(world.locks.rw_lock("a").lease(LEASE).upgradeable_read()).unwrap();
    world.faults.fail(Operation::Renew, outage());
    world.advance(LEASE - DRIFT);
    let upgrade = world.spawn(async move { guard.try_upgrade().await });
    assert_eq!(world.result(upgrade).unwrap_err().loss(), Some(&LossReason::Expired));
}

#[test]
fn upgrade_fails_if_its_lease_ends_during_the_wait() {
    let world = world();
    let _reader = world.run(world.locks.rw_lock("a").read()).unwrap();
    let mut guard = world.run(world.locks.rw_lock("a").lease(LEASE).upgradeable_read()).unwrap();
    let upgrade = world.spawn(async move { guard.upgrade().await });
    world.faults.fail(Operation::Renew, outage());
    world.advance(LEASE - DRIFT);
    assert_eq!(world.result(upgrade).unwrap_err().loss(), Some(&LossReason::Expired));
}

#[test]
fn upgrade_fails_if_its_hold_is_removed_during_the_wait() {
    let world = world();
    let lock = world.locks.rw_lock("a");
    let mut guard = world.run(lock.upgradeable_read()).unwrap();
    let upgrader = world.run(world.locks.inspect("a", Primitive::Read)).unwrap().holders;
    let _reader = world.run(lock.read()).unwrap();
    let upgrade = world.spawn(async move { guard.upgrade().await });
    world.run(world.locks.force_release_of("a", Primitive::Read, &upgrader)).unwrap();
    assert_eq!(world.result(upgrade).unwrap_err().loss(), Some(&LossReason::Gone));
}

#[test]
fn detach_fails_if_its_hold_is_removed_before_the_request_arrives() {
    let world = world();
    world.faults.hang(Operation::Renew);
    let detach = world.spawn(world.take("a").detach(LEASE));
    world.run(world.locks.force_release("a", Primitive::Mutex)).unwrap();
    world.faults.heal();
    assert_eq!(world.result(detach).unwrap_err().loss(), Some(&LossReason::Gone));
}

/// The old hold is no longer renewed, and the failed request may still move it to another id.
#[test]
fn next_task_gets_a_hold_of_its_own_after_a_failed_detach() {
    let world = world();
    let guard = world.take("a");
    let mutex = world.locks.mutex("a").lease(LEASE);
    let waiter = world.spawn(async move { mutex.acquire().await.unwrap() });
    world.faults.fail_times(
        Operation::Renew,
        1,
        Error::misconfigured("refused for a test").with_effect(Effect::Unknown),
    );
    world.result(world.spawn(guard.detach(LEASE))).unwrap_err();
    let next = world.result(waiter);
    world.advance(2 * LEASE);
    assert_eq!(next.state(), HoldState::Held);
}

/// A request that had no effect can't be the reason why the hold is gone.
#[test]
fn release_by_id_reports_a_loss_after_a_refused_request() {
    let world = world();
    let id = world.result(world.spawn(world.take("a").detach(LEASE))).unwrap();
    world.run(world.locks.force_release("a", Primitive::Mutex)).unwrap();
    world.faults.fail_times(Operation::Release, 1, outage().with_effect(Effect::None));
    let mutex = world.locks.mutex("a");
    let release = world.spawn(async move { mutex.release_lease(&id).await });
    world.advance(SECOND);
    assert_eq!(world.result(release).unwrap(), Release::AlreadyLost(LossReason::Gone));
}
