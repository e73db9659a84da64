//! Tests `leave_free`: a contended mutex is left free from time to time (a *free turn*) for non-waiting attempts.

use std::fs::File;
use std::path::Path;
use std::thread::{JoinHandle, sleep, spawn};
use std::time::{Duration, Instant};

use crate::common::{TIMEOUT, eventually, poll_once, within};
use pilotman_core::backend::FreeTurns;
use pilotman_core::{Guard, Locks, Primitive};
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

/// Releases the lock, and returns the earliest end of the free turn that this starts.
fn start_turn(guard: Guard) -> Instant {
    // The turn's start is a file's timestamp, which comes from a coarse clock.
    let end = Instant::now() + FreeTurns::LENGTH - Duration::from_millis(10);
    drop(guard);
    end
}

/// Begins a wait for the lock, and continues it on a thread that returns the time at which it acquired the lock.
fn spawn_waiter(locks: &Locks) -> JoinHandle<Instant> {
    let mutex = locks.mutex("m");
    let mut wait = Box::pin(async move {
        let _guard = mutex.acquire().await.unwrap();
        Instant::now()
    });
    let acquired_at = poll_once(wait.as_mut());
    spawn(move || acquired_at.or_else(|| block_on(within(TIMEOUT, wait))).expect("a waiter never got the lock"))
}

fn assert_none_acquires_before(turn_end: Instant, waiters: impl IntoIterator<Item = JoinHandle<Instant>>) {
    for waiter in waiters {
        let acquired_at = waiter.join().unwrap();
        assert!(acquired_at >= turn_end, "a waiter got the lock {:?} early", turn_end - acquired_at);
    }
}

#[test]
fn single_attempts_get_the_lock_in_free_turns() {
    // A busy machine can stall the test for a whole turn.
    eventually("all single attempts succeed within one turn", || {
        let directory = tempfile::tempdir().unwrap();
        let (with_option, without_option) = (locks(directory.path(), SHARE), locks(directory.path(), 0));
        let guard = block_on(with_option.mutex("m").acquire()).unwrap();
        let waiters = [spawn_waiter(&without_option), spawn_waiter(&with_option)];
        sleep(period());
        let turn_end = start_turn(guard);
        let is_over = || Instant::now() >= turn_end;
        // No waiter takes the lock during the free turn, not even a new client that arrives late.
        let late_waiter = spawn_waiter(&locks(directory.path(), 0));
        let other_program = File::open(with_option.physical_name("m", Primitive::Mutex).unwrap()).unwrap();
        // A waiter locks the file for an instant before it notices the turn, which can fail an attempt.
        for client in [&locks(directory.path(), 0), &without_option, &with_option] {
            eventually("a single attempt", || {
                block_on(client.mutex("m").try_acquire()).unwrap().is_some() || is_over()
            });
            eventually("another program's attempt", || other_program.try_lock().is_ok() || is_over());
            other_program.unlock().unwrap();
        }
        let was_in_time = !is_over();
        assert_none_acquires_before(turn_end, waiters.into_iter().chain([late_waiter]));
        was_in_time
    });
}

#[test]
fn local_hand_offs_end_when_a_free_turn_is_due() {
    let directory = tempfile::tempdir().unwrap();
    let with_option = locks(directory.path(), SHARE);
    let guard = block_on(with_option.mutex("m").acquire()).unwrap();
    let waiters: Vec<_> = (0..3).map(|_| spawn_waiter(&with_option)).collect();
    sleep(period());
    let turn_end = start_turn(guard);
    let file = File::open(with_option.physical_name("m", Primitive::Mutex).unwrap()).unwrap();
    eventually("the lock is left free", || file.try_lock().is_ok());
    file.unlock().unwrap();
    assert_none_acquires_before(turn_end, waiters);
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
