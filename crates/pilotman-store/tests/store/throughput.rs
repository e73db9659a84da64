//! How busy a contended lock stays, on simulated time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use pilotman_core::Locks;
use pilotman_core::clock::{ManualClock, Sleep};
use pilotman_core::random::{Random, SeededRandom};

use crate::simulated::{Simulation, ms};

/// Mixes single attempts, timed waits and cancelled waits on three names, and counts its holds.
async fn work(locks: Locks, lease: Duration, clock: Arc<ManualClock>, random: SeededRandom, holds: Arc<AtomicU32>) {
    let up_to = |millis: u64| Duration::from_micros(1000 + random.next() % (millis * 1000));
    loop {
        let mutex = locks.mutex((random.next() % 3).to_string()).lease(lease);
        let guard = match random.next() % 4 {
            0 => mutex.try_acquire().await,
            1 => tokio::select! {
                biased;
                guard = mutex.acquire() => guard.map(Some),
                () = Sleep::new(clock.clone(), up_to(100)) => Ok(None),
            },
            _ => mutex.try_acquire_for(up_to(3000)).await,
        };
        // A short wait can end as crowded, without a rival.
        if let Ok(Some(guard)) = guard {
            holds.fetch_add(1, Ordering::Relaxed);
            Sleep::new(clock.clone(), up_to(30)).await;
            guard.finish().await.unwrap();
        }
    }
}

/// Returns how many holds four processes with four workers each get in 20 s.
fn count_holds(seed: u64, lease: Duration) -> u32 {
    let simulation = Simulation::new(seed);
    let holds = Arc::new(AtomicU32::new(0));
    for _ in 0..4 {
        let locks = simulation.process(Duration::ZERO);
        for _ in 0..4 {
            let worker = work(locks.clone(), lease, simulation.clock.clone(), simulation.random(), holds.clone());
            simulation.runtime.spawn(worker);
        }
    }
    simulation.run_for(ms(20_000));
    holds.load(Ordering::Relaxed)
}

#[test]
fn locks_stay_busy_while_waiters_come_and_go() {
    // Without rounds, the protocol gets about 2140 with either lease.
    let holds = [count_holds(0, ms(3000)), count_holds(1, ms(30_000))];
    assert!(holds.iter().sum::<u32>() / 2 >= 2100, "{holds:?}");
}
