//! The table in the documentation. A run replaces the rows of its cells, and keeps the others.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use crate::backends::{Backend, Fault};
use crate::outcome::Outcome;

/// The first two lines of the table.
pub const HEADER: &str = "\
| backend | fault | acquired | lost | overlaps | ticks missed/doubled | recovery (s) | exception |
|---|---|--:|--:|--:|--:|--:|---|";

/// Returns the first two columns of a cell's row.
fn key(backend: &Backend, fault: Fault) -> String {
    let fault = clap::ValueEnum::to_possible_value(&fault).expect("no fault is hidden");
    format!("| {} | {} |", backend.name, fault.get_name())
}

/// Returns a cell's row, with its line break.
pub(crate) fn row(outcome: &Outcome) -> String {
    let Outcome { backend, fault, acquisitions, losses, overlaps, missed_ticks, doubled_ticks, .. } = *outcome;
    let recovery = outcome.recovery.map_or(String::new(), |time| format!("{:.1}", time.as_secs_f64()));
    let verdict = match outcome.findings.first().and_then(|finding| finding.split(':').next()) {
        Some(check) => format!("**failed: {check}**"),
        None => Vec::from_iter(outcome.exceptions.iter().copied()).join(", "),
    };
    let key = key(backend, fault);
    format!(
        "{key} {acquisitions} | {losses} | {overlaps} | {missed_ticks}/{doubled_ticks} | {recovery} | {verdict} |\n"
    )
}

/// Puts the outcome's row into the table on the page, whose rows are in the order of `cells`.
pub(crate) fn update(page: &Path, cells: &[(&Backend, Fault)], outcome: &Outcome) -> Result<()> {
    let text = fs::read_to_string(page).with_context(|| format!("cannot read {}", page.display()))?;
    let (before, rest) = text
        .split_once(&format!("{HEADER}\n"))
        .with_context(|| format!("{} has no table that begins with\n{HEADER}", page.display()))?;
    let old_rows: Vec<_> = rest.split_inclusive('\n').take_while(|line| line.starts_with('|')).collect();
    let after = &rest[old_rows.concat().len()..];
    let new_row = row(outcome);
    let candidates = || [new_row.as_str()].into_iter().chain(old_rows.iter().copied());
    let find_row =
        |&(backend, fault): &(&Backend, Fault)| candidates().find(|row| row.starts_with(&key(backend, fault)));
    let rows: String = cells.iter().filter_map(find_row).collect();
    fs::write(page, format!("{before}{HEADER}\n{rows}{after}"))
        .with_context(|| format!("cannot write {}", page.display()))
}
