//! Sends renewals, releases and abandons in batches of the size that the backend asks for.

use std::time::Duration;

use crate::backend::BoxFuture;
use crate::calls::budget::{Call, CallKind, Queueing, no_answer};
use crate::engine::Engine;
use crate::{Error, Result};

/// Items that go to the backend one batch after the other. Each batch has its own timeout.
pub(crate) struct Batches<'a, Item> {
    engine: &'a Engine,
    kind: CallKind,
    timeout: Duration,
    /// How long a batch waits for the program's pool.
    patience: Duration,
    items: std::vec::IntoIter<Item>,
    /// The error of a batch that found the backend down. Later batches fail with it, so that timeouts don't add up.
    outage: Option<Error>,
}

impl<'a, Item> Batches<'a, Item> {
    pub(crate) fn new(
        engine: &'a Engine,
        kind: CallKind,
        timeout: Duration,
        patience: Duration,
        items: Vec<Item>,
    ) -> Self {
        Self { engine, kind, timeout, patience, items: items.into_iter(), outage: None }
    }

    pub(crate) fn next_batch(&mut self) -> Option<Vec<Item>> {
        let size = self.engine.tuning.batch_limit();
        Some(self.items.by_ref().take(size).collect::<Vec<_>>()).filter(|batch| !batch.is_empty())
    }

    /// Sends a batch of `count` items, and returns a result for each. `is_from_server` says whether an answer took a
    /// round trip.
    pub(crate) async fn send<'b, T>(
        &mut self,
        count: usize,
        is_from_server: fn(&T) -> bool,
        request: impl FnOnce() -> BoxFuture<'b, Vec<Result<T>>>,
    ) -> Vec<Result<T>> {
        let call = Call::queueing(&self.engine.pace, self.kind, self.timeout, Queueing::urgent(self.patience));
        let mut answers = match self.outage {
            Some(_) => Vec::new(),
            None => call.run(call.enter(request)).await.unwrap_or_default(),
        };
        answers.resize_with(count, || Err(self.outage.clone().unwrap_or_else(|| no_answer(self.timeout))));
        if answers.iter().all(|answer| answer.as_ref().is_err_and(Error::is_outage)) {
            self.outage = answers.first().and_then(|answer| answer.as_ref().err().cloned());
        } else {
            call.restart();
        }
        if answers.iter().flatten().any(is_from_server) {
            call.measure();
        }
        answers
    }
}
