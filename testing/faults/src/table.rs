//! The table in the documentation. A run replaces the rows of its cells, and keeps the others.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use crate::backends::{Backend, Fault};
use crate::outcome::Outcome;

/// The first two lines of the table.
pub const HEADER: &str = "\
| backend | fault | runs | acquired | lost | overlaps | ticks missed/doubled | recovery (s) | exception |
|---|---|--:|--:|--:|--:|--:|--:|---|";

/// Returns the first two columns of a cell's row.
fn key(backend: &Backend, fault: Fault) -> String {
    let fault = clap::ValueEnum::to_possible_value(&fault).expect("no fault is hidden");
    format!("| {} | {} |", backend.name, fault.get_name())
}

/// Returns the row for these runs of one cell. There must be at least one.
pub(crate) fn row(runs: &[&Outcome]) -> String {
    let sum = |figure: fn(&Outcome) -> usize| runs.iter().map(|run| figure(run)).sum::<usize>();
    let recovery = runs.iter().filter_map(|run| run.recovery).max();
    let verdict = match runs.iter().find_map(|run| run.findings.first()?.split(':').next()) {
        Some(check) => format!("**failed: {check}**"),
        None => {
            let exceptions: BTreeSet<_> = runs.iter().flat_map(|run| run.exceptions.iter().copied()).collect();
            Vec::from_iter(exceptions).join(", ")
        }
    };
    format!(
        "{} {} | {} | {} | {} | {}/{} | {} | {verdict} |",
        key(runs[0].backend, runs[0].fault),
        runs.len(),
        sum(|run| run.acquisitions),
        sum(|run| run.losses),
        sum(|run| run.overlaps),
        sum(|run| run.missed_ticks),
        sum(|run| run.doubled_ticks),
        recovery.map_or(String::new(), |time| format!("{:.1}", time.as_secs_f64())),
    )
}

/// Rewrites the table on the page, with its rows in the order of `cells`.
pub(crate) fn update(page: &Path, cells: &[(&Backend, Fault)], outcomes: &[Outcome]) -> Result<()> {
    let text = fs::read_to_string(page).with_context(|| format!("cannot read {}", page.display()))?;
    let (before, rest) = text
        .split_once(&format!("{HEADER}\n"))
        .with_context(|| format!("{} has no table that begins with\n{HEADER}", page.display()))?;
    let old_rows: Vec<_> = rest.split_inclusive('\n').take_while(|line| line.starts_with('|')).collect();
    let after = &rest[old_rows.concat().len()..];
    let new_row = |&(backend, fault): &(&Backend, Fault)| {
        let runs: Vec<_> =
            outcomes.iter().filter(|run| (run.backend.name, run.fault) == (backend.name, fault)).collect();
        match runs.is_empty() {
            true => old_rows.iter().find(|row| row.starts_with(&key(backend, fault))).map(|row| (*row).to_owned()),
            false => Some(row(&runs) + "\n"),
        }
    };
    let rows: String = cells.iter().filter_map(new_row).collect();
    fs::write(page, format!("{before}{HEADER}\n{rows}{after}"))
        .with_context(|| format!("cannot write {}", page.display()))
}
