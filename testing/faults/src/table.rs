//! The table that the command prints, with a row for each cell.

use crate::outcome::Outcome;

/// The first two lines of the output.
pub(crate) const HEADER: &str = "\
| backend | fault | acquired | lost | overlaps | ticks missed/doubled | recovery (s) | exceptions |
|---|---|--:|--:|--:|--:|--:|---|";

/// Returns a cell's row, with its line break.
pub(crate) fn row(outcome: &Outcome) -> String {
    let fault = clap::ValueEnum::to_possible_value(&outcome.fault).expect("no fault is hidden");
    let columns = [
        outcome.backend.name.to_owned(),
        fault.get_name().to_owned(),
        outcome.acquisitions.to_string(),
        outcome.losses.to_string(),
        outcome.overlaps.to_string(),
        format!("{}/{}", outcome.missed_ticks, outcome.doubled_ticks),
        outcome.recovery.map_or(String::new(), |time| format!("{:.1}", time.as_secs_f64())),
        match outcome.findings.first().and_then(|finding| finding.split(':').next()) {
            Some(check) => format!("**failed: {check}**"),
            None => Vec::from_iter(outcome.exceptions.iter().copied()).join(", "),
        },
    ];
    format!("| {} |\n", columns.join(" | "))
}
