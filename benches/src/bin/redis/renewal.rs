//! Measures the cost of renewing 10 000 leases of 30 s.

use std::thread;
use std::time::{Duration, Instant};

use pilotman_bench::{Failure, figure, processor_time, release, thread_time};
use pilotman_core::{Guard, HoldState, Locks};
use pilotman_testkit::servers::redis::Reply;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use crate::ours;
use crate::server::{self, Server};

const LEASES: usize = 10_000;
const LEASE: Duration = Duration::from_secs(30);
/// The measurement lasts for one renewal interval, so each lease is renewed once during it.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
/// The time from the first acquire to the start of the measurement: half a renewal interval.
const START_DELAY: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A lease has about 19.7 s left when its renewal is due (20 s minus the drift). Its remaining time drops below this
/// value only if the renewal is more than a second late.
const MIN_REMAINING: Duration = Duration::from_millis(18_500);
const BATCH_SIZE: usize = 100;

/// Runs the benchmark on `nodes` servers, each of which stores every lease.
pub(crate) fn measure(prefix: &str, nodes: usize) -> Result<(), Failure> {
    let servers = server::start(nodes)?;
    send_to_all(&servers, &["CONFIG", "SET", "slowlog-max-len", "1000000"])?;
    let runtime = Runtime::new()?;
    let locks = runtime.block_on(ours::locks(&server::ports(&servers)))?;
    let start = Instant::now();
    let guards = runtime.block_on(acquire_all(&locks))?;
    figure(&format!("{prefix}-acquired-in"), start.elapsed().as_secs_f64() * 1e3, "ms");
    // From here on, all other threads belong to the library.
    drop(runtime);
    thread::sleep(START_DELAY.saturating_sub(start.elapsed()));

    // With a threshold of zero, the slow log records every command, including the renewal scripts.
    send_to_all(&servers, &["SLOWLOG", "RESET"])?;
    send_to_all(&servers, &["CONFIG", "SET", "slowlog-log-slower-than", "0"])?;
    let measurement_start = Instant::now();
    let (process_start, thread_start) = (processor_time(), thread_time());
    let mut late = 0;
    while measurement_start.elapsed() < RENEWAL_INTERVAL {
        thread::sleep(CHECK_INTERVAL.min(RENEWAL_INTERVAL.saturating_sub(measurement_start.elapsed())));
        let remaining = |guard: &Guard| guard.remaining().unwrap_or(LEASE);
        late = late.max(guards.iter().filter(|guard| remaining(guard) < MIN_REMAINING).count());
    }
    let elapsed = measurement_start.elapsed();
    // Don't charge the library for the time that this thread spent checking guards.
    let cpu_time = (processor_time() - process_start).saturating_sub(thread_time() - thread_start);
    send_to_all(&servers, &["CONFIG", "SET", "slowlog-log-slower-than", "-1"])?;
    let (mut connections, mut key_counts) = (0, Vec::new());
    for server in &servers {
        connections = connections.max(server.connections()?);
        key_counts.extend(script_key_counts(server)?);
    }
    let lost = guards.iter().filter(|guard| guard.state() != HoldState::Held).count();

    figure(&format!("{prefix}-cpu"), cpu_time.as_secs_f64() / elapsed.as_secs_f64() * 100.0, "% of a core");
    figure(&format!("{prefix}-connections"), connections as f64, "connections");
    figure(&format!("{prefix}-keys"), key_counts.iter().copied().max().ok_or("no script was run")? as f64, "keys");
    figure(&format!("{prefix}-scripts"), key_counts.len() as f64, "scripts");
    figure(&format!("{prefix}-lost"), lost as f64, "leases");
    figure(&format!("{prefix}-late"), late as f64, "leases");
    // Release every lock, and fail if any was lost.
    Runtime::new()?.block_on(async {
        let mut guards = guards.into_iter();
        // Release in batches: a burst of releases is not what this benchmark measures.
        while guards.len() > 0 {
            let mut tasks: JoinSet<_> = guards.by_ref().take(BATCH_SIZE).map(release).collect();
            while let Some(ended) = tasks.join_next().await {
                ended??;
            }
        }
        locks.close().await;
        Ok(())
    })
}

fn send_to_all(servers: &[Server], command: &[&str]) -> Result<(), Failure> {
    servers.iter().try_for_each(|server| server.command(command).map(drop).map_err(Failure::from))
}

async fn acquire_all(locks: &Locks) -> Result<Vec<Guard>, Failure> {
    let mut guards = Vec::with_capacity(LEASES);
    for first in (0..LEASES).step_by(BATCH_SIZE) {
        let mut tasks = JoinSet::new();
        for number in first..first + BATCH_SIZE {
            let mutex = locks.mutex(format!("invoice:{number}")).lease(LEASE);
            tasks.spawn(async move { mutex.acquire().await });
        }
        while let Some(ended) = tasks.join_next().await {
            guards.push(ended??);
        }
    }
    Ok(guards)
}

/// Returns the key count of each script call since the slow log was reset.
fn script_key_counts(server: &Server) -> Result<Vec<i64>, Failure> {
    let log = server.command(&["SLOWLOG", "GET", "-1"])?;
    let mut keys = Vec::new();
    for entry in log.items() {
        let command = entry.items().get(3).map(Reply::items).ok_or("unexpected SLOWLOG reply")?;
        if command.first().and_then(Reply::text).is_some_and(|name| name.starts_with("EVAL")) {
            keys.push(command.get(2).and_then(Reply::integer).ok_or("a script call in SLOWLOG has no key count")?);
        }
    }
    Ok(keys)
}
