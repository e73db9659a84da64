//! Runs the sides of a comparison in turns, so that a change in the machine's speed affects all of them.

use std::time::Duration;

use futures_util::future::LocalBoxFuture;

use crate::figure::{Figure, Metric};
use crate::{Options, Result};

/// An `AsyncFnMut` that can be boxed.
trait Round {
    fn run(&mut self, time: Duration) -> LocalBoxFuture<'_, Result<Vec<f64>>>;
}

impl<F: AsyncFnMut(Duration) -> Result<Vec<f64>>> Round for F {
    fn run(&mut self, time: Duration) -> LocalBoxFuture<'_, Result<Vec<f64>>> {
        Box::pin(self(time))
    }
}

pub(crate) struct Comparison {
    metrics: &'static [Metric],
    pub(crate) rounds: usize,
    /// How long each side runs in a round.
    time: Duration,
    sides: Vec<(&'static str, Box<dyn Round>)>,
}

impl Comparison {
    pub(crate) fn new(metrics: &'static [Metric], rounds: usize, time: Duration) -> Self {
        Self { metrics, rounds, time, sides: Vec::new() }
    }

    /// Adds a side. `round` runs it for the given time, and returns a value for each metric.
    pub(crate) fn add(&mut self, name: &'static str, round: impl AsyncFnMut(Duration) -> Result<Vec<f64>> + 'static) {
        self.sides.push((name, Box::new(round)));
    }

    pub(crate) async fn run(mut self, options: Options) -> Result<Vec<Figure>> {
        let names: Vec<_> = self.sides.iter().map(|(name, _)| *name).collect();
        self.sides.retain(|(name, _)| options.only.is_none_or(|only| only == *name));
        if self.sides.is_empty() {
            return Err(format!("--only must name one of these sides: {}", names.join(", ")).into());
        }
        // The warm-up opens the connections, and creates the names.
        for (_, side) in &mut self.sides {
            side.run(self.time).await?;
        }
        let mut results = vec![Vec::new(); self.sides.len()];
        for round in 0..if options.is_short { self.rounds.div_ceil(3) } else { self.rounds } {
            for turn in 0..self.sides.len() {
                let side = (round + turn) % self.sides.len();
                results[side].push(self.sides[side].1.run(self.time).await?);
            }
        }
        let figure = |(index, metric): (usize, &Metric)| {
            let values = results.iter().map(|rounds| rounds.iter().map(|round| round[index]).collect::<Vec<f64>>());
            Figure::new(*metric, &self.sides.iter().map(|(name, _)| *name).zip(values).collect::<Vec<_>>())
        };
        Ok(self.metrics.iter().enumerate().map(figure).collect())
    }
}
