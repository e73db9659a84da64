//! Tests the calls that run work under a lock.

use pilotman_conformance::faults::Operation;
use pilotman_core::{ErrorKind, JobOutcome};

use crate::world::*;

#[test]
fn work_that_blocks_past_the_deadline_fails() {
    let world = world();
    let mutex = world.locks.mutex("a").lease(LEASE);
    let work = |_| async { world.clock.advance(2 * LEASE) };
    assert_eq!(world.run(mutex.run(work)).unwrap_err().kind(), ErrorKind::Lost);
    assert_eq!(world.run(mutex.job().run(work)).unwrap_err().kind(), ErrorKind::Lost);
}

/// `stopping` normally completes a sixth of the lease (5 s) before the `hold_at_most` limit. Here the limit is only
/// 4 s, so `stopping` completes after half of that time instead.
#[test]
fn short_hold_limit_leaves_time_for_work() {
    let world = world();
    let guard = world.run(world.locks.mutex("a").lease(LEASE).hold_at_most(4 * SECOND).acquire()).unwrap();
    let held = guard.held();
    let stopping = world.spawn(async move { held.stopping().await });
    world.advance(2 * SECOND - MILLI);
    assert!(!stopping.is_finished());
    world.advance(MILLI);
    assert!(stopping.is_finished());
}

#[test]
fn holder_lookup_times_out() {
    let world = world();
    let (election, job) = (world.locks.election("a"), world.locks.mutex("a").job().skip_if_held());
    let _leadership = world.run(election.campaign("leader")).unwrap();
    world.faults.hang(Operation::Inspect);
    let leader = world.spawn(async move { election.leader().await });
    let skipped = world.spawn(async move { job.run(|_| async {}).await });
    world.advance(3 * SECOND);
    assert!(leader.is_finished() && skipped.is_finished());
    assert_eq!(world.run(leader).unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
    assert!(matches!(world.run(skipped).unwrap().unwrap(), JobOutcome::SkippedHeld(None)));
}
