//! Summarizes the rounds of a measurement.

use std::fmt;

use serde_json::{Value, json};

pub(crate) const PILOTMAN: &str = "pilotman";
pub(crate) const BARE: &str = "bare";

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
    /// Pilotman's value divided by this side's, round by round: the median, and half the interquartile range.
    ratio: Option<(f64, f64)>,
}

impl Figure {
    /// Takes each side's name, and its value in each round.
    pub(crate) fn new(metric: Metric, rounds: &[(&'static str, Vec<f64>)]) -> Self {
        let ours = rounds.iter().find(|(name, _)| *name == PILOTMAN);
        let side = |(name, values): &(&'static str, Vec<f64>)| {
            let ratio = ours.filter(|_| *name != PILOTMAN).map(|(_, ours)| {
                let ratios: Vec<f64> = ours.iter().zip(values).map(|(ours, value)| ours / value).collect();
                (quantile(&ratios, 0.5), (quantile(&ratios, 0.75) - quantile(&ratios, 0.25)) / 2.0)
            });
            Side { name, value: quantile(values, 0.5), ratio }
        };
        Self { metric, sides: rounds.iter().map(side).collect() }
    }

    /// Returns a figure that has nothing to compare with.
    pub(crate) fn single(metric: Metric, value: f64) -> Self {
        Self::new(metric, &[(PILOTMAN, vec![value])])
    }

    /// Returns the form that `cargo xtask bench` reads.
    pub(crate) fn to_json(&self) -> Value {
        let round = |value: f64| (value * 1e3).round() / 1e3;
        let side = |side: &Side| {
            let ratio = side.ratio.map(|(median, spread)| [round(median), round(spread)]);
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
            if let Some((median, spread)) = ratio {
                write!(f, " (pilotman {median:.2}±{spread:.2} ×)")?;
            }
        }
        Ok(())
    }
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
            Side { name: BARE, value: 9.0, ratio: Some((3.0, 1.0)) },
        ];
        assert_eq!(Figure::new(("time", "µs"), &rounds).sides, expected);
    }
}
