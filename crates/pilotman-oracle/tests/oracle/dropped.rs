//! Tests that an acquire dropped at any point leaves no lock behind.

use std::time::Duration;

use pilotman_core::Locks;
use tokio::task::JoinSet;

use crate::common::{locks, locks_with, options, until, with_timeout};
use crate::fake::Database;

const NAME_COUNT: u64 = 8;

#[tokio::test(flavor = "multi_thread")]
async fn dropped_acquires_leave_no_lock() {
    let database = Database::start();
    let (one, other) = (locks_with(&database, options().application_name("dropped")), locks(&database));
    let mut holders = JoinSet::new();
    for nth in 0..NAME_COUNT {
        holders.spawn(hold_repeatedly(other.clone(), nth));
    }
    let (mut granted, mut abandoned) = (0, 0);
    for round in 0..10 {
        let attempts = (0..100).map(|nth| tokio::spawn(acquire_and_drop(one.clone(), round * 100 + nth)));
        for attempt in attempts.collect::<Vec<_>>() {
            *if attempt.await.unwrap() { &mut granted } else { &mut abandoned } += 1;
        }
    }
    holders.shutdown().await;
    println!("{granted} were granted, {abandoned} were dropped");
    assert!(abandoned > 0, "all {granted} were granted");
    until("nothing is held or waited for", || database.locks.entries().is_empty()).await;
    for nth in 0..NAME_COUNT {
        let guard = with_timeout("the lock is free", other.mutex(name(nth)).acquire()).await.unwrap();
        guard.release().await.unwrap();
    }
    with_timeout("the backend closes", one.close()).await;
    with_timeout("the backend closes", other.close()).await;
    until("no session is left", || database.sessions() == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dropped_reads_writes_and_upgrades_leave_no_lock() {
    let database = Database::start();
    let locks = locks(&database);
    for nth in 0..120u64 {
        let lock = locks.rw_lock("shared");
        // Spread the delays evenly over 0 to 50 ms, as `acquire_and_drop` does over 0 to 40 ms.
        let drop_after = Duration::from_micros(nth * 618_034 % 1_000_000 / 20);
        let work = async {
            match nth % 3 {
                0 => drop(lock.read().await.unwrap()),
                1 => drop(lock.write().await.unwrap()),
                _ => {
                    let mut guard = lock.upgradeable_read().await.unwrap();
                    guard.upgrade().await.unwrap();
                }
            }
        };
        // The result doesn't matter.
        let _ = tokio::time::timeout(drop_after, work).await;
    }
    until("nothing is held or waited for", || database.locks.entries().is_empty()).await;
    with_timeout("the backend closes", locks.close()).await;
}

fn name(nth: u64) -> String {
    format!("dropped-{}", nth % NAME_COUNT)
}

/// Drops an acquire after a varying time. If it succeeds before then, drops its guard at once. Returns whether the lock
/// was acquired.
async fn acquire_and_drop(locks: Locks, nth: u64) -> bool {
    let mutex = locks.mutex(name(nth));
    // The fractional parts of multiples of the golden ratio spread the delays evenly over 0 to 40 ms.
    let drop_after = Duration::from_micros(nth * 618_034 % 1_000_000 / 25);
    let attempt = async { mutex.acquire().await.map(drop).unwrap() };
    tokio::time::timeout(drop_after, attempt).await.is_ok()
}

/// Acquires and releases one lock in a loop, so that others must wait.
async fn hold_repeatedly(locks: Locks, nth: u64) {
    loop {
        let guard = locks.mutex(name(nth)).acquire().await.unwrap();
        tokio::time::sleep(Duration::from_millis(2)).await;
        drop(guard);
    }
}
