//! The workloads that all implementations run.

use std::time::{Duration, Instant};

use pilotman::Locks;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use crate::Result;
use crate::report::quantile;

/// How many clients contend for one lock.
pub(crate) const CONTENDERS: usize = 16;
/// How long a contender holds the lock.
const HOLD_TIME: Duration = Duration::from_millis(1);
/// How long one round takes without contention.
const ROUND: Duration = Duration::from_millis(40);
/// How long one round takes with contention.
const CONTENDED_ROUND: Duration = Duration::from_millis(700);

/// One client of one lock.
pub(crate) trait Client: Send + 'static {
    /// Whether waiting blocks the thread.
    const BLOCKS: bool = false;

    /// Acquires the lock, runs `work`, and releases the lock.
    fn run(&mut self, work: impl Future<Output = ()> + Send) -> impl Future<Output = Result<()>> + Send;
}

/// Uses `pilotman` the way applications do, looking up the mutex by name each time.
pub(crate) struct Pilotman {
    pub(crate) locks: Locks,
    name: String,
}

impl Pilotman {
    /// Returns clients that act as the tasks of one process, each using a different lock.
    pub(crate) async fn tasks(url: &str, count: usize) -> Result<Vec<Self>> {
        let locks = Locks::connect(url).await?;
        locks.check().await?;
        Ok((0..count).map(|task| Self { locks: locks.clone(), name: format!("invoice:{task}") }).collect())
    }

    /// Returns clients that contend for one lock, each with its own connection and queue.
    pub(crate) async fn contenders(url: &str, count: usize) -> Result<Vec<Self>> {
        let mut clients = Vec::new();
        for _ in 0..count {
            clients.extend(Self::tasks(url, 1).await?);
        }
        Ok(clients)
    }
}

impl Client for Pilotman {
    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        let guard = self.locks.mutex(&self.name).acquire().await?;
        work.await;
        Ok(guard.finish().await?)
    }
}

/// Acquires and releases repeatedly for the length of one round. Returns the number of acquire/release pairs.
async fn repeat(client: &mut impl Client, start: Instant, batch_size: u32) -> Result<f64> {
    let mut pairs = 0;
    while start.elapsed() < ROUND {
        for _ in 0..batch_size {
            client.run(async {}).await?;
        }
        pairs += batch_size;
    }
    Ok(pairs.into())
}

/// Returns the time per acquire and release, in microseconds.
pub(crate) async fn latency(client: &mut impl Client) -> Result<f64> {
    let start = Instant::now();
    // Run in batches, because reading the clock costs a tenth as much as acquiring and releasing a file lock.
    let pairs = repeat(client, start, 50).await?;
    Ok(micros(start.elapsed()) / pairs)
}

/// Returns the clients' combined throughput, in thousands of acquire/release pairs per second.
pub(crate) async fn throughput<C: Client>(clients: &mut Vec<C>) -> Result<f64> {
    let start = Instant::now();
    let task = |mut client: C| async move { (repeat(&mut client, start, 1).await, client) };
    let mut pairs = 0.0;
    for (count, client) in clients.drain(..).map(task).collect::<JoinSet<_>>().join_all().await {
        pairs += count?;
        clients.push(client);
    }
    Ok(pairs / micros(start.elapsed()) * 1e3)
}

/// The result of a round in which all clients contend for one lock.
pub(crate) struct Contention {
    /// The longest wait divided by the mean wait.
    pub(crate) unfairness: f64,
    /// The median time in microseconds from the start of a release until another client holds the lock.
    pub(crate) hand_off: f64,
}

struct Hold {
    client: usize,
    requested: Instant,
    acquired: Instant,
    released: Instant,
}

/// Runs one round in which the clients contend for the lock. Every third client pauses between its holds.
pub(crate) async fn contend<C: Client>(clients: &mut Vec<C>) -> Result<Contention> {
    let (start, mut tasks) = (Instant::now(), JoinSet::new());
    for (index, mut client) in clients.drain(..).enumerate() {
        let task = async move { (take_turns(&mut client, index, start).await, client) };
        match C::BLOCKS {
            true => tasks.spawn_blocking(|| Handle::current().block_on(task)),
            false => tasks.spawn(task),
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
    Ok(Contention { unfairness: quantile(&waits, 1.0) / mean, hand_off: quantile(&hand_offs, 0.5) })
}

async fn take_turns(client: &mut impl Client, index: usize, start: Instant) -> Result<Vec<Hold>> {
    let mut holds = Vec::new();
    while start.elapsed() < CONTENDED_ROUND {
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

fn micros(time: Duration) -> f64 {
    time.as_secs_f64() * 1e6
}
