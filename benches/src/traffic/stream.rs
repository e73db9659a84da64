//! Calls that arrive at random at a fixed rate, however long the earlier ones take.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use pilotman::Locks;
use pilotman::random::{Random, SeededRandom};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use super::call::Call;
use crate::figure::quantile;

/// A call that takes longer has failed, even if it has no limit of its own.
const MAX_CALL_TIME: Duration = Duration::from_secs(12);

#[derive(Debug, Clone)]
pub(super) struct Stream {
    pub(super) call: Call,
    /// Keeps the locks of different streams apart.
    pub(super) prefix: String,
    pub(super) names: usize,
    /// Calls a second.
    pub(super) rate: f64,
    pub(super) limit: Duration,
}

/// What has become of one call.
struct Record {
    /// Counted from the start of the stream.
    arrival: Duration,
    time: Duration,
    /// The kind and the text of its error.
    error: Option<(&'static str, String)>,
}

pub(super) struct Records(Vec<Record>);

impl Stream {
    /// Starts calls from `start` on, for `length`. Returns when all have ended.
    pub(super) async fn run(&self, locks: &Locks, start: Instant, length: Duration, seed: u64) -> Records {
        let random = SeededRandom::new(seed);
        let mut calls = JoinSet::new();
        let mut arrival = self.next_gap(&random);
        while arrival < length {
            sleep_until(start + arrival).await;
            let Self { call, limit, .. } = *self;
            let name = format!("{}:{}", self.prefix, random.next() % self.names as u64);
            let locks = locks.clone();
            calls.spawn(async move {
                // A `try_` form that finds its lock taken has been served too.
                let error = match timeout(MAX_CALL_TIME, call.make(&locks, &name, limit)).await {
                    Ok(answer) => answer.err().map(|error| (error.kind().as_str(), error.to_string())),
                    Err(elapsed) => Some(("unanswered", elapsed.to_string())),
                };
                Record { arrival, time: (start + arrival).elapsed(), error }
            });
            arrival += self.next_gap(&random);
        }
        Records(calls.join_all().await)
    }

    /// The gaps between independent requests follow an exponential distribution.
    fn next_gap(&self, random: &SeededRandom) -> Duration {
        let uniform = (random.next() as f64 + 1.0) / (u64::MAX as f64 + 1.0);
        Duration::from_secs_f64(uniform.ln().abs() / self.rate)
    }
}

impl Records {
    /// Returns the percentage of the calls that have succeeded.
    pub(super) fn served(&self) -> f64 {
        100.0 * self.0.iter().filter(|record| record.error.is_none()).count() as f64 / self.0.len() as f64
    }

    /// Returns the calls that have succeeded within `window`, per second.
    pub(super) fn rate(&self, window: &Range<Duration>) -> f64 {
        let is_served = |record: &&Record| record.error.is_none() && window.contains(&(record.arrival + record.time));
        self.0.iter().filter(is_served).count() as f64 / (window.end - window.start).as_secs_f64()
    }

    /// Returns the median milliseconds of the calls that have arrived within `window`, including their releases.
    pub(super) fn median_time(&self, window: &Range<Duration>) -> Option<f64> {
        let arrived = self.0.iter().filter(|record| window.contains(&record.arrival));
        let times: Vec<_> = arrived.map(|record| record.time.as_secs_f64() * 1e3).collect();
        (!times.is_empty()).then(|| quantile(&times, 0.5))
    }

    /// Returns the count and an example for each kind of error.
    pub(super) fn errors(&self) -> BTreeMap<&'static str, (usize, &str)> {
        let mut errors = BTreeMap::new();
        for (kind, text) in self.0.iter().filter_map(|record| record.error.as_ref()) {
            errors.entry(*kind).or_insert((0, text.as_str())).0 += 1;
        }
        errors
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn calls_arrive_at_their_rate_although_none_is_answered() {
        let test = pilotman::testing::TestLocks::with_tokio_time();
        let _rival = test.hold("a:0");
        let limit = Duration::from_secs(2);
        let stream = Stream { call: Call::Mutex, prefix: "a".into(), names: 1, rate: 100.0, limit };
        let records = stream.run(&test.locks().into(), Instant::now(), Duration::from_secs(10), 1).await;
        assert_eq!(records.served(), 0.0);
        assert!((900..1100).contains(&records.errors()["timed_out"].0));
    }
}
