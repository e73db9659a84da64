//! The checkers for the loop of a scheduled job. Each returns one message for each violation.

use std::collections::BTreeSet;
use std::time::Duration;

use super::calls::{Call, Calls};
use super::safety::holds;
use super::{Fault, Mode};

/// Finds the runs that repeat a success, and those that repeat any run of a job without `retry_failed`.
pub(super) fn repeats(calls: &Calls<'_>) -> Vec<String> {
    let mut found = Vec::new();
    for job in calls.by_lock.values() {
        let Mode::Scheduled { retries_failed, .. } = job[0].mode else { continue };
        let runs = holds(job);
        for (index, first) in runs.iter().enumerate() {
            let Some(second) = runs[index + 1..].iter().find(|run| run.due == first.due) else { continue };
            let may_be_retried = retries_failed && may_count_as_failed(calls, first);
            if may_be_retried || may_be_unaware(calls, first, second) {
                continue;
            }
            let run = if first.has_succeeded { "successful run" } else { "run" };
            found.push(format!("{second} repeated the {run} of {first} at {:?}", second.answered));
        }
    }
    found
}

/// Work that has succeeded counts as failed only if its process was stopped or its lock was lost before the release.
fn may_count_as_failed(calls: &Calls<'_>, run: &Call<'_>) -> bool {
    // Only a process that has ended reports no outcome.
    let Some(conclusion) = run.conclusion else { return true };
    let is_cause = |kind, until| match kind {
        Fault::Revoked => true,
        Fault::Paused if until >= run.ended => true,
        _ => conclusion.is_lost,
    };
    let mut faults = calls.faults_during(run.process, run.active_from(), conclusion.at);
    !run.has_succeeded || faults.any(|fault| is_cause(fault.kind, fault.to))
}

/// Returns whether one run may not have seen the start of the other: the record was lost, or there were two holders
/// because the server had ended a hold before its start was recorded.
fn may_be_unaware(calls: &Calls<'_>, first: &Call<'_>, second: &Call<'_>) -> bool {
    let was_revoked = |run: &Call<'_>| {
        let mut faults = calls.faults_during(run.process, run.active_from(), first.answered);
        faults.any(|fault| fault.kind == Fault::Revoked)
    };
    calls.are_records_lost(first.active_from(), second.answered) || was_revoked(first) || was_revoked(second)
}

/// Finds the due times that never ran, and those of a job with `retry_failed` that never succeeded.
///
/// No outage excuses that, because the loop tries until the next due time. The faults must end well before then.
pub(super) fn due_times(calls: &Calls<'_>) -> Vec<String> {
    let mut found = Vec::new();
    for (name, job) in &calls.by_lock {
        let Mode::Scheduled { period, retries_failed } = job[0].mode else { continue };
        for due in attended_due_times(calls, job, period) {
            let mut runs = job.iter().filter(|call| call.due == Some(due) && call.is_acquired());
            if retries_failed {
                if !runs.any(|run| run.has_succeeded) {
                    found.push(format!("the run of '{name}' that was due at {due:?} never succeeded"));
                }
            } else if runs.next().is_none() && !has_winner_ended(calls, job, due, due + period) {
                found.push(format!("the run of '{name}' that was due at {due:?} never began"));
            }
        }
    }
    found
}

/// Returns the due times that some process waited for, and outlived until the next one.
fn attended_due_times(calls: &Calls<'_>, job: &[Call<'_>], period: Duration) -> BTreeSet<Duration> {
    let end = calls.history.entries.last().map(|entry| entry.at).unwrap_or_default();
    let attends = |call: &Call<'_>, due: Duration| {
        call.begun < due && due <= call.ended && !calls.has_exited(call.process, due + period)
    };
    let due_times = (1..).map(|count| period * count).take_while(|due| *due <= end);
    due_times.filter(|due| job.iter().any(|call| attends(call, *due))).collect()
}

/// A process that ends just after it has recorded its start uses up the due time.
fn has_winner_ended(calls: &Calls<'_>, job: &[Call<'_>], from: Duration, to: Duration) -> bool {
    let mut ended = job.iter().filter(|call| call.ended >= from && calls.has_exited(call.process, to));
    ended.any(|call| {
        let claims = calls.server.claims(call.lock, call.process, from, to);
        claims.is_none_or(|mut claims| claims.any(|claim| claim.is_hold))
    })
}
