//! Compares the latency of a quorum that has one hung node with that of a healthy quorum.

use std::time::{Duration, Instant};

use pilotman_bench::{Failure, figure, milliseconds, quantile, release};
use pilotman_core::Mutex;
use tokio::runtime::Runtime;

use crate::ours;
use crate::server::{self, Server};

/// How many times to alternate between the two configurations being compared.
const TURNS: usize = 3;
const PAIRS: usize = 250;
/// The pause between pairs, which makes each hang outlast the library's request timeout.
const PAUSE: Duration = Duration::from_millis(10);
/// Time for a resumed node to reconnect and catch up.
const RECOVERY: Duration = Duration::from_secs(1);

pub(crate) fn measure(nodes: usize, end: &str) -> Result<(), Failure> {
    let mut servers = server::start(nodes)?;
    let runtime = Runtime::new()?;
    let locks = runtime.block_on(ours::locks(&server::ports(&servers)))?;
    let (mut all_up, mut one_hung) = (Latencies::default(), Latencies::default());
    // Warm up.
    sample_latencies(&runtime, locks.mutex("hung"), &mut Latencies::default())?;
    for turn in 0..TURNS {
        sample_latencies(&runtime, locks.mutex("hung"), &mut all_up)?;
        // Hang a different node each time.
        let at = turn % nodes;
        hang(&mut servers, at, true)?;
        sample_latencies(&runtime, locks.mutex("hung"), &mut one_hung)?;
        hang(&mut servers, at, false)?;
        std::thread::sleep(RECOVERY);
    }
    for (what, up, hung) in
        [("", &all_up.acquires, &one_hung.acquires), ("-release", &all_up.releases, &one_hung.releases)]
    {
        let added = |share| quantile(hung, share) - quantile(up, share);
        figure(&format!("hung{end}{what}-added"), added(0.5), "ms");
        figure(&format!("hung{end}{what}-added-p99"), added(0.99), "ms");
        figure(&format!("hung{end}{what}-p50"), quantile(hung, 0.5), "ms");
        figure(&format!("hung{end}{what}-longest"), quantile(hung, 1.0), "ms");
        figure(&format!("hung{end}{what}-all-up-longest"), quantile(up, 1.0), "ms");
    }
    runtime.block_on(locks.close());
    Ok(())
}

fn hang(servers: &mut [Server], at: usize, frozen: bool) -> Result<(), Failure> {
    Ok(servers.get_mut(at).ok_or("server index out of range")?.freeze(frozen)?)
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
            let mut sides = Latencies::default();
            for _ in 0..PAIRS {
                let start = Instant::now();
                let guard = mutex.acquire().await?;
                sides.acquires.push(milliseconds(start.elapsed()));
                let start = Instant::now();
                release(guard).await?;
                sides.releases.push(milliseconds(start.elapsed()));
                tokio::time::sleep(PAUSE).await;
            }
            Ok::<_, Failure>(sides)
        })
        .await?
    })?;
    into.acquires.extend(measured.acquires);
    into.releases.extend(measured.releases);
    Ok(())
}
