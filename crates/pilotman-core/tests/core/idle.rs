//! Tests that a lock without a handle keeps what the backend prepared, within bounds of number and time.

use std::sync::Arc;
use std::time::Duration;

use crate::common::{Script, Scripted};
use pilotman_core::Locks;
use pilotman_core::clock::ManualClock;
use pollster::block_on;

const MAX_IDLE: usize = 256;
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);
const MILLI: Duration = Duration::from_millis(1);

fn locks() -> (Locks, Arc<Script>, Arc<ManualClock>) {
    let ((backend, script), clock) = (Scripted::local(), ManualClock::new());
    (Locks::builder(backend).clock(clock.clone()).build(), script, clock)
}

fn acquire_and_release(locks: &Locks, name: &str) {
    block_on(async { locks.mutex(name).acquire().await?.release().await }).unwrap();
}

#[test]
fn second_request_by_name_skips_prepare() {
    let (locks, script, _) = locks();
    // More requests than there is room for idle locks: each one must give its place back.
    for _ in 0..2 * MAX_IDLE {
        acquire_and_release(&locks, "a");
    }
    assert_eq!(script.prepare_calls(), 1);
    acquire_and_release(&locks, "b");
    assert_eq!(script.prepare_calls(), 2);
}

#[test]
fn idle_lock_is_dropped_after_two_seconds() {
    let (locks, script, clock) = locks();
    for round in 1..=2 {
        acquire_and_release(&locks, "a");
        assert_eq!(script.prepare_calls(), round);
        clock.advance(SWEEP_INTERVAL - MILLI);
        assert_eq!(script.prepared_alive(), 1);
        clock.advance(MILLI);
        assert_eq!(script.prepared_alive(), 0);
    }
}

#[test]
fn at_most_256_idle_locks_are_kept() {
    let (locks, script, clock) = locks();
    let _held = block_on(locks.mutex("held").acquire()).unwrap();
    // The second round shows that a sweep makes room again.
    for _ in 0..2 {
        for number in 0..MAX_IDLE + 50 {
            acquire_and_release(&locks, &format!("lock-{number}"));
        }
        assert_eq!(script.prepared_alive(), MAX_IDLE + 1, "the idle locks and the held one");
        clock.advance(SWEEP_INTERVAL);
        assert_eq!(script.prepared_alive(), 1, "only the held lock");
    }
}
