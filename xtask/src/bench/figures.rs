//! The figures that the benchmark program prints, and the file that records them.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

pub(super) const PILOTMAN: &str = "pilotman";
pub(super) const BARE: &str = "bare";

/// A ratio whose margin is a larger share of it is noise.
const MAX_MARGIN: f64 = 0.15;
/// So is a ratio that differs by a larger share from the quotient of the two medians.
const MAX_DISAGREEMENT: f64 = 0.05;

#[derive(Debug, Deserialize)]
pub(super) struct Figures {
    pub(super) machine: String,
    pub(super) rows: Vec<Row>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Row {
    pub(super) name: String,
    /// Where the row was measured, if not on [`Figures::machine`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) machine: Option<String>,
    /// Why the row didn't run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) skipped: Option<String>,
    #[serde(default)]
    pub(super) figures: Vec<Figure>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Figure {
    pub(super) name: String,
    pub(super) unit: String,
    pub(super) sides: Vec<Side>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Side {
    pub(super) name: String,
    pub(super) value: f64,
    /// Pilotman's value divided by this side's, round by round: the median, and its margin of error.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) ratio: Option<(f64, f64)>,
}

impl Figure {
    pub(super) fn side(&self, name: &str) -> Option<&Side> {
        self.sides.iter().find(|side| side.name == name)
    }

    /// Returns pilotman's median divided by that of `side`, and its margin. Returns `None` if the rounds were too
    /// noisy to support that quotient.
    pub(super) fn ratio(&self, side: &Side) -> Option<(f64, f64)> {
        let (quotient, (ratio, margin)) = (self.side(PILOTMAN)?.value / side.value, side.ratio?);
        let disagreement = (quotient - ratio).abs();
        let is_steady = margin <= MAX_MARGIN * ratio && disagreement <= MAX_DISAGREEMENT * ratio;
        is_steady.then_some((quotient, margin.max(disagreement)))
    }

    /// Formats a value in this figure's unit, with three significant digits at most.
    pub(super) fn quantity(&self, value: f64) -> String {
        let (value, unit) = match self.unit.as_str() {
            "µs" if value >= 1000.0 => (value / 1000.0, "ms"),
            unit => (value, unit),
        };
        let rounded: f64 = format!("{value:.2e}").parse().unwrap_or(value);
        let mut number = rounded.to_string();
        if rounded >= 10_000.0 {
            number.insert(number.len() - 3, ' ');
        }
        format!("{number}{}{unit}", if matches!(unit, "" | "/s" | "×") { "" } else { " " })
    }
}

impl Side {
    /// Returns its name for readers.
    pub(super) fn title(&self) -> &str {
        match self.name.as_str() {
            "ten" => "ten waiters",
            "healthy" => "all nodes up",
            name => name,
        }
    }
}

impl Figures {
    /// Returns an empty set of figures.
    pub(super) fn of_this_machine() -> Result<Self> {
        let info = fs::read_to_string("/proc/cpuinfo").context("cannot read /proc/cpuinfo")?;
        let model = info.lines().find_map(|line| Some(line.strip_prefix("model name")?.split_once(':')?.1.trim()));
        let machine = format!(
            "Linux on a {} with {} processors ({})",
            if info.contains(" hypervisor") { "virtual machine" } else { "machine" },
            std::thread::available_parallelism()?,
            model.unwrap_or(std::env::consts::ARCH)
        );
        Ok(Self { machine, rows: Vec::new() })
    }

    pub(super) fn read(path: &Path) -> Result<Self> {
        let text = fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
        serde_json::from_str(&text).with_context(|| format!("cannot parse {}", path.display()))
    }

    /// Writes one row per line.
    pub(super) fn write(&self, path: &Path) -> Result<()> {
        let rows = self.rows.iter().map(serde_json::to_string).collect::<Result<Vec<_>, _>>()?.join(",\n");
        let text = format!("{{\"machine\":{},\"rows\":[\n{rows}\n]}}\n", serde_json::to_string(&self.machine)?);
        fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
    }

    pub(super) fn row(&self, name: &str) -> Option<&Row> {
        self.rows.iter().find(|row| row.name == name)
    }

    /// Replaces the rows that `new` has measured. If others stay, a row from another machine names that machine.
    pub(super) fn updated_with(mut self, new: &Self) -> Self {
        let measured = || new.rows.iter().filter(|row| row.skipped.is_none());
        self.rows.retain(|old| measured().all(|row| row.name != old.name));
        if self.rows.is_empty() {
            self.machine.clone_from(&new.machine);
        }
        let machine = (self.machine != new.machine).then_some(&new.machine);
        self.rows.extend(measured().map(|row| Row { machine: machine.cloned(), ..row.clone() }));
        self.rows.sort_by(|a, b| a.name.cmp(&b.name));
        self
    }

    /// Returns the sentences that say where the rows were measured.
    pub(super) fn describe_machines(&self) -> String {
        let mut others: BTreeMap<&str, usize> = BTreeMap::new();
        for row in &self.rows {
            if let Some(machine) = &row.machine {
                *others.entry(machine).or_default() += 1;
            }
        }
        let mut text = format!("Measured under {}, which also ran the servers.\n", self.machine);
        for (machine, rows) in others {
            text += &format!("For {rows} of [the rows](../benches/figures.json), it was {machine}.\n");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::tests::{pair, row, skipped};

    #[test]
    fn recording_replaces_only_the_measured_rows_and_keeps_their_machines() {
        let command = || row("command time", "µs", "flock", 1.0, 1.0);
        let figures = |machine: &str, rows| Figures { machine: machine.to_owned(), rows };
        let file = tempfile::NamedTempFile::new().unwrap();
        figures("a", vec![command(), pair(3.0)]).write(file.path()).unwrap();
        let update = |machine, rows| Figures::read(file.path()).unwrap().updated_with(&figures(machine, rows));

        let updated = update("a", vec![pair(2.0), skipped("command")]);
        let ratios: Vec<_> = updated.rows.iter().map(|row| row.figures[0].sides[1].ratio.unwrap().0).collect();
        assert_eq!(ratios, [1.0, 2.0]);
        assert_eq!(updated.describe_machines(), "Measured under a, which also ran the servers.\n");
        assert_eq!(
            update("b", vec![pair(2.0)]).describe_machines(),
            "Measured under a, which also ran the servers.\nFor 1 of [the rows](../benches/figures.json), it was b.\n"
        );
        assert_eq!(update("b", vec![pair(2.0), command()]).machine, "b");
    }
}
