//! The loops that acquire and release a lock. Every side of a comparison runs the same one.

use std::time::{Duration, Instant};

use pilotman::Locks;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use crate::Result;
use crate::comparison::Comparison;
use crate::figure::{Metric, PILOTMAN, micros, quantile};

pub(crate) const HAND_OFF: Metric = ("hand-off", "µs");
/// How long a contender holds the lock.
const HOLD_TIME: Duration = Duration::from_millis(1);

/// One client of one lock.
pub(crate) trait Client: Send + 'static {
    /// Whether waiting blocks the thread.
    const BLOCKS: bool = false;

    /// Acquires the lock, runs `work`, and waits for the release.
    fn run(&mut self, work: impl Future<Output = ()> + Send) -> impl Future<Output = Result<()>> + Send;
}

/// Uses pilotman as applications do: it looks up the mutex by name each time.
pub(crate) struct Pilotman(pub(crate) Locks, pub(crate) String);

impl Client for Pilotman {
    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        let guard = self.0.mutex(&self.1).acquire().await?;
        work.await;
        Ok(guard.finish().await?)
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Workload {
    /// One task acquires and releases a free lock.
    Pair,
    /// The tasks of one process do that, each with its own lock.
    Tasks(usize),
    /// Clients that share no connection contend for one lock.
    Contention(usize),
}

impl Workload {
    /// Returns the number of the lock that each client uses.
    pub(crate) fn keys(self) -> Vec<usize> {
        match self {
            Self::Pair => vec![0],
            Self::Tasks(count) => (0..count).collect(),
            Self::Contention(count) => vec![0; count],
        }
    }

    /// Creates the clients. They share one result of `connect`, unless they contend.
    pub(crate) async fn clients<T: Clone, C>(
        self,
        connect: impl AsyncFn() -> Result<T>,
        client: impl Fn(T, usize) -> C,
    ) -> Result<Vec<C>> {
        let (mut connection, mut clients) = (connect().await?, Vec::new());
        for key in self.keys() {
            if matches!(self, Self::Contention(_)) && !clients.is_empty() {
                connection = connect().await?;
            }
            clients.push(client(connection.clone(), key));
        }
        Ok(clients)
    }

    pub(crate) async fn pilotman(self, url: &str) -> Result<Vec<Pilotman>> {
        let connect = async || -> Result<Locks> {
            let locks = Locks::connect(url).await?;
            locks.check().await?;
            Ok(locks)
        };
        self.clients(connect, |locks, key| Pilotman(locks, format!("invoice:{key}"))).await
    }

    /// Starts a comparison, with pilotman on this URL as its first side.
    pub(crate) async fn compare(self, url: &str) -> Result<Comparison> {
        let mut comparison = self.comparison();
        self.add(&mut comparison, PILOTMAN, self.pilotman(url).await?);
        Ok(comparison)
    }

    /// Starts a comparison that has no side yet.
    pub(crate) fn comparison(self) -> Comparison {
        match self {
            Self::Pair => Comparison::new(&[("time", "µs")], 45, Duration::from_millis(40)),
            Self::Tasks(_) => Comparison::new(&[("rate", "/s")], 31, Duration::from_millis(70)),
            Self::Contention(_) => Comparison::new(&[("longest-wait", "×"), HAND_OFF], 5, Duration::from_millis(500)),
        }
    }

    /// Adds a side that runs this workload.
    pub(crate) fn add<C: Client>(self, comparison: &mut Comparison, side: &'static str, mut clients: Vec<C>) {
        comparison.add(side, async move |time: Duration| match self {
            Self::Pair => Ok(vec![1e6 / rate(&mut clients, time).await?]),
            Self::Tasks(_) => Ok(vec![rate(&mut clients, time).await?]),
            Self::Contention(_) => contend(&mut clients, time).await,
        });
    }
}

/// Runs each client in a task, and returns the acquires per second of all together.
pub(crate) async fn rate<C: Client>(clients: &mut Vec<C>, time: Duration) -> Result<f64> {
    let start = Instant::now();
    let task = |mut client: C| async move { (repeat(&mut client, start + time).await, client) };
    let mut pairs = 0;
    for (count, client) in clients.drain(..).map(task).collect::<JoinSet<_>>().join_all().await {
        pairs += count?;
        clients.push(client);
    }
    Ok(f64::from(pairs) / start.elapsed().as_secs_f64())
}

async fn repeat(client: &mut impl Client, end: Instant) -> Result<u32> {
    let mut pairs = 0;
    loop {
        // The batches grow, because reading the clock costs a tenth as much as the fastest locks.
        let batch = 1 + pairs / 64;
        for _ in 0..batch {
            client.run(async {}).await?;
        }
        pairs += batch;
        if Instant::now() >= end {
            return Ok(pairs);
        }
    }
}

struct Hold {
    client: usize,
    requested: Instant,
    acquired: Instant,
    released: Instant,
}

/// Returns the longest wait divided by the mean wait, and the median time from the start of a release until another
/// client holds the lock.
async fn contend<C: Client>(clients: &mut Vec<C>, time: Duration) -> Result<Vec<f64>> {
    let (end, mut tasks) = (Instant::now() + time, JoinSet::new());
    for (index, mut client) in clients.drain(..).enumerate() {
        let task = async move { (take_turns(&mut client, index, end).await, client) };
        if C::BLOCKS {
            tasks.spawn_blocking(|| Handle::current().block_on(task));
        } else {
            tasks.spawn(task);
        };
    }
    let mut holds = Vec::new();
    for (client_holds, client) in tasks.join_all().await {
        holds.extend(client_holds?);
        clients.push(client);
    }
    holds.sort_by_key(|hold| hold.acquired);
    if holds.windows(2).any(|pair| pair[1].acquired < pair[0].released) {
        return Err("two clients held the lock at once".into());
    }
    let hand_offs = holds.windows(2).filter(|pair| pair[0].client != pair[1].client);
    let hand_offs: Vec<f64> = hand_offs.map(|pair| micros(pair[1].acquired - pair[0].released)).collect();
    let waits: Vec<f64> = holds.iter().map(|hold| micros(hold.acquired - hold.requested)).collect();
    let mean = waits.iter().sum::<f64>() / waits.len() as f64;
    Ok(vec![quantile(&waits, 1.0) / mean, quantile(&hand_offs, 0.5)])
}

/// Every third client pauses between its holds, so that an unfair lock lets the others overtake it.
async fn take_turns(client: &mut impl Client, index: usize, end: Instant) -> Result<Vec<Hold>> {
    let mut holds = Vec::new();
    while holds.is_empty() || Instant::now() < end {
        let requested = Instant::now();
        let work = async {
            let acquired = Instant::now();
            tokio::time::sleep(HOLD_TIME).await;
            holds.push(Hold { client: index, requested, acquired, released: Instant::now() });
        };
        client.run(work).await?;
        if index % 3 == 2 {
            tokio::time::sleep(HOLD_TIME).await;
        }
    }
    Ok(holds)
}

#[cfg(test)]
mod tests {
    use super::*;

    struct NoLock;

    impl Client for NoLock {
        async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
            work.await;
            Ok(())
        }
    }

    #[tokio::test]
    async fn a_lock_that_excludes_nobody_gets_no_figure() {
        let error = contend(&mut vec![NoLock, NoLock], Duration::from_millis(20)).await.unwrap_err();
        assert_eq!(error.to_string(), "two clients held the lock at once");
    }
}
