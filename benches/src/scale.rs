//! Rows that measure pilotman alone: with many waiters, many holds, or a hung node.

use std::time::Duration;

use pilotman::{Guard, Locks};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::backends::redis;
use crate::figure::{Figure, PILOTMAN};
use crate::workload::Client;
use crate::workload::Workload::{Contention, Pair};
use crate::{Options, Result, usage};

const HOLDS: u32 = 10_000;
const WAITERS: u32 = 2000;
/// Long enough for each waiter to join its queue, and then to refresh its place twice.
const WAIT_TIME: Duration = Duration::from_secs(3);
/// A third of the default lease.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
/// A lease has 20 s minus the drift left when its renewal is due.
const MIN_REMAINING: Duration = Duration::from_secs(18);

pub(crate) async fn waiters(options: Options) -> Result<Vec<Figure>> {
    // Each waiter has its own connection.
    let limit = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: limit, maximum: limit })?;
    let nodes = redis::start(1)?;
    let (url, few) = (redis::url(&nodes), Contention(10));
    let mut comparison = Contention(1000).compare(&url).await?;
    few.add(&mut comparison, "ten", few.pilotman(&url).await?);
    // A round lasts until every waiter has had the lock.
    comparison.rounds = 3;
    comparison.run(options).await
}

pub(crate) async fn hung_node(options: Options) -> Result<Vec<Figure>> {
    let (mut hung, healthy) = (redis::start(3)?, redis::start(3)?);
    let mut clients = Pair.pilotman(&redis::url(&hung)).await?;
    // A new quorum needs all nodes to agree on its members.
    clients[0].run(async {}).await?;
    hung[0].freeze()?;
    let mut comparison = Pair.comparison();
    Pair.add(&mut comparison, PILOTMAN, clients);
    Pair.add(&mut comparison, "healthy", Pair.pilotman(&redis::url(&healthy)).await?);
    comparison.run(options).await
}

/// Measures one interval in which each lease is renewed once.
pub(crate) async fn renewal() -> Result<Vec<Figure>> {
    let nodes = redis::start(1)?;
    let (locks, start) = (Locks::connect(&redis::url(&nodes)).await?, Instant::now());
    let guards = hold_many(&locks, HOLDS).await?;
    sleep_until(start + RENEWAL_INTERVAL / 2).await;
    let before = usage::process_time();
    sleep(RENEWAL_INTERVAL).await;
    let share = (usage::process_time() - before).div_duration_f64(RENEWAL_INTERVAL);
    for guard in guards {
        if guard.remaining().is_none_or(|remaining| remaining < MIN_REMAINING) {
            return Err("a lease was not renewed in time".into());
        }
        guard.finish().await?;
    }
    Ok(vec![Figure::single(("client", "%"), share * 100.0)])
}

pub(crate) async fn memory() -> Result<Vec<Figure>> {
    let locks = Locks::connect("memory://").await?;
    locks.mutex("warm-up").acquire().await?.finish().await?;
    let before = usage::resident_bytes()?;
    let _guards = hold_many(&locks, HOLDS).await?;
    Ok(vec![Figure::single(("hold", "B"), (usage::resident_bytes()? - before) / f64::from(HOLDS))])
}

/// Measures tasks that start at once, and each wait for a name of their own that another client holds.
pub(crate) async fn waiter_memory(nodes: usize) -> Result<Vec<Figure>> {
    let nodes = redis::start(nodes)?;
    let (holder, locks) = (Locks::connect(&redis::url(&nodes)).await?, Locks::connect(&redis::url(&nodes)).await?);
    let guards = hold_many(&holder, WAITERS).await?;
    locks.mutex("warm-up").acquire().await?.finish().await?;
    let before = usage::resident_bytes()?;
    let task = |number| {
        let locks = locks.clone();
        async move { locks.mutex(format!("invoice:{number}")).acquire().await?.finish().await }
    };
    let tasks: JoinSet<_> = (0..WAITERS).map(task).collect();
    sleep(WAIT_TIME).await;
    let bytes = (usage::resident_bytes()? - before) / f64::from(WAITERS);
    if nodes[0].cli(&["KEYS", "pilotman:*queue:*"])?.items().len() != WAITERS as usize {
        return Err("a task is not in its queue on the server".into());
    }
    drop(guards);
    tasks.join_all().await.into_iter().collect::<pilotman::Result<()>>()?;
    Ok(vec![Figure::single(("waiter", "kB"), bytes / 1e3)])
}

async fn hold_many(locks: &Locks, count: u32) -> Result<Vec<Guard>> {
    let mut guards = Vec::with_capacity(count as usize);
    for number in 0..count {
        guards.push(locks.mutex(format!("invoice:{number}")).acquire().await?);
    }
    Ok(guards)
}
