//! The rules that a fleet's history must keep. `tests/fleet.rs` breaks each.

mod due_times;
mod ends;
mod grace;
mod order;

use std::collections::BTreeMap;

use super::history::History;
use super::jobs::JOBS;

/// Each variant describes what violates the rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rule {
    /// Work exited with 0 under its lock, but `ended` has another code. It is excused if the server answered within the
    /// lease that the lock was gone, or if a fault hit the session before its unlock.
    SuccessUndone,
    /// The code is 0, but the work didn't finish under its lock, or its session ended without a record.
    FalseSuccess,
    /// A tick ran again after a success. Only on another instance is it excused: by lost data, or by a late record with
    /// `--retry-failed`.
    Repeated,
    /// An instance stopped trying to record an end less than half a lease (on sessions, 15 s) into a fault. Lost data
    /// excuses it.
    GaveUp,
    /// A script was killed early, at a time limit or before the end of a lease. Lost data or an ended session
    /// excuses it.
    NoGrace,
    /// A script outlived `--at-most`.
    LateKill,
    /// The release came before the script's end, or over 3 s after its cleanup without a fault.
    BadRelease,
    /// A due time ran nowhere, and an instance has no line for it. It is excused if its start is on record.
    Vanished,
    /// A tick that ran is reported as missed. It is excused if it began after the report.
    FalseMiss,
    /// An instance reports a gap twice.
    ReportedTwice,
    /// A gap's range or count is wrong, or the instance has no reason to say that it can't tell. Lost data excuses it.
    BadReport,
    /// An instance reports a gap only after two later runs of its own.
    LateReport,
    /// Two runs of a job were alive at once. An ended session excuses it, and so does lost data, except on a quorum.
    Overlap,
    /// An older tick began after a newer one. Lost data excuses it.
    OutOfOrder,
    /// A log lacks an end, a job never ran, or the rules had nothing to check.
    Incomplete,
}

/// What the rules apply to. A history that lacks one of these proves nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Case {
    Successes,
    SuccessesInFaults,
    GracePeriods,
    DueTimes,
    DueTimesWithoutRun,
}

/// An exception that the manual makes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Excuse {
    LostData,
    EndedSession,
    LockGone,
    LateRecord,
    StartWithoutWork,
    RanAfterReport,
}

#[derive(Default)]
pub(super) struct Verdict {
    pub(super) violations: BTreeMap<Rule, Vec<String>>,
    pub(super) checked: BTreeMap<Case, usize>,
    pub(super) excused: BTreeMap<Excuse, usize>,
}

impl Verdict {
    fn fail(&mut self, rule: Rule, details: String) {
        self.violations.entry(rule).or_default().push(details);
    }

    /// Fails unless one of the excuses applies. Returns whether one did.
    fn fail_unless(&mut self, excuses: &[(Excuse, bool)], rule: Rule, details: String) -> bool {
        let excuse = excuses.iter().find(|(_, applies)| *applies);
        match excuse {
            Some((excuse, _)) => *self.excused.entry(*excuse).or_default() += 1,
            None => self.fail(rule, details),
        }
        excuse.is_some()
    }

    fn count(&mut self, case: Case) {
        *self.checked.entry(case).or_default() += 1;
    }
}

pub(super) fn check(history: &History) -> Verdict {
    let mut verdict = Verdict::default();
    for run in &history.runs {
        let Some(ended) = &run.ended else {
            verdict.fail(Rule::Incomplete, format!("{run} has no `ended`"));
            continue;
        };
        ends::check(history, run, ended, &mut verdict);
        grace::check(history, run, ended, &mut verdict);
    }
    due_times::check(history, &mut verdict);

    for job in JOBS {
        order::check(history, job, &mut verdict);
        if history.runs_of(job).next().is_none() {
            verdict.fail(Rule::Incomplete, format!("'{}' never ran", job.name));
        }
    }
    for case in [Case::SuccessesInFaults, Case::GracePeriods, Case::DueTimesWithoutRun] {
        if !verdict.checked.contains_key(&case) {
            verdict.fail(Rule::Incomplete, format!("there were no {case:?} to check"));
        }
    }
    verdict
}
