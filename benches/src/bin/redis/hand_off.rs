//! Measures hand-offs among 4 processes with 4 tasks each. The baseline is 16 connections that use a one-element Redis
//! list as a lock: a blocking pop acquires it, and a push releases it.

use std::time::Duration;

use pilotman_bench::contend::{self, Runs};
use pilotman_bench::{Failure, figure};

use crate::server;
use crate::worker::{LIST, Side};

const PROCESSES: usize = 4;
const TASKS: usize = 4;
/// How many times pilotman and the baseline each run, in alternation.
const RUNS: usize = 3;
const RUN_DURATION: Duration = Duration::from_millis(600);

/// Runs the benchmark on `nodes` servers. Each pilotman hand-off involves all of them; the baseline uses only one.
pub(crate) fn measure(prefix: &str, nodes: usize) -> Result<(), Failure> {
    measure_with_hold_time(prefix, nodes, Duration::ZERO)?;
    measure_with_hold_time(&format!("{prefix}-1ms"), nodes, Duration::from_millis(1))
}

fn measure_with_hold_time(prefix: &str, nodes: usize, hold_time: Duration) -> Result<(), Failure> {
    let servers = server::start(nodes)?;
    servers[0].command(&["RPUSH", LIST, "token"])?;
    let ports = server::ports(&servers);
    // `usize::MAX` means no limit on the number of rounds.
    let work = |side: Side, ports: &[u16]| side.work(ports.to_vec(), TASKS, hold_time, RUN_DURATION, usize::MAX);
    let (mut list, mut ours) = (Runs::default(), Runs::default());
    for _ in 0..RUNS {
        list.run_once(PROCESSES, &work(Side::List, &ports[..1]), || server::requests(&servers[..1]))?;
        ours.run_once(PROCESSES, &work(Side::Pilotman, &ports), || server::requests(&servers))?;
    }
    contend::compare(prefix, &ours, &list, "list");
    figure(&format!("{prefix}-requests"), ours.requests_per_hold(), "requests");
    figure(&format!("{prefix}-list-requests"), list.requests_per_hold(), "requests");
    Ok(())
}
