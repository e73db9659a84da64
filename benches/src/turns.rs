//! Commands that take turns on a lock in a table: how long the lock stays idle between two holders.

use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use crate::Result;
use crate::backends::postgres;
use crate::figure::Figure;
use crate::network::{self, Network};

const WORKERS: usize = 16;
const ROUND_TRIP: Duration = Duration::from_millis(2);
/// Enough for about 80 turns.
const DURATION: Duration = Duration::from_secs(15);
const JOB: &str = "echo $EPOCHREALTIME; sleep 0.2; echo $EPOCHREALTIME";

/// When a job began and ended, in seconds.
struct Turn {
    began: f64,
    ended: f64,
}

pub(crate) async fn on_table() -> Result<Vec<Figure>> {
    let server = postgres::start()?;
    let network = Network::new(&network::start_thread()?, Some(ROUND_TRIP)).await?;
    let url = format!("{}?scope=lease", postgres::url_at(&server, network.route(server.port())?));
    // The first turn creates the table.
    take_turn(&url)?;

    let end = Instant::now() + DURATION;
    let mut turns = Vec::new();
    thread::scope(|scope| -> Result<()> {
        let workers: Vec<_> = (0..WORKERS).map(|_| scope.spawn(|| take_turns_until(end, &url))).collect();
        for worker in workers {
            turns.extend(worker.join().map_err(|_| "a worker panicked")??);
        }
        Ok(())
    })?;
    turns.sort_by(|a, b| a.began.total_cmp(&b.began));
    let gaps: Vec<_> = turns.windows(2).map(|pair| pair[1].began - pair[0].ended).collect();
    let mean = gaps.iter().sum::<f64>() / gaps.len() as f64;
    Ok(vec![Figure::single(("idle", "ms"), mean * 1000.0)])
}

fn take_turns_until(end: Instant, url: &str) -> Result<Vec<Turn>> {
    let mut turns = Vec::new();
    while Instant::now() < end {
        turns.push(take_turn(url)?);
    }
    Ok(turns)
}

fn take_turn(url: &str) -> Result<Turn> {
    let mut command = Command::new(std::env::current_exe()?.with_file_name("pilotman"));
    command.args(["run", "-w", "2m", "x", "--", "bash", "-c", JOB]);
    let output = command.env("PILOTMAN_BACKEND", url).env("LC_ALL", "C").output()?;
    if !output.status.success() {
        return Err(format!("the command failed: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    let times = String::from_utf8(output.stdout)?;
    let (began, ended) = times.trim().split_once('\n').ok_or("the job printed no times")?;
    Ok(Turn { began: began.parse()?, ended: ended.parse()? })
}
