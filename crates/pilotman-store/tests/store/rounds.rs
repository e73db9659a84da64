//! Whether a distant process gets its turn beside a near one that takes the lock in a loop, on simulated time.

use std::time::Duration;

use pilotman_core::clock::{Clock, Sleep, Time};

use crate::simulated::{Simulation, ms};

/// Three rounds with their pauses.
const LONGEST_WAIT: Duration = ms(10_000);

/// Returns whether a process at `round_trip` gets the lock beside a loop that holds it for `hold_time` each time.
fn is_served_beside_a_loop(seed: u64, round_trip: Duration, hold_time: Duration) -> bool {
    let simulation = Simulation::new(seed);
    let near = simulation.process(Duration::ZERO).mutex("x");
    let clock = simulation.clock.clone();
    let looping = simulation.runtime.spawn(async move {
        loop {
            let guard = near.acquire().await.unwrap();
            Sleep::new(clock.clone(), hold_time).await;
            guard.finish().await.unwrap();
        }
    });
    let distant = simulation.process(round_trip).mutex("x");
    let waiter = simulation.runtime.spawn(async move { distant.acquire().await.unwrap().finish().await.unwrap() });
    while !waiter.is_finished() {
        if simulation.clock.now().since(Time::ZERO) > LONGEST_WAIT {
            return false;
        }
        simulation.run_for(ms(100));
    }
    assert!(!looping.is_finished(), "the loop has failed");
    simulation.runtime.block_on(waiter).unwrap();
    true
}

/// No gap between these writes is long enough for the waiter, so it needs a pause. The loop doesn't know the waiter, so
/// it pauses for less time than the waiter itself would.
#[test]
fn distant_waiter_does_not_back_off_through_the_pauses_of_a_near_loop() {
    for (round_trip, hold_time) in [(80, 70), (100, 90), (100, 95)] {
        for seed in 0..40 {
            let is_served = is_served_beside_a_loop(seed, ms(round_trip), ms(hold_time));
            assert!(is_served, "seed {seed}: no turn at {round_trip} ms, beside holds of {hold_time} ms");
        }
    }
}
