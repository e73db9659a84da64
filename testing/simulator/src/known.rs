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
    /// The seeds that show it. Changes of timing move them, so a cause that remains may have none.
    pub seeds: &'static [u64],
}

/// All known failures.
pub const KNOWN_FAILURES: &[KnownFailure] = &[
    KnownFailure {
        cause: "a rival keeps the lock for more than 5 s, so a healthy caller reports its tick as missed",
        checker: Checker::Served,
        seeds: &[19_087, 24_147, 1_798_708_712_507, 1_798_708_719_137, 1_798_708_719_447],
    },
    KnownFailure {
        cause: "silent sessions keep the lock in turn for more than 5 s, so every caller reports its tick as missed",
        checker: Checker::Retries,
        seeds: &[18_577],
    },
    KnownFailure {
        cause: "sessions keep breaking from a job's start until its next interval has run, so its caller gets an error",
        checker: Checker::Retries,
        seeds: &[1_798_717_202_793],
    },
    KnownFailure {
        cause: "each session of a pool keeps a lock, so its waiters can only poll, and never get a busy lock",
        checker: Checker::Turns,
        seeds: &[1_798_717_202_469],
    },
    // A real rival causes the same refusal. To doubt it would fail each wait that is too short for the previous one to
    // leave and for another request. Only a server that names the holder can tell the two apart.
    KnownFailure {
        cause: "a wait is refused because of its process's previous wait, which is still leaving the server",
        checker: Checker::Contention,
        seeds: &[163_450, 171_678, 191_538, 2_002_910, 1_798_708_704_449],
    },
    // That caller gives up only after the attempt has its answer. To wait for it would fail each attempt beside a
    // caller that takes its grant late.
    KnownFailure {
        cause: "an attempt is refused because of a grant that another caller in its process never takes",
        checker: Checker::Contention,
        seeds: &[400_800],
    },
    KnownFailure {
        cause: "the releases and failed waits of its own process keep a distant attempt in doubt until its timeout",
        checker: Checker::Served,
        seeds: &[547_256],
    },
    KnownFailure {
        cause: "two lost messages end a lease that a hand-off or lost races have left short",
        checker: Checker::Losses,
        seeds: &[],
    },
    KnownFailure {
        cause: "`close` takes more than two operation timeouts if sessions fall silent one after another",
        checker: Checker::Timeouts,
        seeds: &[240_160, 286_318, 1_798_717_199_450],
    },
];

impl KnownFailure {
    /// Returns whether this is all that went wrong in a run. No entry covers two holders, a wrong token, a doubled
    /// tick, or a silent skip.
    pub fn covers(&self, report: &Report) -> bool {
        use Checker::{DueTimes, Fence, Overlap, Repeats, Ticks, Tokens};
        self.seeds.contains(&report.run.seed)
            && !matches!(self.checker, Overlap | Tokens | Fence | Ticks | Repeats | DueTimes)
            && report.run.defect.is_none()
            && report.breakdown.is_none()
            && !report.violations.is_empty()
            && report.violations.iter().all(|violation| violation.checker == self.checker)
    }
}
