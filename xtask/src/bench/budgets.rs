//! Reads `budgets.toml`, which gives each figure a goal and a limit.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use serde::Deserialize;

use super::figures::{Figure, PILOTMAN, Row};

/// The budgets, by the table of the documentation that shows them.
#[derive(Debug, Deserialize)]
pub(super) struct Budgets(pub(super) BTreeMap<String, Vec<Budget>>);

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Budget {
    /// The first cell of its line in the table.
    pub(super) label: String,
    /// Its heading, in a table that has several figures in each line.
    pub(super) column: Option<String>,
    /// Whether it is shown only with the goals, and not on the users' page.
    #[serde(default)]
    pub(super) internal: bool,
    /// The name of the row, a space, and the name of the figure.
    pub(super) figure: String,
    /// The side that the goal and the limit are multiples of. Without it, they are in the figure's unit.
    pub(super) against: Option<String>,
    /// Without a goal, the limit only guards against a regression.
    pub(super) goal: Option<f64>,
    /// The limit, if less is better.
    ceiling: Option<f64>,
    /// The limit, if more is better.
    pub(super) floor: Option<f64>,
}

impl Budgets {
    pub(super) fn parse(text: &str) -> Result<Self> {
        let budgets: Self = toml::from_str(text)?;
        for budget in budgets.iter() {
            if budget.ceiling.is_some() == budget.floor.is_some() {
                bail!("{} needs either a ceiling or a floor", budget.figure);
            }
            if budget.goal.is_some_and(|goal| !budget.is_within_limit(goal)) {
                bail!("the goal of {} is past its limit", budget.figure);
            }
        }
        Ok(budgets)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Budget> {
        self.0.values().flatten()
    }

    /// Fails unless the budgets name exactly these rows.
    pub(super) fn check_rows(&self, rows: &[&str]) -> Result<()> {
        if let Some(budget) = self.iter().find(|budget| !rows.contains(&budget.row())) {
            bail!("budgets.toml names the unknown row {}", budget.row());
        }
        if let Some(row) = rows.iter().find(|row| self.iter().all(|budget| budget.row() != **row)) {
            bail!("the row {row} has no limit in budgets.toml");
        }
        Ok(())
    }
}

impl Budget {
    pub(super) fn row(&self) -> &str {
        self.figure.split(' ').next().unwrap_or_default()
    }

    /// Returns this budget's figure, and the number that the goal applies to.
    pub(super) fn find<'a>(&self, row: &'a Row) -> Option<(&'a Figure, f64)> {
        let figure = row.figures.iter().find(|figure| self.figure == format!("{} {}", row.name, figure.name))?;
        let score = match &self.against {
            Some(side) => figure.side(side)?.ratio?.0,
            None => figure.side(PILOTMAN)?.value,
        };
        Some((figure, score))
    }

    pub(super) fn meets_goal(&self, score: f64) -> bool {
        self.goal.is_none_or(|goal| if self.floor.is_some() { score >= goal } else { score <= goal })
    }

    fn is_within_limit(&self, score: f64) -> bool {
        self.ceiling.is_none_or(|ceiling| score <= ceiling) && self.floor.is_none_or(|floor| score >= floor)
    }

    /// Returns whether this budget's row has run, and its figure is past the limit or missing.
    pub(super) fn is_past_limit(&self, row: &Row) -> bool {
        let has_run = row.name == self.row() && row.skipped.is_none();
        has_run && !self.find(row).is_some_and(|(_, score)| self.is_within_limit(score))
    }

    pub(super) fn describe_regression(&self, row: &Row) -> String {
        let kind = if self.floor.is_some() { "floor" } else { "ceiling" };
        match self.find(row).zip(self.floor.or(self.ceiling)) {
            Some(((_, score), limit)) => format!("{} is {score}; its {kind} is {limit}", self.figure),
            None => format!("{} was not measured", self.figure),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::tests::budgets;

    #[test]
    fn a_budget_needs_one_limit_beyond_its_goal() {
        let parse = |limit| Budgets::parse(&format!("a = [{{ label = '', figure = 'a b', goal = 2{limit} }}]"));
        assert!(parse(", ceiling = 2").is_ok() && parse(", floor = 1").is_ok());
        for limit in ["", ", ceiling = 1", ", floor = 3", ", floor = 1, ceiling = 3"] {
            assert!(parse(limit).is_err(), "{limit}");
        }
    }

    #[test]
    fn rows_and_budgets_must_match() {
        assert!(budgets().check_rows(&["pair-file", "tasks-redis", "scale-memory"]).is_ok());
        assert!(budgets().check_rows(&["pair-file", "tasks-redis"]).is_err());
        assert!(budgets().check_rows(&["pair-file", "tasks-redis", "scale-memory", "command"]).is_err());
    }
}
