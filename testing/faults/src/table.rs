//! The figures of the cells: a row for each in the output, and their sums in the documentation.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result};

use crate::backends::Backend;
use crate::outcome::Outcome;

/// The first two lines of the output.
pub(crate) const HEADER: &str = "\
| backend | fault | acquired | lost | overlaps | ticks missed/doubled | recovery (s) | exceptions |
|---|---|--:|--:|--:|--:|--:|---|";

/// Returns the columns from `acquired` on, for these cells together.
fn figures(outcomes: &[&Outcome]) -> Vec<String> {
    let sum = |figure: fn(&Outcome) -> usize| outcomes.iter().copied().map(figure).sum::<usize>().to_string();
    let recovery = outcomes.iter().filter_map(|outcome| outcome.recovery).max();
    let exceptions: BTreeSet<_> = outcomes.iter().flat_map(|outcome| &outcome.exceptions).copied().collect();
    vec![
        sum(|outcome| outcome.acquisitions),
        sum(|outcome| outcome.losses),
        sum(|outcome| outcome.overlaps),
        format!("{}/{}", sum(|outcome| outcome.missed_ticks), sum(|outcome| outcome.doubled_ticks)),
        recovery.map_or(String::new(), |time| format!("{:.1}", time.as_secs_f64())),
        match outcomes.iter().find_map(|outcome| outcome.findings.first()?.split(':').next()) {
            Some(check) => format!("**failed: {check}**"),
            None => Vec::from_iter(exceptions).join(", "),
        },
    ]
}

/// Returns a cell's row, with its line break.
pub(crate) fn row(outcome: &Outcome) -> String {
    let fault = clap::ValueEnum::to_possible_value(&outcome.fault).expect("no fault is hidden");
    format!("| {} | {} | {} |\n", outcome.backend.name, fault.get_name(), figures(&[outcome]).join(" | "))
}

/// Updates the backend's row on the page, if all its faults have run.
pub(crate) fn update(page: &Path, backend: &Backend, outcomes: &[Outcome]) -> Result<()> {
    let own: Vec<_> = outcomes.iter().filter(|outcome| outcome.backend.name == backend.name).collect();
    if own.len() < backend.faults().count() {
        return Ok(());
    }
    let values = [vec![own.len().to_string()], figures(&own)].concat();
    pilotman_sweep::table::update(page, backend.name, "fault runs", &values)
        .with_context(|| format!("cannot update {}", page.display()))
}
