//! Summarizes the rounds of a measurement.

use std::fmt;

use serde_json::{Value, json};

pub(crate) const PILOTMAN: &str = "pilotman";
pub(crate) const BARE: &str = "bare";

/// How far a ratio may be off, as shares of it.
#[derive(Clone, Copy)]
pub(crate) struct Precision {
    margin: f64,
    /// The difference from the quotient of the two medians, which readers see.
    disagreement: f64,
}

/// What the rounds aim at.
pub(crate) const SETTLED: Precision = Precision { margin: 0.05, disagreement: 0.03 };
/// A little better than what the pages call too noisy to compare.
pub(crate) const USABLE: Precision = Precision { margin: 0.14, disagreement: 0.04 };

/// A quantity's name and unit.
pub(crate) type Metric = (&'static str, &'static str);

/// One quantity, for each side of a comparison.
#[derive(Debug)]
pub(crate) struct Figure {
    metric: Metric,
    sides: Vec<Side>,
}

#[derive(Debug, PartialEq)]
struct Side {
    name: &'static str,
    /// The median of the rounds.
    value: f64,
    /// Pilotman's value divided by this side's, round by round: the median, and its [`margin`].
    ratio: Option<(f64, f64)>,
}

impl Figure {
    /// Takes each side's name, and its value in each round.
    pub(crate) fn new(metric: Metric, rounds: &[(&'static str, Vec<f64>)]) -> Self {
        let ours = rounds.iter().find(|(name, _)| *name == PILOTMAN);
        let side = |(name, values): &(&'static str, Vec<f64>)| {
            let ratio = ours.filter(|_| *name != PILOTMAN).map(|(_, ours)| {
                let ratios: Vec<f64> = ours.iter().zip(values).map(|(ours, value)| ours / value).collect();
                (quantile(&ratios, 0.5), margin(&ratios))
            });
            Side { name, value: quantile(values, 0.5), ratio }
        };
        Self { metric, sides: rounds.iter().map(side).collect() }
    }

    /// Returns a figure that has nothing to compare with.
    pub(crate) fn single(metric: Metric, value: f64) -> Self {
        Self::new(metric, &[(PILOTMAN, vec![value])])
    }

    /// Returns whether every ratio is precise, and agrees with the medians of its two sides.
    pub(crate) fn has(&self, precision: Precision) -> bool {
        let Some(ours) = self.sides.iter().find(|side| side.name == PILOTMAN) else { return true };
        self.sides.iter().all(|side| {
            side.ratio.is_none_or(|(ratio, margin)| {
                margin <= precision.margin * ratio
                    && (ours.value / side.value - ratio).abs() <= precision.disagreement * ratio
            })
        })
    }

    /// Returns the form that `cargo xtask bench` reads.
    pub(crate) fn to_json(&self) -> Value {
        let round = |value: f64| (value * 1e3).round() / 1e3;
        let side = |side: &Side| {
            let ratio = side.ratio.map(|(median, margin)| [round(median), round(margin)]);
            json!({ "name": side.name, "value": round(side.value), "ratio": ratio })
        };
        json!({ "name": self.metric.0, "unit": self.metric.1, "sides": self.sides.iter().map(side).collect::<Vec<_>>() })
    }
}

impl fmt::Display for Figure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} [{}]:", self.metric.0, self.metric.1)?;
        for Side { name, value, ratio } in &self.sides {
            write!(f, "  {name} {value:.*}", if *value < 100.0 { 2 } else { 0 })?;
            if let Some((median, margin)) = ratio {
                write!(f, " (pilotman {median:.2}±{margin:.2} ×)")?;
            }
        }
        Ok(())
    }
}

/// Returns the distance from the median to the farther end of its 95 % confidence interval.
///
/// Unlike the spread of the values, it shrinks with more rounds. It assumes no distribution: each value falls below the
/// true median as a coin falls on heads, so the median's rank has a standard deviation of half the root of their count.
fn margin(values: &[f64]) -> f64 {
    let (median, reach) = (quantile(values, 0.5), (0.98 / (values.len() as f64).sqrt()).min(0.5));
    (median - quantile(values, 0.5 - reach)).max(quantile(values, 0.5 + reach) - median)
}

/// Returns the value below which the given `share` (0 to 1) of the values lie.
///
/// # Panics
///
/// If there are no values.
pub(crate) fn quantile(values: &[f64], share: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted[((sorted.len() - 1) as f64 * share).round() as usize]
}

pub(crate) fn micros(time: std::time::Duration) -> f64 {
    time.as_secs_f64() * 1e6
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_are_taken_round_by_round() {
        let rounds = [(PILOTMAN, vec![2.0, 30.0, 9.0, 4.0, 50.0]), (BARE, vec![1.0, 10.0, 9.0, 1.0, 10.0])];
        let expected = [
            Side { name: PILOTMAN, value: 9.0, ratio: None },
            Side { name: BARE, value: 9.0, ratio: Some((3.0, 2.0)) },
        ];
        assert_eq!(Figure::new(("time", "µs"), &rounds).sides, expected);
    }

    #[test]
    fn the_margin_shrinks_with_more_rounds_and_ignores_outliers() {
        let even = |count: u32| (0..=count).map(|step| f64::from(step) / f64::from(count)).collect::<Vec<_>>();
        assert!((margin(&even(100)) - 0.1).abs() < 0.005);
        assert!((margin(&even(400)) - 0.05).abs() < 0.005);
        assert_eq!(margin(&[[1.0; 19].as_slice(), &[50.0]].concat()), 0.0);
    }

    #[test]
    fn a_ratio_that_contradicts_the_medians_is_not_settled() {
        let figure = |ours, bare| Figure::new(("rate", "/s"), &[(PILOTMAN, ours), (BARE, bare)]);
        let repeat = |rounds: &[(f64, usize)]| rounds.iter().flat_map(|&(value, count)| vec![value; count]).collect();
        // The machine has two speeds. In all rounds but one the sides are equal, and that one separates the medians.
        let (ours, bare): (Vec<_>, Vec<_>) = (repeat(&[(55.0, 15), (66.0, 16)]), repeat(&[(55.0, 16), (66.0, 15)]));
        assert_eq!(figure(ours.clone(), bare.clone()).sides[1].ratio, Some((1.0, 0.0)));
        assert!(!figure(ours.clone(), bare).has(SETTLED));
        assert!(figure(ours.clone(), ours).has(SETTLED));
    }
}
