//! Compares the latency of a quorum that has one hung node with that of a healthy quorum.

use std::time::{Duration, Instant};

use pilotman_bench::{Failure, figure, milliseconds, quantile, release};
use pilotman_core::Mutex;
use tokio::runtime::Runtime;

use crate::ours;
use crate::server::{self, Server};

/// How many times to alternate between a healthy quorum and one with a hung node.
const ROUNDS: usize = 3;
/// The number of acquire/release pairs in each sample.
const PAIRS: usize = 250;
/// The pause between pairs. It makes each sample last longer, so that a node stays hung beyond the library's request
/// timeout.
const PAUSE: Duration = Duration::from_millis(10);
/// Time for a resumed node to reconnect and catch up.
const RECOVERY: Duration = Duration::from_secs(1);

pub(crate) fn measure(nodes: usize, suffix: &str) -> Result<(), Failure> {
    let mut servers = server::start(nodes)?;
    let runtime = Runtime::new()?;
    let locks = runtime.block_on(ours::locks(&server::ports(&servers)))?;
    let (mut all_up, mut one_hung) = (Latencies::default(), Latencies::default());
    // Warm up.
    sample_latencies(&runtime, locks.mutex("hung"), &mut Latencies::default())?;
    for round in 0..ROUNDS {
        sample_latencies(&runtime, locks.mutex("hung"), &mut all_up)?;
        // Hang a different node each time.
        let node = round % nodes;
        set_frozen(&mut servers, node, true)?;
        sample_latencies(&runtime, locks.mutex("hung"), &mut one_hung)?;
        set_frozen(&mut servers, node, false)?;
        std::thread::sleep(RECOVERY);
    }
    for (operation, up, hung) in
        [("", &all_up.acquires, &one_hung.acquires), ("-release", &all_up.releases, &one_hung.releases)]
    {
        let added_latency = |share| quantile(hung, share) - quantile(up, share);
        figure(&format!("hung{suffix}{operation}-added"), added_latency(0.5), "ms");
        figure(&format!("hung{suffix}{operation}-added-p99"), added_latency(0.99), "ms");
        figure(&format!("hung{suffix}{operation}-p50"), quantile(hung, 0.5), "ms");
        figure(&format!("hung{suffix}{operation}-longest"), quantile(hung, 1.0), "ms");
        figure(&format!("hung{suffix}{operation}-all-up-longest"), quantile(up, 1.0), "ms");
    }
    runtime.block_on(locks.close());
    Ok(())
}

fn set_frozen(servers: &mut [Server], node: usize, frozen: bool) -> Result<(), Failure> {
    Ok(servers.get_mut(node).ok_or("server index out of range")?.set_frozen(frozen)?)
}

/// Latencies in milliseconds.
#[derive(Default)]
struct Latencies {
    acquires: Vec<f64>,
    releases: Vec<f64>,
}

fn sample_latencies(runtime: &Runtime, mutex: Mutex, into: &mut Latencies) -> Result<(), Failure> {
    let measured = runtime.block_on(async {
        // Measure in a spawned task, like a real caller, and not on the `block_on` thread.
        tokio::spawn(async move {
            let mut latencies = Latencies::default();
            for _ in 0..PAIRS {
                let start = Instant::now();
                let guard = mutex.acquire().await?;
                latencies.acquires.push(milliseconds(start.elapsed()));
                let start = Instant::now();
                release(guard).await?;
                latencies.releases.push(milliseconds(start.elapsed()));
                tokio::time::sleep(PAUSE).await;
            }
            Ok::<_, Failure>(latencies)
        })
        .await?
    })?;
    into.acquires.extend(measured.acquires);
    into.releases.extend(measured.releases);
    Ok(())
}
