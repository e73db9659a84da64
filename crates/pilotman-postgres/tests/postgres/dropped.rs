//! Tests that dropping an acquire at any point leaves no lock behind.

use std::time::Duration;

use pilotman_core::Locks;
use pilotman_postgres::Scope;
use tokio::task::JoinSet;

use crate::common::{Server, TIMEOUT, count_locks, count_sessions, eventually, locks, ms, unique, within};

const NAME_COUNT: u64 = 8;

async fn assert_dropped_acquires_leave_nothing(scope: Scope) {
    let (server, name) = (Server::get(), unique("dropped"));
    let admin = server.admin().await;
    let other_name = format!("{name}-other");
    let (locks, other) =
        (locks(server.options(&name).scope(scope)), crate::common::locks(server.options(&other_name).scope(scope)));
    let mut contenders = JoinSet::new();
    for nth in 0..NAME_COUNT {
        contenders.spawn(contend(other.clone(), format!("{name}-{nth}")));
    }
    let (mut granted, mut dropped) = (0, 0);
    for round in 0..10 {
        let attempts =
            (0..100).map(|nth| tokio::spawn(drop_acquire_after_delay(locks.clone(), name.clone(), round * 100 + nth)));
        for attempt in attempts.collect::<Vec<_>>() {
            *if attempt.await.unwrap() { &mut granted } else { &mut dropped } += 1;
        }
    }
    contenders.shutdown().await;
    println!("{granted} were granted, {dropped} were dropped");
    assert!(dropped > 0, "all {granted} were granted");
    for name in [&name, &other_name] {
        eventually("no lock is left", || async { count_locks(&admin, name).await == 0 }).await;
    }
    for nth in 0..NAME_COUNT {
        let name = format!("{name}-{nth}");
        let free = [
            within("it is free", TIMEOUT, other.mutex(&name).acquire()).await.unwrap(),
            within("it is free", TIMEOUT, other.rw_lock(&name).write()).await.unwrap(),
            within("it is free", TIMEOUT, other.semaphore(&name, 2).acquire()).await.unwrap(),
            within("it is free", TIMEOUT, other.semaphore(&name, 2).acquire()).await.unwrap(),
        ];
        for guard in free {
            guard.release().await.unwrap();
        }
    }
    for (locks, name) in [(locks, name), (other, other_name)] {
        within("it closes", TIMEOUT, locks.close()).await;
        eventually("no connection is left", || async { count_sessions(&admin, &name).await == 0 }).await;
    }
}

/// Drops an acquire after a varying delay, or drops the guard if the lock is granted first. Returns whether it got a
/// guard.
async fn drop_acquire_after_delay(locks: Locks, name: String, nth: u64) -> bool {
    let name = format!("{name}-{}", nth % NAME_COUNT);
    // Spread the delays from 0 to 40 ms. The fractional parts of multiples of the golden ratio (1.618034) are evenly
    // distributed.
    let delay = Duration::from_micros(nth * 618_034 % 1_000_000 / 25);
    let attempt = async {
        match nth / NAME_COUNT % 4 {
            0 => locks.rw_lock(&name).read().await,
            1 => locks.rw_lock(&name).write().await,
            2 => locks.semaphore(&name, 2).acquire().await,
            _ => locks.mutex(&name).acquire().await,
        }
        .map(drop)
        .unwrap();
    };
    tokio::time::timeout(delay, attempt).await.is_ok()
}

/// Acquires and releases the locks in a loop, so that the other client's waits begin and end.
async fn contend(locks: Locks, name: String) {
    loop {
        let guards = (
            locks.mutex(&name).acquire().await.unwrap(),
            locks.rw_lock(&name).write().await.unwrap(),
            locks.semaphore(&name, 2).acquire().await.unwrap(),
        );
        tokio::time::sleep(ms(2)).await;
        drop(guards);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn thousand_dropped_acquires_leave_nothing() {
    assert_dropped_acquires_leave_nothing(Scope::Session).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn thousand_dropped_acquires_leave_nothing_in_transactions() {
    assert_dropped_acquires_leave_nothing(Scope::Transaction).await;
}
