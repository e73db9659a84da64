//! What the engine gives a backend.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::{Events, within};
use crate::calls::budget::no_answer;
use crate::clock::Clock;
use crate::random::Random;
use crate::{Labels, Result, Waiver};

/// The clock, the program's settings and the way back to the engine. [`Backend::start`](super::Backend::start) gets it.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Environment {
    /// The clock that the backend must use for all timing.
    pub clock: Arc<dyn Clock>,
    /// Randomness.
    pub random: Arc<dyn Random>,
    /// Receives reports about holds.
    pub events: Events,
    /// The labels of this program, such as `deploy=blue`.
    pub labels: Labels,
    /// The [time limit](crate::LockOptions::operation_timeout) for a request that belongs to no lock.
    pub operation_timeout: Duration,
    /// The unsafe setups that the program accepts.
    pub waivers: BTreeSet<Waiver>,
}

impl Environment {
    /// Returns `name` followed by the labels, for use as a client name: `pilotman deploy=blue`. If the result would
    /// exceed `limit` bytes, the labels are truncated with `...` or left out.
    pub fn labelled(&self, name: &str, limit: usize) -> String {
        crate::labels::join(name, self.labels.as_str(), limit)
    }

    /// Returns whether the program accepts this unsafe setup, so that the backend must not refuse it.
    pub fn allows(&self, waiver: Waiver) -> bool {
        self.waivers.contains(&waiver)
    }

    /// Returns an ASCII description of this process, such as `pid 4711 on web-1 deploy=blue`.
    pub fn process(&self) -> String {
        crate::labels::process(self.labels.as_str())
    }

    /// Runs `work` with a timeout.
    ///
    /// # Errors
    ///
    /// The error of `work`, or `Unavailable` if it takes longer than `limit`.
    pub async fn within<T>(&self, limit: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
        within(&self.clock, limit, work).await.unwrap_or_else(|| Err(no_answer(limit)))
    }
}
