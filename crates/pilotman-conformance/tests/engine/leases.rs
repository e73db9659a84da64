//! Tests lease renewal, expiry and background releases under simulated time.

use std::time::Duration;

use pilotman_conformance::faults::Operation;
use pilotman_core::backend::AttemptId;
use pilotman_core::{ErrorKind, Guard, HoldState, LossReason, Release};

use crate::world::*;

#[test]
fn lease_is_renewed_every_third_of_its_length() {
    let world = world();
    let guard = world.take("a");
    world.advance_to(10 * SECOND - MILLI);
    assert_eq!(world.calls(Operation::Renew), 0);
    world.advance_to(60 * SECOND + MILLI);
    assert_eq!(world.times(Operation::Renew), [10_000, 20_000, 30_000, 40_000, 50_000, 60_000]);
    assert_eq!(guard.state(), HoldState::Held);
    assert_eq!(guard.remaining(), Some(LEASE - DRIFT - MILLI));
    assert_eq!(world.run(guard.release()).unwrap(), Release::Released);
}

#[test]
fn renewals_are_batched() {
    let world = world();
    let guards: Vec<_> = (0..200)
        .map(|i| {
            world.advance(5 * MILLI);
            world.take(&i.to_string())
        })
        .collect();
    world.faults.clear_log();
    world.advance(LEASE);
    let log = world.faults.log_of(Operation::Renew);
    assert!(log.len() <= 4, "{} batches for 200 leases that were taken within a second", log.len());
    assert_eq!(log.iter().map(|call| call.ids.len()).max(), Some(200), "all in one batch after the first round");
    assert!(guards.iter().all(|guard| guard.state() == HoldState::Held));
}

#[test]
fn a_reconnect_renews_all_holds_in_batches_by_deadline() {
    const HOLDS: usize = 2500;
    let world = world();
    let guards: Vec<_> = (0..HOLDS)
        .map(|i| {
            // Later holds get shorter leases, so they must be renewed first.
            let lease = LEASE - SECOND * (i / 1000) as u32;
            world.run(world.locks.mutex(i.to_string()).lease(lease).acquire()).unwrap()
        })
        .collect();
    world.advance(SECOND);
    world.faults.report_reconnected();
    world.settle();
    // A batch has at most 1000 holds. The first batch includes the 500 holds with the shortest lease.
    let renewed = |guards: &[Guard]| guards.iter().filter(|guard| guard.renewals() == 1).count();
    assert_eq!((renewed(&guards), renewed(&guards[2000..])), (1000, 500));
    world.advance(100 * MILLI);
    assert!(guards.iter().all(|guard| guard.renewals() == 1));
}

#[test]
fn released_and_dropped_guards_are_not_renewed() {
    let world = world();
    let (released, dropped, kept) = (world.take("a"), world.take("b"), world.take("c"));
    world.run(released.release()).unwrap();
    drop(dropped);
    world.advance(LEASE);
    assert!(world.calls(Operation::Renew) > 0);
    assert!(world.faults.log_of(Operation::Renew).iter().all(|call| call.ids.len() == 1));
    drop(kept);
    world.settle();
    let renewals = world.calls(Operation::Renew);
    world.advance(10 * LEASE);
    assert_eq!(world.calls(Operation::Renew), renewals);
    world.assert_no_locks_left();
}

#[test]
fn failed_renewals_put_a_hold_at_risk_and_then_lose_it() {
    let world = world();
    let guard = world.take("a");
    let lost = world.spawn(guard.lost());
    world.faults.fail(Operation::Renew, outage());
    world.advance_to(10 * SECOND);
    assert_eq!(guard.state(), HoldState::AtRisk);
    assert!(guard.ensure_held().is_ok());
    let deadline = LEASE - DRIFT;
    world.advance_to(deadline - MILLI);
    assert_eq!((guard.state(), guard.remaining()), (HoldState::AtRisk, Some(MILLI)));
    assert!(world.calls(Operation::Renew) >= 13, "renewals should be retried: {:?}", world.times(Operation::Renew));
    assert!(!lost.is_finished());
    world.advance_to(deadline);
    assert_eq!(guard.state(), HoldState::Lost);
    assert_eq!(world.holders("a"), 1, "the holder must learn of the loss before others can get the lock");
    assert_eq!(world.run(lost).unwrap(), LossReason::Expired);
    let renewals = world.calls(Operation::Renew);
    world.faults.heal();
    world.advance(LEASE);
    assert_eq!(world.calls(Operation::Renew), renewals, "a lost hold must not be renewed");
    assert_eq!(guard.state(), HoldState::Lost, "a loss is final");
    assert_eq!(world.run(guard.release()).unwrap(), Release::AlreadyLost(LossReason::Expired));
}

#[test]
fn hung_renewal_times_out_and_is_retried() {
    let world = world();
    let guard = world.take("a");
    world.faults.hang(Operation::Renew);
    world.advance_to(12 * SECOND - MILLI);
    assert_eq!(guard.state(), HoldState::Held, "the renewal times out only after 2 s");
    world.advance_to(12 * SECOND);
    assert_eq!(guard.state(), HoldState::AtRisk);
    world.advance_to(14 * SECOND);
    let tries = world.calls(Operation::Renew);
    assert!(tries >= 2, "{tries}");
    // The pending renewal succeeds when the fault is healed.
    world.faults.heal();
    world.settle();
    assert_eq!(guard.state(), HoldState::Held);
    assert!(guard.remaining().unwrap() > 27 * SECOND, "{:?}", guard.remaining());
    world.advance(LEASE);
    assert_eq!(guard.state(), HoldState::Held);
}

#[test]
fn a_hung_renewal_does_not_delay_others() {
    let world = world();
    let first = world.take("a");
    world.advance_to(5 * SECOND);
    let second = world.take("b");
    world.faults.hang(Operation::Renew);
    world.advance_to(15 * SECOND);
    assert_eq!(world.times(Operation::Renew).last(), Some(&15_000), "the second renewal was not sent on time");
    world.faults.heal_one(Operation::Renew);
    world.advance_to(15 * SECOND + MILLI);
    assert_eq!(second.remaining(), Some(LEASE - DRIFT - MILLI));
    assert_eq!(first.state(), HoldState::Held);
}

#[test]
fn a_lease_starts_when_its_request_is_sent() {
    let world = world();
    world.faults.delay(Operation::TryAcquire, 1900 * MILLI);
    let mutex = world.locks.mutex("a").lease(LEASE);
    let guard = world.spawn(async move { mutex.try_acquire().await.unwrap().unwrap() });
    world.advance_to(1900 * MILLI);
    let guard = world.run(guard).unwrap();
    // Test this with a renewal. The engine sets the start of a renewed lease, but the memory backend sets the start of
    // the first lease.
    world.faults.delay(Operation::Renew, 1500 * MILLI);
    let renewal_time = 10 * SECOND + 1900 * MILLI;
    world.advance_to(renewal_time + 1500 * MILLI);
    assert_eq!(world.times(Operation::Renew), [renewal_time.as_millis() as u64]);
    assert_eq!(guard.remaining(), Some(LEASE - DRIFT - 1500 * MILLI));
}

#[test]
fn a_reply_after_the_deadline_does_not_revive_a_lost_hold() {
    let world = world();
    let guard = world.take("a");
    world.faults.fail(Operation::Renew, outage());
    world.advance_to(28 * SECOND + 200 * MILLI);
    // The next renewal reaches the server in time, but its reply comes after the deadline.
    world.faults.delay_replies(Operation::Renew, 1700 * MILLI);
    world.advance_to(LEASE - DRIFT);
    assert_eq!(guard.state(), HoldState::Lost);
    world.advance_to(31 * SECOND);
    assert_eq!(guard.state(), HoldState::Lost);
    assert_eq!(guard.remaining(), Some(Duration::ZERO));
}

#[test]
fn a_reported_loss_is_visible_at_once() {
    let world = world();
    for has_lease in [true, false] {
        let name = format!("{has_lease}");
        let mutex = world.locks.mutex(&name);
        let mutex = if has_lease { mutex.lease(LEASE) } else { mutex };
        world.faults.clear_log();
        let guard = world.run(mutex.acquire()).unwrap();
        let id = world.faults.log_of(Operation::Enqueue)[0].ids[0];
        world.faults.report_at_risk(AttemptId(id.0 ^ 1));
        assert_eq!(guard.state(), HoldState::Held, "the report was about another hold");
        world.faults.report_at_risk(id);
        assert_eq!(guard.state(), HoldState::AtRisk);
        world.faults.report_lost(id, LossReason::SessionEnded);
        assert_eq!(guard.state(), HoldState::Lost);
        assert_eq!(world.run(guard.lost()), LossReason::SessionEnded);
        world.faults.report_lost(id, LossReason::Gone);
        assert_eq!(world.run(guard.release()).unwrap(), Release::AlreadyLost(LossReason::SessionEnded));
        world.faults.report_lost(id, LossReason::Gone);
    }
}

#[test]
fn waiters_of_this_process_try_again_after_a_loss() {
    let world = world();
    world.faults.clear_log();
    let guard = world.take("a");
    let id = world.faults.log_of(Operation::Enqueue)[0].ids[0];
    let mutex = world.locks.mutex("a").lease(LEASE);
    let waiter = world.spawn(async move { mutex.acquire().await.unwrap() });
    world.faults.report_lost(id, LossReason::Gone);
    world.settle();
    // The server still has the old hold, so the waiter waits for it.
    assert!(!waiter.is_finished());
    drop(guard);
    world.settle();
    assert!(waiter.is_finished(), "dropping the guard must remove the lost hold from the server");
    assert_eq!(world.run(waiter).unwrap().state(), HoldState::Held);
}

#[test]
fn dropped_guards_are_released_together() {
    let world = world();
    let guards: Vec<_> = (0..50).map(|i| world.take(&i.to_string())).collect();
    world.faults.clear_log();
    // No task runs between the drops.
    drop(guards);
    world.settle();
    let log = world.faults.log_of(Operation::Release);
    assert_eq!(log.len(), 1);
    assert_eq!(log[0].ids.len(), 50);
    world.assert_no_locks_left();
}

#[test]
fn failed_release_is_retried_in_the_background() {
    let world = world();
    let guard = world.take("a");
    world.faults.fail_times(Operation::Release, 3, outage());
    let released = world.spawn(guard.release());
    assert!(released.is_finished(), "release must not wait for the retries");
    assert_eq!(world.run(released).unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
    assert_eq!(world.holders("a"), 1);
    world.advance(SECOND);
    assert_eq!(world.times(Operation::Release), [0, 50, 150, 350], "the retries must back off");
    world.assert_no_locks_left();
}

#[test]
fn a_hung_release_returns_within_the_operation_timeout() {
    let world = world();
    let guard = world.take("a");
    world.faults.hang(Operation::Release);
    let released = world.spawn(guard.release());
    world.advance(2 * SECOND - MILLI);
    assert!(!released.is_finished());
    world.advance(MILLI);
    assert_eq!(world.run(released).unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
    world.faults.heal();
    world.advance(3 * SECOND);
    world.assert_no_locks_left();
}

#[test]
fn release_retries_stop_after_the_lease_expires() {
    let world = world();
    drop(world.take("a"));
    world.faults.fail(Operation::Release, outage());
    world.advance(10 * LEASE);
    let last = *world.times(Operation::Release).last().unwrap();
    assert!(last <= 2 * LEASE.as_millis() as u64, "still trying after {last} ms");
    world.assert_no_locks_left();
}
