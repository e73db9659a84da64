//! Single-machine locks: `flock`, `pilotman` and `named-lock`.

use std::fs::File;
use std::process::{Command, Stdio};
use std::time::Instant;

use futures_util::FutureExt;
use named_lock::NamedLock;

use crate::report::{BARE, Goal, Kind, PILOTMAN, Row, quantile};
use crate::workload::{CONTENDERS, Client, Pilotman, contend, latency};
use crate::{CONTENDED_ROUNDS, ROUNDS, Result};

impl Client for File {
    const BLOCKS: bool = true;

    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        self.lock()?;
        work.await;
        Ok(self.unlock()?)
    }
}

impl Client for NamedLock {
    const BLOCKS: bool = true;

    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        // The guard must stay on this thread, so block on `work` instead of awaiting it.
        let (_guard, mut work) = (self.lock()?, std::pin::pin!(tokio::task::unconstrained(work)));
        if work.as_mut().now_or_never().is_none() {
            pollster::block_on(work);
        }
        Ok(())
    }
}

pub(crate) async fn measure() -> Result<Vec<Row>> {
    let directory = tempfile::tempdir()?;
    let path = directory.path();
    let mut file_clients = Pilotman::contenders(&format!("file://{}/locks", path.display()), CONTENDERS).await?;
    let mut os_clients = Pilotman::contenders(&format!("os://?directory={}", path.display()), CONTENDERS).await?;
    let (mut bare, mut named) = (Vec::new(), Vec::new());
    for _ in 0..CONTENDERS {
        bare.push(File::create(path.join("bare"))?);
        named.push(NamedLock::with_path(path.join("named"))?);
    }

    let mut latency_row = Row::new(Kind::Latency, "file", Goal::Multiple(3.0));
    for _ in 0..ROUNDS {
        latency_row.add(BARE, latency(&mut bare[0]).await?);
        latency_row.add(PILOTMAN, latency(&mut file_clients[0]).await?);
        latency_row.add("named-lock", latency(&mut named[0]).await?);
    }
    let (mut file_fairness, mut os_fairness) = (Row::fairness("file"), Row::fairness("os"));
    for _ in 0..CONTENDED_ROUNDS {
        file_fairness.add(BARE, contend(&mut bare).await?.unfairness);
        file_fairness.add(PILOTMAN, contend(&mut file_clients).await?.unfairness);
        file_fairness.add("named-lock", contend(&mut named).await?.unfairness);
        os_fairness.add(PILOTMAN, contend(&mut os_clients).await?.unfairness);
    }
    Ok(vec![latency_row, file_fairness, os_fairness])
}

/// Benchmarks the `pilotman` binary, which `cargo xtask bench` builds into the same directory as this benchmark.
pub(crate) fn command() -> Result<[Row; 2]> {
    let directory = tempfile::tempdir()?;
    let mut flock = Command::new("flock");
    flock.arg(directory.path().join("bare")).arg("true");
    let mut ours = Command::new(std::env::current_exe()?.with_file_name("pilotman"));
    ours.args(["run", "--backend", &format!("file://{}", directory.path().display()), "x", "--", "true"]);

    let mut median = Row::new(Kind::Command, "median", Goal::Multiple(2.0));
    let mut tail = Row::new(Kind::Command, "99th percentile", Goal::Multiple(3.0));
    for _ in 0..CONTENDED_ROUNDS {
        let (mut flock_times, mut our_times) = (Vec::new(), Vec::new());
        for _ in 0..300 {
            flock_times.push(run_time_ms(&mut flock)?);
            our_times.push(run_time_ms(&mut ours)?);
        }
        for (side, times) in [(BARE, flock_times), (PILOTMAN, our_times)] {
            median.add(side, quantile(&times, 0.5));
            tail.add(side, quantile(&times, 0.99));
        }
    }
    Ok([median, tail])
}

fn run_time_ms(command: &mut Command) -> Result<f64> {
    let start = Instant::now();
    match command.stdin(Stdio::null()).status()? {
        status if status.success() => Ok(start.elapsed().as_secs_f64() * 1e3),
        status => Err(format!("{command:?} failed ({status})").into()),
    }
}
