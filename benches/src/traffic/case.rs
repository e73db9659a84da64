//! One kind of call on one set of names, at a fixed rate or from a fixed number of tasks.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use futures_util::future::join_all;
use pilotman::{Leadership, Locks};
use pilotman_testkit::proxy::Flow;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::call::Call;
use super::server::Server;
use super::stream::{Records, Stream};
use crate::Result;

/// The rate of the free mutexes beside each kind of call.
const UNRELATED_RATE: f64 = 30.0;
const UNRELATED_NAMES: usize = 1000;

/// The first second opens the connections. The stall follows this time.
const BEFORE: Range<Duration> = Duration::from_secs(1)..Duration::from_secs(3);
/// Begins three seconds after the usual stall has ended.
const AFTER: Range<Duration> = Duration::from_secs(7)..Duration::from_secs(9);

#[derive(Debug, Clone, Copy)]
pub(super) struct Case {
    pub(super) call: Call,
    pub(super) names: usize,
    /// The calls a second of each replica. `None` stands for the call's usual rate.
    pub(super) rate: Option<f64>,
    pub(super) limit: Duration,
    pub(super) replicas: usize,
    pub(super) round_trip: Duration,
    pub(super) stall: Duration,
}

impl Default for Case {
    fn default() -> Self {
        Self {
            call: Call::Mutex,
            names: 1,
            rate: None,
            limit: Duration::from_secs(2),
            replicas: 1,
            round_trip: Duration::from_millis(20),
            stall: Duration::from_secs(1),
        }
    }
}

/// What one replica has seen.
pub(super) struct Outcome {
    rate: f64,
    pub(super) calls: Records,
    pub(super) unrelated: Records,
}

impl Case {
    /// Returns new clients that are ready for the call, or none if the backend lacks that call.
    async fn open(&self, url: &str) -> Result<Vec<Locks>> {
        let mut replicas = Vec::new();
        for _ in 0..self.replicas {
            let locks = Locks::open(url)?;
            if self.call.is_supported(&locks.capabilities()) {
                // The first call may create tables.
                self.call.make(&locks, "warm-up", Duration::MAX).await?;
                replicas.push(locks);
            }
        }
        Ok(replicas)
    }

    /// Has another client lead the elections that the call asks about. Without a leader, the call would do less.
    async fn elect_leaders(&self, server: &Server, prefix: &str) -> Result<Vec<Leadership>> {
        if self.call != Call::Leader {
            return Ok(Vec::new());
        }
        let locks = Locks::open(&server.url)?;
        let mut leaderships = Vec::new();
        for number in 0..self.names {
            leaderships.push(locks.election(format!("{prefix}:{number}")).campaign("10.0.0.1").await?);
        }
        Ok(leaderships)
    }

    /// Returns an outcome for each replica, or none if the backend lacks the call.
    pub(super) async fn run_at_rate(&self, server: &Server) -> Result<Vec<Outcome>> {
        let (network, url) = server.at_distance(self.round_trip)?;
        let replicas = self.open(&url).await?;
        if replicas.is_empty() {
            return Ok(Vec::new());
        }
        let (calls, unrelated) = self.streams(server.backend.share_of_locks());
        let _leaders = self.elect_leaders(server, &calls.prefix).await?;

        let start = Instant::now();
        let replica = async |(seed, locks): (u64, &Locks)| {
            let rate = calls.rate;
            let (calls, unrelated) =
                tokio::join!(calls.run(locks, start, AFTER.end, seed), unrelated.run(locks, start, AFTER.end, !seed));
            locks.close().await;
            Outcome { rate, calls, unrelated }
        };
        let stall = async {
            sleep_until(start + BEFORE.end).await;
            network.requests(Flow::Hold);
            sleep(self.stall).await;
            network.requests(Flow::Pass);
        };
        Ok(tokio::join!(join_all((1..).zip(&replicas).map(replica)), stall).0)
    }

    /// Returns the stream of the calls, and that of the unrelated mutexes.
    fn streams(&self, share_of_locks: f64) -> (Stream, Stream) {
        let Self { call, names, limit, .. } = *self;
        let share = if matches!(call, Call::Leader | Call::Inspect) { 1.0 } else { share_of_locks };
        let rate = self.rate.unwrap_or(call.usual_rate(names) * share);
        let prefix = format!("{}-{names}", call.name());
        let unrelated = Stream {
            call: Call::Mutex,
            prefix: format!("beside-{prefix}"),
            names: UNRELATED_NAMES,
            rate: UNRELATED_RATE * share_of_locks,
            limit,
        };
        (Stream { call, prefix, names, rate, limit }, unrelated)
    }

    /// Returns the successful calls per round trip of tasks that each wait for their answer, or `None` if the backend
    /// lacks the call.
    pub(super) async fn run_tasks(&self, server: &Server, tasks: usize) -> Result<Option<f64>> {
        let (_network, url) = server.at_distance(self.round_trip)?;
        let Some(locks) = self.open(&url).await?.pop() else { return Ok(None) };
        let prefix = format!("tasks-{}-{}", self.call.name(), self.names);
        let _leaders = Self { names: self.names.min(tasks), ..*self }.elect_leaders(server, &prefix).await?;
        let start = Instant::now();
        let mut running = JoinSet::new();
        for task in 0..tasks {
            let (call, locks) = (self.call, locks.clone());
            let name = format!("{prefix}:{}", task % self.names);
            running.spawn(async move {
                let mut count = 0;
                while start.elapsed() < BEFORE.end {
                    match call.make(&locks, &name, Duration::MAX).await {
                        Ok(true) => count += u32::from(BEFORE.contains(&start.elapsed())),
                        // A refusal can come without a request, so this task could starve the others.
                        Ok(false) | Err(_) => sleep(Duration::from_millis(1)).await,
                    }
                }
                count
            });
        }
        let count: u32 = running.join_all().await.into_iter().sum();
        locks.close().await;
        Ok(Some(f64::from(count) / (BEFORE.end - BEFORE.start).div_duration_f64(self.round_trip)))
    }
}

impl Outcome {
    /// Returns the median time of a call after the stall, as a multiple of that before it.
    pub(super) fn slowdown(&self) -> Option<f64> {
        Some(self.calls.median_time(&AFTER)? / self.calls.median_time(&BEFORE)?)
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { rate, calls, unrelated } = self;
        let [before, after] = [BEFORE, AFTER].map(|window| calls.median_time(&window).unwrap_or(f64::NAN));
        write!(f, "{rate:4.0}/s: {:5.1} % served, {:5.1} % beside it; ", calls.served(), unrelated.served())?;
        write!(f, "{before:4.0} ms before, {after:4.0} ms and {:4.0}/s after", calls.rate(&AFTER))?;
        calls.errors().values().try_for_each(|(count, example)| write!(f, "\n    {count} like: {example}"))
    }
}
