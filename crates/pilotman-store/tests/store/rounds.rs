//! How long a distant process waits beside a near one that takes the lock again and again, on simulated time.

use std::time::Duration;

use pilotman_core::clock::{Clock, Sleep};

use crate::simulated::{Simulation, ms};

/// The longest round trip that the shortest pause is meant for.
const ROUND_TRIP: Duration = ms(100);

/// Returns the wait of a process at [`ROUND_TRIP`] beside a loop that holds the lock for `hold_time`.
fn wait_beside_a_loop(seed: u64, hold_time: Duration) -> Duration {
    let simulation = Simulation::new(seed);
    let near = simulation.process(Duration::ZERO).mutex("x");
    let clock = simulation.clock.clone();
    simulation.runtime.spawn(async move {
        loop {
            let guard = near.acquire().await.unwrap();
            Sleep::new(clock.clone(), hold_time).await;
            guard.finish().await.unwrap();
        }
    });
    let distant = simulation.process(ROUND_TRIP).mutex("x");
    let clock = simulation.clock.clone();
    let waiter = simulation.runtime.spawn(async move {
        let start = clock.now();
        distant.acquire().await.unwrap().finish().await.unwrap();
        clock.now().since(start)
    });
    while !waiter.is_finished() {
        simulation.run_for(ms(100));
    }
    simulation.runtime.block_on(waiter).unwrap()
}

/// No gap between these writes is long enough for the waiter, so it needs a pause. The loop doesn't know the waiter, so
/// it pauses for less time than the waiter itself would.
#[test]
fn distant_waiter_does_not_back_off_through_the_pauses_of_a_near_loop() {
    for hold_time in [90, 95, 100].map(ms) {
        let longest = (0..40).map(|seed| wait_beside_a_loop(seed, hold_time)).max().unwrap();
        assert!(longest < ms(10_000), "waited {longest:?} beside holds of {hold_time:?}");
    }
}
