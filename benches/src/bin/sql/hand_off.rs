//! Measures hand-offs among 4 processes with 4 tasks each. The baseline is 16 connections that use bare statements.

use std::time::Duration;

use pilotman_bench::contend::{self, Contender, Runs, Work};
use pilotman_bench::{Failure, release};
use pilotman_core::{Guard, Mutex};

use crate::bare::Bare;
use crate::ours;

const PROCESSES: usize = 4;
const TASKS: usize = 4;
/// How many times pilotman and the baseline each run, in alternation.
const RUNS: usize = 3;
const RUN_DURATION: Duration = Duration::from_millis(600);
const NAME: &str = "contended";
const BARE: &str = "bare";
const PILOTMAN: &str = "pilotman";

pub(crate) fn measure(port: u16) -> Result<(), Failure> {
    measure_with_hold_time("hand-off", port, Duration::ZERO)?;
    measure_with_hold_time("hand-off-1ms", port, Duration::from_millis(1))
}

fn measure_with_hold_time(prefix: &str, port: u16, hold_time: Duration) -> Result<(), Failure> {
    let work = |side: &str| Work {
        side: side.to_owned(),
        ports: vec![port],
        tasks: TASKS,
        hold: hold_time,
        time: RUN_DURATION,
        rounds: usize::MAX,
    };
    let (mut bare, mut ours) = (Runs::default(), Runs::default());
    // Requests aren't counted, because the servers' statistics aren't comparable.
    for _ in 0..RUNS {
        bare.run_once(PROCESSES, &work(BARE), || Ok(0))?;
        ours.run_once(PROCESSES, &work(PILOTMAN), || Ok(0))?;
    }
    contend::compare(prefix, &ours, &bare, BARE);
    Ok(())
}

/// The entry point of a worker process.
pub(crate) fn run_worker(arguments: &[&str]) -> Result<(), Failure> {
    contend::run(arguments, contenders)
}

async fn contenders(work: Work) -> Result<Vec<LockClient>, Failure> {
    let port = *work.ports.first().ok_or("no server port was given")?;
    let (locks, _) = ours::locks(port, None).await?;
    let mut clients = Vec::new();
    for _ in 0..work.tasks {
        clients.push(match work.side.as_str() {
            PILOTMAN => LockClient::Pilotman(locks.mutex(NAME), None),
            BARE => LockClient::Bare(Bare::connect(port).await?),
            side => return Err(format!("unknown side {side:?}").into()),
        });
    }
    Ok(clients)
}

enum LockClient {
    Pilotman(Mutex, Option<Guard>),
    Bare(Bare),
}

impl Contender for LockClient {
    async fn acquire(&mut self) -> Result<u64, Failure> {
        match self {
            Self::Pilotman(mutex, held) => *held = Some(mutex.acquire().await?),
            Self::Bare(bare) => bare.lock(BARE).await?,
        }
        Ok(0)
    }

    async fn release(&mut self) -> Result<(), Failure> {
        match self {
            Self::Pilotman(_, held) => release(held.take().ok_or("there is nothing to release")?).await,
            Self::Bare(bare) => bare.unlock(BARE).await,
        }
    }
}
