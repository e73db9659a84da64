//! Tests a grant to a waiter whose connection is open but delivers nothing.

use std::time::{Duration, Instant};

use pilotman_core::Locks;
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::wait::within;

use crate::Fixture;
use crate::helpers::{SECOND, TIMEOUT, acquire, client, proxy, release, until_queued};

/// A heartbeat that is longer than the allowance in [`LIMIT`], so that the allowance can't hide a further heartbeat.
const LONG_HEARTBEAT: Duration = Duration::from_secs(6);
/// Two heartbeats, and an allowance of 3 s for a busy machine.
pub const LIMIT: Duration = Duration::from_secs(2 * LONG_HEARTBEAT.as_secs() + 3);

/// Within two heartbeats, the next waiter has had the lock, and so has the silent one, over a new connection.
pub async fn lock_granted_to_a_disconnected_waiter_is_released(server: &impl Fixture) {
    let times = times_after_a_silent_grant(server).await;
    assert!(times.iter().all(|time| *time < LIMIT), "{times:?}");
}

/// Releases a lock whose first waiter has a silent connection. Returns the times until the next waiter, and then the
/// silent one too, have had the lock.
pub async fn times_after_a_silent_grant(server: &impl Fixture) -> [Duration; 2] {
    keep_defaults();
    let spawn_waiter = |locks: Locks| tokio::spawn(async move { release(acquire(&locks.mutex("m")).await).await });
    let (proxy, guard) = (proxy(server), acquire(&client(server).locks().mutex("m")).await);
    let silent = spawn_waiter(client(server).counted().behind(&proxy).heartbeat(LONG_HEARTBEAT).locks());
    until_queued(server).await;
    // On PostgreSQL, a waiter has a place only after the first slice of its wait.
    tokio::time::sleep(SECOND).await;
    proxy.stall_existing();
    release(guard).await;
    let (next, start) = (spawn_waiter(client(server).locks()), Instant::now());
    let mut times = [Duration::ZERO; 2];
    for (waiter, time) in [next, silent].into_iter().zip(&mut times) {
        within("the waiter gets the lock", TIMEOUT, waiter).await.unwrap();
        *time = start.elapsed();
    }
    println!("free again after {:?}; the silent waiter had it after {:?}", times[0], times[1]);
    times
}
