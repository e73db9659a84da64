//! The seeds that are known to fail.
//!
//! A failing seed is fixed in the product, or listed here. It never widens a checker. A test runs each of these seeds,
//! so an entry must go when its seed passes.

use crate::Report;
use crate::history::Checker;

/// A fault of the product that has not been fixed.
#[derive(Debug, Clone, Copy)]
pub struct KnownFailure {
    /// What the product does wrong.
    pub cause: &'static str,
    /// The only checker that these seeds fail.
    pub checker: Checker,
    /// The seeds that show it.
    pub seeds: &'static [u64],
}

/// All known failures.
pub const KNOWN_FAILURES: &[KnownFailure] = &[KnownFailure {
    cause: "a rival's silent session keeps the lock for more than 5 s, so a healthy caller reports its tick as missed",
    checker: Checker::Served,
    seeds: &[4217],
}];

impl KnownFailure {
    /// Returns whether this is all that went wrong in a run. No entry covers two holders, a wrong token, a false report
    /// of a rival, or a tick that is doubled or skipped silently.
    pub fn covers(&self, report: &Report) -> bool {
        use Checker::{Contention, Fence, Overlap, Ticks, Tokens};
        self.seeds.contains(&report.run.seed)
            && !matches!(self.checker, Overlap | Tokens | Fence | Contention | Ticks)
            && report.run.defect.is_none()
            && report.breakdown.is_none()
            && !report.violations.is_empty()
            && report.violations.iter().all(|violation| violation.checker == self.checker)
    }
}
