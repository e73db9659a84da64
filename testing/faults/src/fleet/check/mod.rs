//! The rules that a fleet's history must keep. The README describes them, and `tests/fleet.rs` breaks each.

mod due_times;
mod ends;
mod grace;
mod order;

use std::collections::BTreeMap;

use super::history::History;
use super::jobs::JOBS;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rule {
    SuccessUndone,
    FalseSuccess,
    Repeated,
    GaveUp,
    NoGrace,
    LateKill,
    BadRelease,
    Vanished,
    FalseMiss,
    ReportedTwice,
    BadReport,
    LateReport,
    Overlap,
    OutOfOrder,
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
