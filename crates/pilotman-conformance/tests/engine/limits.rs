//! Tests time limits that are shorter than the delays of a healthy server or of the program itself.

use std::task::{Context, Waker};

use pilotman_conformance::faults::{Faulty, Operation};
use pilotman_core::backend::{Backend, NewRecord, RecordKey, RecordKind, RecordVersion};
use pilotman_core::memory::MemoryBackend;
use pilotman_core::{ErrorKind, Locks, Name, Waiting};

use crate::world::*;

#[test]
fn a_short_upgrade_waits_for_a_late_reply_but_not_for_a_hung_server() {
    for (has_reader, delay, expected) in
        [(false, 10, Ok(true)), (true, 10, Ok(false)), (false, 1000, Err(ErrorKind::Unavailable))]
    {
        let world = world();
        let lock = world.locks.rw_lock("a");
        let _reader = has_reader.then(|| world.run(lock.read()).unwrap());
        let mut guard = world.run(lock.upgradeable_read()).unwrap();
        world.faults.delay(Operation::TryUpgrade, delay * MILLI);
        let upgrade = world.spawn(async move { guard.try_upgrade_for(MILLI).await });
        world.advance(21 * MILLI);
        assert!(upgrade.is_finished());
        assert_eq!(world.run(upgrade).unwrap().map_err(|error| error.kind()), expected);
        assert_eq!(world.calls(Operation::Upgrade), 0, "no time is left to wait");
    }
}

/// The first waiter has asked the server before the second one arrives, so that answer says nothing about the second
/// wait. The second caller's executor is busy until after the timeout.
#[test]
fn a_wait_that_is_polled_late_asks_the_server_before_it_reports_an_outage() {
    for (waiting, busy) in [(Waiting::Queue, 2), (Waiting::Queue, 100), (Waiting::Watch, 2)] {
        let space = format!("polled late: {waiting:?} {busy}");
        let world = world_with_backend(Faulty::new(MemoryBackend::shared(&space)).waiting(waiting));
        let other = Locks::builder(MemoryBackend::shared(&space)).clock(world.clock.clone()).build();
        let _guard = world.run(other.mutex("a").acquire()).unwrap();
        let (first, second) = (world.locks.mutex("a"), world.locks.mutex("a"));
        let _first = world.spawn(async move { first.acquire().await });
        world.advance(MILLI);
        let mut wait = Box::pin(async move { second.try_acquire_for(MILLI).await });
        assert!(wait.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        world.clock.advance(busy * MILLI);
        let wait = world.spawn(wait);
        world.advance(20 * MILLI);
        assert!(wait.is_finished());
        assert!(world.run(wait).unwrap().unwrap().is_none(), "{space}");
    }
}

#[test]
fn a_campaign_keeps_its_limit_after_a_slow_health_check() {
    let world = world();
    world.faults.hang_all();
    let clock = world.clock.clone();
    let is_first_check = std::sync::atomic::AtomicBool::new(true);
    let election = world.locks.election("a").health(move || {
        if is_first_check.swap(false, std::sync::atomic::Ordering::Relaxed) {
            clock.advance(100 * MILLI);
        }
        true
    });
    let campaign = world.spawn(async move { election.try_campaign_for("leader", 100 * MILLI).await });
    world.advance(50 * MILLI);
    assert!(campaign.is_finished());
    assert_eq!(world.run(campaign).unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
}

/// The operation timeout of the second attempt ends just after the limit, and then the rollback hangs too.
#[test]
fn acquire_all_keeps_its_limit_if_the_server_hangs_after_the_first_lock() {
    for round_trip in [1, 15, 19, 20, 100] {
        let world = world_with_inline_calls();
        world.faults.delay(Operation::TryAcquire, round_trip * MILLI);
        let locks = world.locks.clone();
        let all = world.spawn(async move { locks.try_acquire_all_for(["a", "b"], 2 * SECOND).await });
        world.faults.hang_all();
        world.advance(2 * SECOND + 50 * MILLI);
        assert!(all.is_finished(), "{round_trip} ms");
        assert_eq!(world.run(all).unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
    }
}

#[test]
fn a_refused_campaign_waits_for_its_release_but_not_for_a_hung_server() {
    for (release_delay, ends_after) in [(30 * MILLI, 30 * MILLI), (10 * SECOND, 2 * SECOND)] {
        let key = RecordKey { name: Name::new("a").unwrap(), kind: RecordKind::Election };
        let version = RecordVersion { token: u64::MAX, revision: 1 };
        let backend = std::sync::Arc::new(MemoryBackend::new());
        let world = world_with_backend(Faulty::over(backend.clone()));
        let later_record = NewRecord { version, value: "other".into(), keep: None };
        assert!(world.run(backend.extensions().records.unwrap().write(&key, &later_record)).unwrap());
        world.faults.delay(Operation::Enqueue, 5 * MILLI);
        world.faults.delay(Operation::TryAcquire, 5 * MILLI);
        world.faults.delay(Operation::Release, release_delay);
        let election = world.locks.election("a");
        let campaign = world.spawn(async move { election.try_campaign_for("leader", 10 * MILLI).await });
        world.advance(4 * MILLI + ends_after);
        assert!(!campaign.is_finished(), "the lock is still held");
        world.advance(MILLI);
        assert!(campaign.is_finished());
        assert!(world.run(campaign).unwrap().unwrap_err().to_string().contains("later fencing token"));
    }
}
