//! Tests acquires that are dropped at any moment.

use pilotman_core::{Lock, Locks, Primitive};
use pilotman_testkit::wait::within;
use tokio::task::JoinSet;

use crate::helpers::{TIMEOUT, acquire, client, ms, permit_of, release, spread, until_no_session};
use crate::{Fixture, assert_nothing_is_left};

const NAME_COUNT: u32 = 8;

/// A thousand contended acquires of every primitive are dropped after up to 40 ms. If one is granted first, its guard
/// is dropped.
pub async fn dropped_acquires_leave_no_lock(server: &impl Fixture) {
    let (locks, other) = (client(server).counted().locks(), client(server).counted().locks());
    let mut contenders = JoinSet::new();
    for nth in 0..NAME_COUNT {
        contenders.spawn(hold_repeatedly(supported(&other, nth, &[Primitive::Mutex, Primitive::Write, permit_of(2)])));
    }
    let mut were_granted = Vec::new();
    for round in 0..10 {
        let mut attempts = JoinSet::new();
        for nth in round * 100..(round + 1) * 100 {
            let choices = supported(&locks, nth, &[Primitive::Read, Primitive::Write, permit_of(2), Primitive::Mutex]);
            let lock = choices[(nth / NAME_COUNT) as usize % choices.len()].clone();
            let attempt = async move { drop(lock.acquire().await.unwrap()) };
            attempts.spawn(async move { tokio::time::timeout(spread(nth, ms(40)), attempt).await.is_ok() });
        }
        were_granted.extend(attempts.join_all().await);
    }
    contenders.shutdown().await;
    assert!(were_granted.contains(&false), "no acquire was dropped");
    assert_nothing_is_left(server).await;
    for nth in 0..NAME_COUNT {
        let mut guards = Vec::new();
        for lock in supported(&other, nth, &[Primitive::Mutex, Primitive::Write, permit_of(2), permit_of(2)]) {
            guards.push(acquire(&lock).await);
        }
        for guard in guards {
            release(guard).await;
        }
    }
    drop(acquire(&locks.mutex("last")).await);
    assert!(!server.sessions().await.is_empty());
    for locks in [locks, other] {
        within("the client closes", TIMEOUT, locks.close()).await;
    }
    until_no_session(server).await;
}

/// Returns a lock with the `nth` name for each of these primitives that the backend supports.
fn supported(locks: &Locks, nth: u32, primitives: &[Primitive]) -> Vec<Lock> {
    let primitives = primitives.iter().filter(|primitive| locks.capabilities().supports(**primitive));
    primitives.map(|primitive| locks.lock(format!("m{}", nth % NAME_COUNT), *primitive)).collect()
}

/// Acquires and releases the locks in a loop, so that the other client's waits begin and end.
async fn hold_repeatedly(locks: Vec<Lock>) {
    loop {
        let mut guards = Vec::new();
        for lock in &locks {
            guards.push(lock.acquire().await.unwrap());
        }
        tokio::time::sleep(ms(2)).await;
    }
}
