//! A run is judged at the moment at which its work ends.

use super::{Case, Excuse, Rule, Verdict};
use crate::fleet::history::{Entry, Fault, History, Run, SLACK};
use crate::fleet::jobs::Kind;
use crate::fleet::plan::Harm;

/// For how long an instance tries to record an end where locks have no lease.
const SESSION_RETRY_TIME: f64 = 30.0;

pub(super) fn check(history: &History, run: &Run, ended: &Entry, verdict: &mut Verdict) {
    let last = run.last_step();
    let is_logged_as_success = ended.code == Some(0);
    if last.event != "done" || is_lost_during_work(run, ended) {
        let is_surely_failed = last.event != "done" || run.lost.as_ref().is_some_and(|lost| lost.at < last.at);
        if is_logged_as_success && is_surely_failed {
            verdict.fail(Rule::FalseSuccess, format!("{run} has code 0, but didn't finish under its lock"));
        }
        return;
    }

    verdict.count(Case::Successes);
    if history.is_disturbed(&run.instance, last.at, ended.at) {
        verdict.count(Case::SuccessesInFaults);
    }
    if !is_logged_as_success {
        let reason = run.lost.as_ref().map_or("no loss", |lost| &lost.reason);
        let details = format!("{run} exited with 0, but has code {} ({reason})", ended.code.unwrap_or_default());
        if verdict.fail_unless(&excuses_for_failure(history, run, ended), Rule::SuccessUndone, details) {
            return;
        }
    }
    check_record(history, run, ended, verdict);
    check_repeats(history, run, ended, verdict);
}

/// The job's last line precedes its exit by a moment. Within that, only the instance knows what came first.
fn is_lost_during_work(run: &Run, ended: &Entry) -> bool {
    run.lost.as_ref().is_some_and(|lost| lost.held_ms < ended.duration_ms && lost.at <= run.last_step().at + SLACK)
}

fn excuses_for_failure(history: &History, run: &Run, ended: &Entry) -> Vec<(Excuse, bool)> {
    let Some(lost) = &run.lost else { return Vec::new() };
    let done = run.last_step().at;
    let mut faults = history.faults_of(&run.instance, run.began(), ended.at);
    let Some(lease) = history.backend.lease() else {
        // The unlock follows the record, so the server has accepted that, unless the session broke earlier.
        let is_at_own_unlock = |fault: &Fault| fault.harm == Harm::LostUnlock && fault.until > done;
        let may_lack_record = faults.any(|fault| !is_at_own_unlock(fault) || run.unrecorded.is_some());
        return vec![(Excuse::EndedSession, may_lack_record)];
    };
    let is_gone_within_lease = lost.reason == "gone" && lost.at <= done + lease;
    vec![(Excuse::LockGone, is_gone_within_lease && faults.next().is_some())]
}

/// A warning about the record excuses a repeat, so it must have a reason itself.
fn check_record(history: &History, run: &Run, ended: &Entry, verdict: &mut Verdict) {
    let Some(warned) = run.unrecorded else { return };
    let Some(fault) = history.faults_of(&run.instance, run.began(), warned).next() else {
        verdict.fail(Rule::GaveUp, format!("{run} has no record of its end, without a fault"));
        return;
    };
    let waited = warned - fault.from;
    let gave_up = format!("{run} gave up its record {waited:.1} s into a fault");
    match history.backend.lease() {
        // More than half of a lease is left when a fault begins.
        Some(lease) if waited < lease / 2.0 => {
            let excuses = [(Excuse::LostData, history.has_lost_data(run.began(), warned))];
            verdict.fail_unless(&excuses, Rule::GaveUp, gave_up);
        }
        None if fault.harm == Harm::Restart && fault.from > run.began() && ended.code == Some(0) => {
            verdict.fail(Rule::FalseSuccess, format!("{run} has code 0, but neither its session nor a record"));
        }
        None if waited < SESSION_RETRY_TIME / 2.0 && run.lost.is_none() => verdict.fail(Rule::GaveUp, gave_up),
        _ => {}
    }
}

fn check_repeats(history: &History, run: &Run, ended: &Entry, verdict: &mut Verdict) {
    for again in history.runs_of(run.job).filter(|other| other.tick == run.tick && other.began() > run.began()) {
        let is_elsewhere = again.instance != run.instance;
        let is_delayed = history.is_disturbed(&run.instance, run.began(), ended.at);
        let is_record_late = run.unrecorded.is_some() || is_delayed && again.began() < ended.at + SLACK;
        let excuses = [
            (Excuse::LostData, is_elsewhere && history.has_lost_data(run.began(), again.began())),
            (Excuse::LateRecord, is_elsewhere && is_record_late && run.job.kind == Kind::Retries),
        ];
        verdict.fail_unless(
            &excuses,
            Rule::Repeated,
            format!("{run} exited with 0, and ran again on {}", again.instance),
        );
    }
}
