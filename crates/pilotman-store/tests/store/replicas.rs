//! Replicas whose requests all read one lock, on simulated time.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use pilotman_core::Locks;
use pilotman_core::clock::{Clock, ManualClock, Sleep};
use pilotman_core::random::{Random, SeededRandom};
use tokio::task::JoinSet;

use crate::simulated::{Simulation, ms};

const ROUND_TRIP: Duration = ms(10);
const READS: usize = 900;
/// That makes 150 reads a second.
const MEAN_GAP: Duration = Duration::from_micros(6667);

/// Returns how long each read has taken, with its release. A read that has failed has no time.
async fn read_at_a_fixed_rate(locks: Locks, clock: Arc<ManualClock>, random: SeededRandom) -> Vec<Duration> {
    let mut reads = JoinSet::new();
    for _ in 0..READS {
        Sleep::new(clock.clone(), MEAN_GAP * (random.next() % 201) as u32 / 100).await;
        let (lock, clock) = (locks.rw_lock("x"), clock.clone());
        reads.spawn(async move {
            let start = clock.now();
            let guard = lock.read_timeout(ms(2000)).await.ok()?;
            guard.run(|_| Sleep::new(clock.clone(), ms(5))).await.unwrap();
            Some(clock.now().since(start))
        });
    }
    reads.join_all().await.into_iter().flatten().collect()
}

#[test]
fn replicas_that_read_one_lock_lose_no_read() {
    for seed in 1..=3 {
        let simulation = Simulation::new(seed);
        let replica =
            |_| read_at_a_fixed_rate(simulation.process(ROUND_TRIP), simulation.clock.clone(), simulation.random());
        let replicas = join_all((0..3).map(replica));
        simulation.run(async move {
            for mut times in replicas.await {
                assert_eq!(times.len(), READS, "seed {seed}");
                times.sort();
                let median = times[READS / 2];
                assert!(median < ROUND_TRIP * 40, "seed {seed}: {median:?}");
            }
        });
    }
}

#[test]
fn a_lone_reader_needs_no_read_for_its_release_after_another_process_has_written() {
    let simulation = Simulation::new(1);
    let [own, other] = [(); 2].map(|()| simulation.process(ROUND_TRIP).rw_lock("x"));
    let clock = simulation.clock.clone();
    simulation.run(async move {
        for lock in [&own, &other] {
            lock.read().await.unwrap().finish().await.unwrap();
        }
        let guard = own.read().await.unwrap();
        let start = clock.now();
        guard.finish().await.unwrap();
        assert!(clock.now().since(start) < ROUND_TRIP * 2);
    });
}
