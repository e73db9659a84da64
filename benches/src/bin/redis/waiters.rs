//! Measures hand-offs with 2, 16, 128 and 1 000 waiters, each on its own connection.

use std::time::{Duration, Instant};

use pilotman_bench::contend::Worker;
use pilotman_bench::history::Summary;
use pilotman_bench::{Failure, figure, quantile, release};
use pilotman_core::Primitive;
use tokio::runtime::Runtime;

use crate::ours;
use crate::server::Server;
use crate::worker::{NAME, Side};

const WAITER_COUNTS: [usize; 4] = [2, 16, 128, 1000];
const HAND_OFFS: usize = 2000;
const TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn measure() -> Result<(), Failure> {
    let runtime = Runtime::new()?;
    for count in WAITER_COUNTS {
        measure_with_waiters(&runtime, count)?;
    }
    Ok(())
}

/// Holds the lock until `count` waiters have queued, then lets each of them acquire it several times.
fn measure_with_waiters(runtime: &Runtime, count: usize) -> Result<(), Failure> {
    let server = Server::start()?;
    let processes = if count == 2 { 2 } else { 4 };
    let rounds = (HAND_OFFS / count).max(2) + 1;
    let work = Side::PilotmanPerTask.work(vec![server.port()], count / processes, Duration::ZERO, TIMEOUT, rounds);
    let mut workers: Vec<Worker> = (0..processes).map(|_| Worker::start(&work)).collect::<Result<_, _>>()?;
    let (locks, guard) = runtime.block_on(async {
        let locks = ours::locks(&[server.port()]).await?;
        let guard = locks.mutex(NAME).acquire().await?;
        Ok::<_, Failure>((locks, guard))
    })?;
    let requests_before = server.requests()?;
    for worker in &mut workers {
        worker.go()?;
    }
    // Count this function's own requests, so that they can be subtracted from the server's total.
    let harness_requests = runtime.block_on(async {
        let start = Instant::now();
        let mut harness_requests = 0;
        while locks.inspect(NAME, Primitive::Mutex).await?.waiters != Some(count) {
            harness_requests += 1;
            if start.elapsed() > TIMEOUT {
                return Err(format!("fewer than {count} waiters had queued after {TIMEOUT:?}").into());
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        release(guard).await?;
        // Also count the final `inspect` and the release.
        Ok::<_, Failure>(harness_requests + 2)
    })?;
    let mut holds = Vec::new();
    for (process, worker) in workers.into_iter().enumerate() {
        holds.extend(worker.wait_for_holds(process)?);
    }
    let hold_count = holds.len();
    let requests = server.requests()? - requests_before - harness_requests;
    let summary = Summary::of(holds, count)?;
    // Each waiter has its own connection, so a hand-off within a process also goes through the server. Include those.
    let gaps: Vec<f64> = summary.cross_process.into_iter().chain(summary.same_process).collect();
    figure(&format!("waiters-{count}-requests"), requests as f64 / hold_count as f64, "requests");
    figure(&format!("waiters-{count}-p50"), quantile(&gaps, 0.5), "ms");
    figure(&format!("waiters-{count}-p99"), quantile(&gaps, 0.99), "ms");
    runtime.block_on(locks.close());
    Ok(())
}
