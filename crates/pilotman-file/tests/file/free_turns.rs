//! Tests `leave_free`: a contended mutex is left free from time to time (a *free turn*) for non-waiting attempts.

use std::fs::File;
use std::path::Path;
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

use crate::common::{TIMEOUT, eventually, within};
use pilotman_core::backend::FreeTurns;
use pilotman_core::{Locks, Primitive};
use pilotman_file::{FileBackend, FileOptions};
use pollster::block_on;

/// The percentage of time left free. A free turn is due after each hold that lasts for [`period`].
const SHARE: u32 = 90;

fn locks(directory: &Path, share: u32) -> Locks {
    Locks::new(FileBackend::new(FileOptions::new(directory).leave_free(share)).unwrap())
}

fn period() -> Duration {
    FreeTurns::with_share(SHARE).unwrap().unwrap().period()
}

/// Starts a thread that waits for the lock. The thread returns the time at which it acquired the lock. This function
/// sleeps briefly to let the wait begin.
fn spawn_waiter(locks: &Locks) -> std::thread::JoinHandle<Instant> {
    let mutex = locks.mutex("m");
    let waiter = spawn(move || {
        let _guard = block_on(within(TIMEOUT, mutex.acquire())).expect("a waiter never got the lock").unwrap();
        Instant::now()
    });
    sleep(Duration::from_millis(50));
    waiter
}

#[test]
fn single_attempts_get_the_lock_in_free_turns() {
    let directory = tempfile::tempdir().unwrap();
    let (with_option, without_option) = (locks(directory.path(), SHARE), locks(directory.path(), 0));
    let guard = block_on(with_option.mutex("m").acquire()).unwrap();
    let waiters = [spawn_waiter(&without_option), spawn_waiter(&with_option)];
    sleep(period());
    let released_at = Instant::now();
    drop(guard);
    // No waiter takes the lock during the free turn, not even a new client that arrives late.
    let late_waiter = spawn_waiter(&locks(directory.path(), 0));
    let other_program = File::open(with_option.physical_name("m", Primitive::Mutex).unwrap()).unwrap();
    // Each attempt must succeed, unless the free turn is already over.
    for client in [&locks(directory.path(), 0), &without_option, &with_option] {
        let guard = block_on(client.mutex("m").try_acquire()).unwrap();
        assert!(released_at.elapsed() >= FreeTurns::LENGTH || guard.is_some(), "a single attempt failed");
        drop(guard);
        let locked = other_program.try_lock();
        assert!(released_at.elapsed() >= FreeTurns::LENGTH || locked.is_ok(), "another program's attempt failed");
        other_program.unlock().unwrap();
    }
    for waiter in waiters.into_iter().chain([late_waiter]) {
        let acquired_at = waiter.join().unwrap();
        assert!(
            acquired_at >= released_at + FreeTurns::LENGTH - Duration::from_millis(10),
            "{:?}",
            acquired_at - released_at
        );
    }
}

#[test]
fn local_hand_offs_end_when_a_free_turn_is_due() {
    let directory = tempfile::tempdir().unwrap();
    let with_option = locks(directory.path(), SHARE);
    let guard = block_on(with_option.mutex("m").acquire()).unwrap();
    let waiters: Vec<_> = (0..3).map(|_| spawn_waiter(&with_option)).collect();
    sleep(period());
    let released_at = Instant::now();
    drop(guard);
    let file = File::open(with_option.physical_name("m", Primitive::Mutex).unwrap()).unwrap();
    eventually("the lock is left free", || file.try_lock().is_ok());
    assert!(released_at.elapsed() < FreeTurns::LENGTH || waiters.iter().any(|waiter| waiter.is_finished()));
    file.unlock().unwrap();
    for waiter in waiters {
        waiter.join().unwrap();
    }
}

#[test]
fn holder_without_the_option_starts_no_free_turn() {
    let directory = tempfile::tempdir().unwrap();
    let (without_option, with_option) = (locks(directory.path(), 0), locks(directory.path(), SHARE));
    let guard = block_on(without_option.mutex("m").acquire()).unwrap();
    let waiter = spawn_waiter(&with_option);
    sleep(period());
    drop(guard);
    waiter.join().unwrap();
    let turn_file = format!("{}.free-turn", without_option.physical_name("m", Primitive::Mutex).unwrap());
    assert!(!Path::new(&turn_file).exists());
}

#[test]
fn share_above_maximum_is_refused() {
    let options = FileOptions::new("/nowhere").leave_free(91);
    assert!(FileBackend::new(options).unwrap_err().advice().unwrap().contains("leave-free"));
}
