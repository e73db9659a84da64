//! Compares an uncontended acquire and release with two bare statements from the same driver.

use std::time::Instant;

use pilotman_bench::{Failure, Sides, figure, micros, release};
use pilotman_core::Mutex;
use tokio::runtime::{Handle, Runtime};

use crate::bare::Bare;
use crate::ours;

const ROUNDS: usize = 61;
// Short, so that most rounds are not disturbed by other work on the machine.
const PAIRS: u32 = 40;
/// The number of locks to hold while counting connections.
const HELD: usize = 1000;

pub(crate) fn measure(port: u16) -> Result<(), Failure> {
    let runtime = Runtime::new()?;
    // Measure in a spawned task, like a real caller, and not on the `block_on` thread.
    runtime.block_on(async { tokio::spawn(measure_single_task(port)).await? })?;
    runtime.block_on(async { tokio::spawn(measure_held_locks(port)).await? })
}

async fn measure_single_task(port: u16) -> Result<(), Failure> {
    let (locks, _) = ours::locks(port, None).await?;
    let (locks_here, _) = ours::locks(port, Some(Handle::current())).await?;
    let (mutex, here) = (locks.mutex("pair"), locks_here.mutex("pair"));
    let mut bare = Bare::connect(port).await?;
    let (mut once, mut waiting, mut on_runtime) = (Sides::default(), Sides::default(), Sides::default());
    for round in 0..=ROUNDS {
        let start = Instant::now();
        for _ in 0..PAIRS {
            bare.try_pair("bare").await?;
        }
        let bare = micros(start, PAIRS);
        let start = Instant::now();
        for _ in 0..PAIRS {
            release(mutex.try_acquire().await?.ok_or("the lock was not free")?).await?;
        }
        let tried = micros(start, PAIRS);
        let acquired = pairs(&mutex).await?;
        let acquired_here = pairs(&here).await?;
        // The first round is a warm-up.
        if round > 0 {
            once.add(tried, bare);
            waiting.add(acquired, bare);
            on_runtime.add(acquired_here, bare);
        }
    }
    once.report("try-pair");
    waiting.report("pair");
    on_runtime.report("runtime-pair");
    locks.close().await;
    locks_here.close().await;
    Ok(())
}

/// Returns the mean time of an acquire and release, in microseconds.
async fn pairs(mutex: &Mutex) -> Result<f64, Failure> {
    let start = Instant::now();
    for _ in 0..PAIRS {
        release(mutex.acquire().await?).await?;
    }
    Ok(micros(start, PAIRS))
}

async fn measure_held_locks(port: u16) -> Result<(), Failure> {
    let (locks, sessions) = ours::locks(port, None).await?;
    let mut guards = Vec::with_capacity(HELD);
    for nth in 0..HELD {
        guards.push(locks.mutex(format!("held:{nth}")).acquire().await?);
    }
    figure("held-connections", sessions() as f64, "connections");
    for guard in guards {
        release(guard).await?;
    }
    locks.close().await;
    Ok(())
}
