//! While the lock is held, all processes of a job get the grace period, and no more.

use super::{Case, Excuse, Rule, Verdict};
use crate::fleet::history::{Entry, History, Run, SLACK};
use crate::fleet::jobs::{AT_MOST, GRACE, Kind};

/// KILL comes 0.25 s before the end of the grace period, and a stubborn job writes a line every 0.25 s.
const UNSEEN_GRACE: f64 = 0.5;
/// Less than what a job that cleans up leaves of its grace period.
const MAX_RELEASE_TIME: f64 = 3.0;

pub(super) fn check(history: &History, run: &Run, ended: &Entry, verdict: &mut Verdict) {
    let last = run.last_step();
    let age = last.at - run.began();
    if run.job.kind == Kind::Overruns && age > AT_MOST {
        verdict.fail(Rule::LateKill, format!("{run} was alive after {age:.2} s"));
    }
    if last.at > ended.at {
        verdict.fail(Rule::BadRelease, format!("{run} wrote `{}` after its release", last.event));
    }

    // After any other loss, the lock may be free already.
    let Some(lost) = run.lost.as_ref().filter(|lost| matches!(&*lost.reason, "hold_limit" | "expired")) else { return };
    let has_had_its_time = match last.event.as_str() {
        // No script was running.
        "done" | "half" => return,
        "cleaned" => true,
        "alive" => last.at - lost.at >= GRACE - UNSEEN_GRACE - SLACK,
        _ => false,
    };
    verdict.count(Case::GracePeriods);
    if !has_had_its_time {
        // A loss during the grace period is not logged again.
        let killed = ended.at.min(lost.at.max(last.at) + SLACK);
        let excuses = [
            (Excuse::LostData, history.has_lost_data(run.began(), killed)),
            (Excuse::EndedSession, history.may_have_lost_session(run, killed)),
        ];
        verdict.fail_unless(
            &excuses,
            Rule::NoGrace,
            format!("{run} was killed after `{}` ({})", last.event, lost.reason),
        );
        return;
    }

    let delay = ended.at - last.at;
    if delay > MAX_RELEASE_TIME && !history.is_disturbed(&run.instance, run.began(), ended.at) {
        verdict.fail(Rule::BadRelease, format!("{run} kept its lock for {delay:.1} s after its end"));
    }
}
