//! The baseline for crash recovery: the time from killing a holder until a blocked `flock` call returns.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use pilotman_bench::{Failure, figure, machine_time, milliseconds, quantile};
use rustix::fs::{FlockOperation, flock};

const CRASHES: u64 = 51;

/// Prints and returns the median latency in milliseconds.
pub(crate) fn measure(path: &Path) -> Result<f64, Failure> {
    let latencies = (0..CRASHES).map(|round| measure_one_crash(path, round)).collect::<Result<Vec<_>, _>>()?;
    let median = quantile(&latencies, 0.5);
    figure("wake-crash-flock-p50", median, "ms");
    Ok(median)
}

fn measure_one_crash(path: &Path, round: u64) -> Result<f64, Failure> {
    let mut command = Command::new(std::env::current_exe()?);
    let mut holder = command.arg("flock").arg(path).stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
    let mut line = String::new();
    BufReader::new(holder.stdout.take().ok_or("the holder's stdout is not piped")?).read_line(&mut line)?;
    let killer = thread::spawn(move || -> Result<Duration, Failure> {
        // Give the waiter 10 to 30 ms to block, as `wake.rs` does. The prime 7919 spreads the rounds over that range.
        thread::sleep(Duration::from_micros(10_000 + round * 7_919 % 20_000));
        let killed = machine_time();
        holder.kill()?;
        holder.wait()?;
        Ok(killed)
    });
    let file = File::create(path)?;
    flock(&file, FlockOperation::LockExclusive)?;
    let acquired = machine_time();
    let killed = killer.join().map_err(|_| "the killing thread panicked")??;
    Ok(milliseconds(acquired.saturating_sub(killed)))
}

/// The entry point of the holder process.
pub(crate) fn run_holder(path: &str) -> Result<(), Failure> {
    let file = File::create(path)?;
    flock(&file, FlockOperation::LockExclusive)?;
    println!("held");
    loop {
        thread::park();
    }
}
