//! Runs the sides of a comparison in turns, so that a change in the machine's speed affects all of them.

use std::time::Duration;

use futures_util::future::LocalBoxFuture;

use crate::figure::{Figure, Metric, SETTLED, USABLE};
use crate::{Options, Result};

/// Fewer values have no 95 % confidence interval.
const MIN_SETTLED_ROUNDS: usize = 6;
/// After this many times its usual rounds, a comparison makes do with [`USABLE`] figures.
const SETTLING_FACTOR: usize = 5;
/// After this many times, it gives up.
const MAX_ROUNDS_FACTOR: usize = 30;

/// How many rounds a comparison runs.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) enum Length {
    /// A third of the usual rounds.
    Short,
    /// The usual rounds.
    Fixed,
    /// The usual rounds, and then more until every figure is [`SETTLED`].
    #[default]
    UntilSettled,
}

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
    /// The usual number of rounds.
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
        let (least, most) = match options.length {
            Length::Short => (self.rounds.div_ceil(3), self.rounds.div_ceil(3)),
            Length::Fixed => (self.rounds, self.rounds),
            Length::UntilSettled => (self.rounds.max(MIN_SETTLED_ROUNDS), self.rounds * MAX_ROUNDS_FACTOR),
        };
        for round in 0..most {
            let precision = if round < self.rounds * SETTLING_FACTOR { SETTLED } else { USABLE };
            if round >= least && self.figures(&results).iter().all(|figure| figure.has(precision)) {
                break;
            }
            for turn in 0..self.sides.len() {
                let side = (round + turn) % self.sides.len();
                results[side].push(self.sides[side].1.run(self.time).await?);
            }
        }
        Ok(self.figures(&results))
    }

    /// `results` has the values of the metrics, by side and round.
    fn figures(&self, results: &[Vec<Vec<f64>>]) -> Vec<Figure> {
        let figure = |(index, metric): (usize, &Metric)| {
            let values = results.iter().map(|rounds| rounds.iter().map(|round| round[index]).collect::<Vec<f64>>());
            Figure::new(*metric, &self.sides.iter().map(|(name, _)| *name).zip(values).collect::<Vec<_>>())
        };
        self.metrics.iter().enumerate().map(figure).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::rc::Rc;

    use super::*;
    use crate::figure::{BARE, PILOTMAN};

    /// Returns how many rounds run, of usually 9, if pilotman's time in each is `time` and its rival's is 1.
    async fn rounds(length: Length, time: fn(usize) -> f64) -> usize {
        let (mut comparison, calls) = (Comparison::new(&[("time", "s")], 9, Duration::ZERO), Rc::new(Cell::new(0)));
        let counter = calls.clone();
        comparison.add(PILOTMAN, async move |_| Ok(vec![time(counter.replace(counter.get() + 1))]));
        comparison.add(BARE, async |_| Ok(vec![1.0]));
        comparison.run(Options { length, ..Options::default() }).await.unwrap();
        // The first call is the warm-up.
        calls.get() - 1
    }

    #[tokio::test]
    async fn rounds_go_on_until_the_ratio_is_settled_or_the_cap_is_reached() {
        let noisy = |round| [1.0, 2.0, 3.0][round % 3];
        assert_eq!(rounds(Length::UntilSettled, |_| 2.0).await, 9);
        let disturbed_at_first = rounds(Length::UntilSettled, |round| if round <= 4 { 5.0 } else { 2.0 }).await;
        assert!((10..20).contains(&disturbed_at_first), "{disturbed_at_first}");
        assert_eq!(rounds(Length::UntilSettled, |round| [1.0, 1.1][round % 2]).await, 45);
        assert_eq!(rounds(Length::UntilSettled, |round| [1.0, 3.0][round % 2]).await, 270);
        assert_eq!((rounds(Length::Fixed, noisy).await, rounds(Length::Short, noisy).await), (9, 3));
    }
}
