//! A burst: many tasks start at once, and each takes a free name of its own on Redis.
//!
//! Each burst runs in a new process with new servers, because a process's peak memory never falls.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use futures_util::future::maybe_done;
use pilotman::{Locks, Release};
use pilotman_testkit::servers::redis::Node;
use rslock::LockManager;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use crate::backends::redis;
use crate::comparison::Comparison;
use crate::figure::{Figure, Metric, PILOTMAN};
use crate::{Options, Result, usage};

/// The first argument of a process that runs one burst.
pub(crate) const FLAG: &str = "--burst";
const USAGE: &str = "usage: bench --burst [tasks=N] [hold-ms=N] [nodes=N] [query=URL-OPTIONS] [cold] [leader] [rslock]";

/// `memory` is the growth of the resident size, at its peak.
const METRICS: &[Metric] = &[("time", "s"), ("memory", "MB")];
const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn compare(options: Options, is_cold: bool) -> Result<Vec<Figure>> {
    let mut comparison = Comparison::new(METRICS, 5, Duration::ZERO);
    for side in [PILOTMAN, "rslock"] {
        comparison.add(side, async move |_| {
            let mut command = Command::new(std::env::current_exe()?);
            let output =
                command.args([FLAG, side]).args(is_cold.then_some("cold")).stderr(Stdio::inherit()).output()?;
            if !output.status.success() {
                return Err(format!("the burst of {side} failed: {}", output.status).into());
            }
            Ok(String::from_utf8(output.stdout)?.split_whitespace().filter_map(|word| word.parse().ok()).collect())
        });
    }
    comparison.run(options).await
}

/// Runs one burst, and prints its time and memory. Fails if a task fails or the leader loses its term.
pub(crate) fn run(arguments: &[String]) -> Result<()> {
    let mut burst = Burst { tasks: 50_000, hold: Duration::from_millis(100), is_cold: false };
    let (mut nodes, mut query, mut has_leader, mut is_rslock) = (1, "", false, false);
    for argument in arguments {
        match argument.split_once('=').unwrap_or((argument, "")) {
            ("tasks", count) => burst.tasks = count.parse()?,
            ("hold-ms", millis) => burst.hold = Duration::from_millis(millis.parse()?),
            ("nodes", count) => nodes = count.parse()?,
            ("query", options) => query = options,
            ("cold", "") => burst.is_cold = true,
            ("leader", "") => has_leader = true,
            (side @ (PILOTMAN | "rslock"), "") => is_rslock = side != PILOTMAN,
            _ => return Err(USAGE.into()),
        }
    }
    if is_rslock && (has_leader || !query.is_empty()) {
        return Err("rslock takes neither a leader nor a query".into());
    }
    let (nodes, runtime) = (redis::start(nodes)?, Runtime::new()?);
    if is_rslock {
        let open = || Ok(LockManager::new(nodes.iter().map(Node::url).collect::<Vec<_>>()));
        return runtime.block_on(async { burst.measure(burst.client(open).await?).await });
    }
    let url = redis::url(&nodes) + if query.is_empty() { "" } else { "?" } + query;
    runtime.block_on(async {
        let locks = burst.client(|| Ok(Locks::open(&url)?)).await?;
        if has_leader { burst.measure_beside_leader(locks).await } else { burst.measure(locks).await }
    })
}

/// A lock library, used as its documentation shows.
trait Library: Clone + Send + 'static {
    fn hold(self, name: String, time: Duration) -> impl Future<Output = Result<()>> + Send;
}

impl Library for Locks {
    async fn hold(self, name: String, time: Duration) -> Result<()> {
        let guard = self.mutex(name).acquire_timeout(TIMEOUT).await?;
        tokio::time::sleep(time).await;
        Ok(guard.finish().await?)
    }
}

impl Library for LockManager {
    async fn hold(self, name: String, time: Duration) -> Result<()> {
        let guard = tokio::time::timeout(TIMEOUT, self.acquire(name.as_bytes(), redis::LEASE)).await??;
        tokio::time::sleep(time).await;
        guard.release().await;
        Ok(())
    }
}

struct Burst {
    tasks: usize,
    /// How long each task holds its lock.
    hold: Duration,
    /// Whether the burst begins before the client's first connection.
    is_cold: bool,
}

impl Burst {
    /// Returns the client for the burst. The servers have served one before, even if this one is cold.
    async fn client<L: Library>(&self, open: impl Fn() -> Result<L>) -> Result<L> {
        let first = open()?;
        first.clone().hold("warm-up".to_owned(), Duration::ZERO).await?;
        if self.is_cold { open() } else { Ok(first) }
    }

    async fn measure(&self, library: impl Library) -> Result<()> {
        let (before, start) = (usage::peak_resident_bytes()?, Instant::now());
        let task = |number| library.clone().hold(format!("invoice:{number}"), self.hold);
        let mut tasks: JoinSet<_> = (0..self.tasks).map(task).collect();
        let (mut failures, mut first_error) = (0, None);
        while let Some(result) = tasks.join_next().await {
            if let Err(error) = result? {
                failures += 1;
                first_error.get_or_insert(error);
            }
        }
        println!("{:.3} s {:.1} MB", start.elapsed().as_secs_f64(), (usage::peak_resident_bytes()? - before) / 1e6);
        first_error.map_or(Ok(()), |error| Err(format!("{failures} tasks failed, the first with: {error}").into()))
    }

    async fn measure_beside_leader(&self, locks: Locks) -> Result<()> {
        let election = locks.election("leader");
        let mut campaign = Box::pin(maybe_done(tokio::spawn(async move { election.campaign("bench").await })));
        // A cold burst can't wait for the campaign, which opens the connection.
        if !self.is_cold {
            campaign.as_mut().await;
        }
        let measured = self.measure(locks).await;
        campaign.as_mut().await;
        let leadership = campaign.as_mut().take_output().ok_or("the campaign has no result")???;
        if leadership.resign().await? != Release::Released {
            let others = measured.err().map(|error| format!(", and {error}")).unwrap_or_default();
            return Err(format!("the leader lost its term{others}").into());
        }
        measured
    }
}
