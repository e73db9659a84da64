//! Reads `budgets.toml`, which sets a ceiling for each benchmark metric. In this module, `row` is the name of a
//! benchmark, and a `measure` is a metric.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, bail};
use serde::Deserialize;

use super::measure::Measure;

/// All ceilings, by benchmark and metric.
#[derive(Debug, Deserialize)]
#[serde(transparent)]
pub(crate) struct Budgets {
    rows: BTreeMap<String, BTreeMap<String, Budget>>,
}

/// One ceiling.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Budget {
    /// A description of what is measured.
    pub(crate) about: String,
    /// Whether the documentation shows this metric as a headline figure.
    #[serde(default)]
    pub(crate) headline: bool,
    pub(crate) unit: String,
    /// The design target.
    pub(crate) design: f64,
    /// The ceiling that `--check` enforces.
    pub(crate) at_most: f64,
    /// Why the ceiling has this value. Required if `at_most` exceeds `design`.
    pub(crate) reason: Option<String>,
    /// A ceiling on another metric of the same benchmark. The budget is met if either ceiling is met.
    pub(crate) or: Option<Alternative>,
}

/// An alternative way to meet a budget.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Alternative {
    pub(crate) measure: String,
    pub(crate) at_most: f64,
}

impl Budget {
    fn is_met(&self, name: &str, measures: &BTreeMap<String, Measure>) -> bool {
        let within = |name: &str, at_most| measures.get(name).is_some_and(|measure| measure.value <= at_most);
        let meets_alternative = self.or.as_ref().is_some_and(|or| within(&or.measure, or.at_most));
        within(name, self.at_most) || meets_alternative && measures.contains_key(name)
    }
}

impl Budgets {
    /// Reads and checks the file.
    ///
    /// # Errors
    ///
    /// Fails if it can't be read or parsed, or a ceiling exceeds its design target without a reason.
    pub(crate) fn read(path: &Path) -> Result<Self> {
        let text = fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
        Self::parse(&text).with_context(|| format!("{} is invalid", path.display()))
    }

    fn parse(text: &str) -> Result<Self> {
        let budgets: Self = toml::from_str(text)?;
        for (row, name, budget) in budgets.iter() {
            let has_reason = budget.reason.as_deref().is_some_and(|reason| !reason.trim().is_empty());
            if budget.at_most > budget.design && !has_reason {
                bail!("{row}.{name} exceeds the design target of {} without a reason", budget.design);
            }
        }
        Ok(budgets)
    }

    /// Returns all budgets, sorted by name.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &str, &Budget)> {
        self.rows.iter().flat_map(|(row, measures)| {
            measures.iter().map(move |(name, budget)| (row.as_str(), name.as_str(), budget))
        })
    }

    /// Returns the budget for a metric.
    pub(crate) fn find_budget(&self, row: &str, name: &str) -> Option<&Budget> {
        self.rows.get(row)?.get(name)
    }

    /// Checks that every budget belongs to an existing benchmark.
    ///
    /// # Errors
    ///
    /// Fails if a budget names a benchmark that is not in `known`.
    pub(super) fn check_rows(&self, known: &[&str]) -> Result<()> {
        let unknown: Vec<&str> = self.rows.keys().map(String::as_str).filter(|row| !known.contains(row)).collect();
        if !unknown.is_empty() {
            bail!("budgets.toml refers to unknown benchmarks: {}", unknown.join(", "));
        }
        Ok(())
    }

    /// Returns the names of this benchmark's metrics that exceed their ceilings, or were not measured at all.
    pub(super) fn over_budget(&self, row: &str, measures: &BTreeMap<String, Measure>) -> Vec<String> {
        let budgets = self.rows.get(row).into_iter().flatten();
        budgets.filter(|(name, budget)| !budget.is_met(name, measures)).map(|(name, _)| name.clone()).collect()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::bench) fn sample() -> Budgets {
        Budgets::parse("[file.pair]\nabout = \"a pair\"\nunit = \"×\"\ndesign = 2\nat_most = 1.5\n").unwrap()
    }

    pub(in crate::bench) fn headline_sample() -> Budgets {
        let text = "[file.pair]\nabout = \"a pair\"\nheadline = true\nunit = \"×\"\ndesign = 2\nat_most = 1.5\n";
        Budgets::parse(text).unwrap()
    }

    fn measured(value: f64) -> BTreeMap<String, Measure> {
        BTreeMap::from([("pair".to_owned(), Measure { value, unit: "×".to_owned() })])
    }

    #[test]
    fn metrics_that_are_over_budget_or_missing_are_reported() {
        assert!(sample().over_budget("file", &measured(1.5)).is_empty());
        assert_eq!(sample().over_budget("file", &measured(1.6)), ["pair"]);
        assert_eq!(sample().over_budget("file", &measured(f64::NAN)), ["pair"]);
        assert_eq!(sample().over_budget("file", &BTreeMap::new()), ["pair"]);
        assert!(sample().over_budget("other", &measured(9.0)).is_empty());
    }

    #[test]
    fn meeting_either_ceiling_is_enough() {
        let or = "or = { measure = \"over\", at_most = 15 }\n";
        let head = "[redis.pair]\nabout = \"\"\nunit = \"×\"\ndesign = 1.1\nat_most = 1.1\n";
        let budgets = Budgets::parse(&format!("{head}{or}")).unwrap();
        let over_budget = |pair: f64, over: f64| {
            let measure = |value, unit: &str| Measure { value, unit: unit.to_owned() };
            let all = [("pair".to_owned(), measure(pair, "×")), ("over".to_owned(), measure(over, "µs"))];
            budgets.over_budget("redis", &BTreeMap::from(all))
        };
        assert!(over_budget(1.05, 40.0).is_empty());
        assert!(over_budget(1.5, 14.0).is_empty());
        assert_eq!(over_budget(1.5, 16.0), ["pair"]);
        assert_eq!(over_budget(1.5, f64::NAN), ["pair"]);
        let only_alternative = BTreeMap::from([("over".to_owned(), Measure { value: 1.0, unit: "µs".to_owned() })]);
        assert_eq!(budgets.over_budget("redis", &only_alternative), ["pair"], "a missing metric must be reported");
    }

    #[test]
    fn ceiling_above_the_design_target_needs_a_reason() {
        let raised = "[file.pair]\nabout = \"\"\nunit = \"×\"\ndesign = 2\nat_most = 3\n";
        assert!(Budgets::parse(raised).is_err());
        assert!(Budgets::parse(&format!("{raised}reason = \" \"\n")).is_err());
        assert!(Budgets::parse(&format!("{raised}reason = \"because\"\n")).is_ok());
    }

    #[test]
    fn budget_for_unknown_benchmark_is_rejected() {
        assert!(sample().check_rows(&["file", "run"]).is_ok());
        assert!(sample().check_rows(&["run"]).is_err());
    }

    #[test]
    fn checked_in_budgets_are_valid() {
        let budgets = Budgets::read(&crate::workspace::root().join("budgets.toml")).unwrap();
        budgets.check_rows(&super::super::ROWS.map(|(name, _)| name)).unwrap();
        for (row, _) in super::super::ROWS {
            assert!(budgets.iter().any(|(other, _, _)| other == row), "{row} has no budget");
        }
    }
}
