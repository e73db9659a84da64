//! Compares an uncontended acquire and release with bare `flock` calls on an open file.

use std::fs::File;
use std::time::Instant;

use pilotman::blocking::{Locks, Mutex};
use pilotman_bench::{Failure, figure, median, release_blocking};
use rustix::fs::{FlockOperation, flock};

const ROUNDS: usize = 2001;
/// A *pair* is an acquire and its release. With this many pairs, a round is much shorter than the scheduler's time
/// slice, so most rounds run uninterrupted even on a busy machine.
const PAIRS_PER_ROUND: u32 = 50;

/// Runs pilotman and the baseline in each round, and prints the medians.
pub(crate) fn measure() -> Result<(), Failure> {
    let directory = tempfile::tempdir()?;
    let file = File::create(directory.path().join("bare"))?;
    let locks = Locks::connect(&format!("file://{}", directory.path().display()))?;
    let mutex = locks.mutex("pair");
    // Warm up.
    time_bare(&file)?;
    time_pilotman(&mutex)?;

    let (mut ratios, mut ours_ns, mut bare_ns) = (Vec::new(), Vec::new(), Vec::new());
    for round in 0..ROUNDS {
        // Alternate the order, so that changes in machine speed affect both sides equally.
        let (bare, ours) = if round % 2 == 0 {
            let bare = time_bare(&file)?;
            (bare, time_pilotman(&mutex)?)
        } else {
            let ours = time_pilotman(&mutex)?;
            (time_bare(&file)?, ours)
        };
        ratios.push(ours / bare);
        ours_ns.push(ours);
        bare_ns.push(bare);
    }
    figure("pair", median(&ratios), "×");
    figure("pair-pilotman", median(&ours_ns), "ns");
    figure("pair-flock", median(&bare_ns), "ns");
    Ok(())
}

fn time_bare(file: &File) -> Result<f64, Failure> {
    let start = Instant::now();
    for _ in 0..PAIRS_PER_ROUND {
        flock(file, FlockOperation::NonBlockingLockExclusive)?;
        flock(file, FlockOperation::Unlock)?;
    }
    Ok(nanos_per_pair(start))
}

fn time_pilotman(mutex: &Mutex) -> Result<f64, Failure> {
    let start = Instant::now();
    for _ in 0..PAIRS_PER_ROUND {
        release_blocking(mutex.acquire()?)?;
    }
    Ok(nanos_per_pair(start))
}

fn nanos_per_pair(start: Instant) -> f64 {
    start.elapsed().as_nanos() as f64 / f64::from(PAIRS_PER_ROUND)
}
