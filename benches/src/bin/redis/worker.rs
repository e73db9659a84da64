//! The worker processes of the contention benchmarks.

use std::time::Duration;

use pilotman_bench::contend::{self, Contender, Work};
use pilotman_bench::{Failure, release};
use pilotman_core::{Guard, Mutex};

use crate::bare::{self, ListLock};
use crate::ours;

/// The name of the contended lock.
pub(crate) const NAME: &str = "contended";
/// The key of the baseline list, which must differ from the key of pilotman's lock.
pub(crate) const LIST: &str = "list";

/// The implementation to measure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    /// Pilotman, with one `Locks` and one connection for all tasks of a process.
    Pilotman,
    /// Pilotman, with one `Locks` per task, as if each task were a separate process.
    PilotmanPerTask,
    /// The baseline: a lock built from a one-element list, on the first server.
    List,
}

impl Side {
    fn as_str(self) -> &'static str {
        match self {
            Self::Pilotman => "pilotman",
            Self::PilotmanPerTask => "pilotman-each",
            Self::List => "list",
        }
    }

    /// Returns the parameters of a worker process that measures this implementation.
    pub(crate) fn work(self, ports: Vec<u16>, tasks: usize, hold: Duration, time: Duration, rounds: usize) -> Work {
        Work { side: self.as_str().to_owned(), ports, tasks, hold, time, rounds }
    }
}

/// The entry point of a worker process.
pub(crate) fn run(arguments: &[&str]) -> Result<(), Failure> {
    contend::run(arguments, contenders)
}

async fn contenders(work: Work) -> Result<Vec<LockClient>, Failure> {
    let sides = [Side::Pilotman, Side::PilotmanPerTask, Side::List];
    let side = sides.into_iter().find(|side| side.as_str() == work.side).ok_or("unknown side")?;
    let first_port = work.ports.first().ok_or("no server port was given")?;
    let shared = match side {
        Side::Pilotman => Some(ours::locks(&work.ports).await?),
        _ => None,
    };
    let mut clients = Vec::new();
    for _ in 0..work.tasks {
        clients.push(match (side, &shared) {
            (Side::List, _) => LockClient::List(ListLock::new(bare::connect(*first_port).await?, LIST)),
            (_, Some(locks)) => LockClient::Pilotman(locks.mutex(NAME), None),
            (_, None) => LockClient::Pilotman(ours::locks(&work.ports).await?.mutex(NAME), None),
        });
    }
    Ok(clients)
}

enum LockClient {
    Pilotman(Mutex, Option<Guard>),
    List(ListLock),
}

impl Contender for LockClient {
    async fn acquire(&mut self) -> Result<u64, Failure> {
        match self {
            Self::Pilotman(mutex, held) => {
                let guard = held.insert(mutex.acquire().await?);
                Ok(guard.token().ok_or("the Redis guard has no fencing token")?)
            }
            Self::List(list) => list.acquire().await.map(|()| 0),
        }
    }

    async fn release(&mut self) -> Result<(), Failure> {
        match self {
            Self::Pilotman(_, held) => release(held.take().ok_or("there is nothing to release")?).await,
            Self::List(list) => list.release().await,
        }
    }
}
