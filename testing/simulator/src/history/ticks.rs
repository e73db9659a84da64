//! The checkers for jobs: each tick runs once. Each returns one message for each violation.
//!
//! A job with an interval of zero names its ticks. Neither a late start nor another tick excuses such a job.
//! A plain hold excuses no skip, because a winner that dies before its start looks the same.

use std::collections::BTreeMap;
use std::time::Duration;

use super::calls::{Call, Calls};
use super::safety::{drift, holds};
use super::{Answer, Fault, Mode};

/// After its first error, a job that may have won keeps trying for its lease, and at least for this time.
pub(super) const SHORTEST_RETRY_PERIOD: Duration = Duration::from_secs(5);
/// Sessions have no lease.
pub(super) const SESSION_RETRY_PERIOD: Duration = Duration::from_secs(30);

/// Finds the ticks that ran twice, or that ran nowhere although no process got an error.
pub(super) fn ticks(calls: &Calls<'_>) -> Vec<String> {
    let mut found = Vec::new();
    for job in calls.by_lock.values() {
        found.extend(doubled_ticks(calls, job));
        for attempts in missed_ticks(calls, job) {
            if attempts.iter().all(|attempt| attempt.error().is_none()) {
                found.push(format!("every process skipped the tick of {} without an error", attempts[0]));
            }
        }
    }
    found
}

/// Finds the ticks that ran nowhere, and that some process gave up with an error.
pub(super) fn retries(calls: &Calls<'_>) -> Vec<String> {
    let describe = |call: &Call<'_>| call.error().map(|error| format!("the tick of {call} ran nowhere: {error}"));
    let missed = calls.by_lock.values().flat_map(|job| missed_ticks(calls, job));
    let unexcused = missed.filter(|attempts| !attempts.iter().any(|attempt| is_overtaken_winner(calls, attempt)));
    unexcused.filter_map(|attempts| attempts.into_iter().find_map(describe)).collect()
}

/// A winner whose faults last until the next run has begun must fail, because it would start within that interval.
fn is_overtaken_winner(calls: &Calls<'_>, call: &Call<'_>) -> bool {
    let is_next_run = |other: &Call<'_>| {
        let from = other.begun.saturating_sub(calls.repair(call));
        other.is_acquired()
            && (call.begun..call.answered).contains(&other.begun)
            && calls.faults_during(call.process, from, other.answered).next().is_some()
    };
    call.error().is_some()
        && named_tick(call).is_none()
        && has_won(calls, call) == Some(true)
        && calls.by_lock[call.lock].iter().any(is_next_run)
}

/// A process that comes later than the interval may run the job again, and so may any process after a lost record. Two
/// processes may also both start it if the server ends the hold of one before that has recorded its start: the
/// guarantees allow two holders until it learns of its loss, and both may read the record before either writes it.
fn doubled_ticks(calls: &Calls<'_>, job: &[Call<'_>]) -> Vec<String> {
    let check = |runs: &[&Call<'_>]| {
        let (first, second) = (runs[0], runs[1]);
        let Mode::Job { at_least, .. } = second.mode else { return None };
        let (from, to) = (first.begun.min(second.begun), second.answered);
        let is_record_lost = calls.are_records_lost(from, to);
        let was_revoked = |run: &&Call<'_>| {
            let mut faults = calls.faults_during(run.process, run.begun, run.answered);
            faults.any(|fault| fault.kind == Fault::Revoked && fault.from >= run.begun)
        };
        let is_repeated = if at_least.is_zero() { first.mode == second.mode } else { to - from < at_least };
        (is_repeated && !is_record_lost && !runs.iter().any(was_revoked))
            .then(|| format!("{second} repeated the run of {first}"))
    };
    let mut runs = holds(job);
    runs.retain(|run| run.is_job());
    runs.sort_by_key(|run| named_tick(run));
    runs.windows(2).filter_map(check).collect()
}

fn named_tick(call: &Call<'_>) -> Option<u64> {
    if let Mode::Job { tick, at_least: Duration::ZERO } = call.mode { Some(tick) } else { None }
}

/// Returns the attempts of each tick that ran nowhere, and has no excuse.
fn missed_ticks<'a, 'b>(calls: &Calls<'_>, job: &'a [Call<'b>]) -> Vec<Vec<&'a Call<'b>>> {
    let mut ticks: BTreeMap<u64, Vec<&Call<'_>>> = BTreeMap::new();
    for call in job {
        if let Mode::Job { tick, .. } = call.mode {
            ticks.entry(tick).or_default().push(call);
        }
    }
    ticks.retain(|_, attempts| {
        if attempts.iter().any(|attempt| attempt.is_acquired() || is_stopped_winner(calls, attempt)) {
            return false;
        }
        // A process may fail at once if it was granted nothing, because nobody has skipped for it.
        let mut unserved = attempts.iter().filter(|call| call.is_contended() || has_won(calls, call) == Some(true));
        unserved.any(|call| {
            named_tick(call).is_some() && call.is_contended()
                || !job.iter().any(|other| other.mode != call.mode && is_in_the_way(calls, other, call))
        })
    });
    ticks.into_values().collect()
}

/// Returns whether the server granted the lock to this attempt or queued it, if the history shows that.
fn has_won(calls: &Calls<'_>, call: &Call<'_>) -> Option<bool> {
    calls.server.had_claim(call.lock, call.process, call.begun, call.answered)
}

/// Returns whether a winner crashed, was paused, lost its record, or met faults for as long as it had to retry.
fn is_stopped_winner(calls: &Calls<'_>, call: &Call<'_>) -> bool {
    let faults = || calls.faults_during(call.process, call.begun, call.answered);
    let is_stopped = call.answer == Some(&Answer::Cancelled)
        || faults().any(|fault| matches!(fault.kind, Fault::Paused | Fault::RecordsLost));
    let period = call.lease.unwrap_or(SESSION_RETRY_PERIOD).max(SHORTEST_RETRY_PERIOD);
    let is_outlasted = faults().next().is_some_and(|first| {
        let retries_end = first.from.max(call.begun) + period - drift(period);
        call.answered >= retries_end && faults().any(|fault| fault.to + calls.repair(call) >= retries_end)
    });
    // The last request of a process can arrive after its end.
    let has_won = calls.server.had_claim(call.lock, call.process, call.begun, call.occupies_until);
    !call.is_contended() && has_won != Some(false) && (is_stopped || is_outlasted)
}

/// Returns whether the attempt of another tick still had the lock, or had started the interval.
fn is_in_the_way(calls: &Calls<'_>, other: &Call<'_>, call: &Call<'_>) -> bool {
    if call.is_contended() && !other.is_job() {
        return false;
    }
    let at_least = if let Mode::Job { at_least, .. } = other.mode { at_least } else { Duration::ZERO };
    let may_have_started = other.is_acquired() || is_stopped_winner(calls, other);
    // If the record is lost just as a run ends, the write of that end starts the interval.
    let mut later_faults = calls.faults_during(other.process, other.answered, other.occupies_until);
    let is_record_lost = later_faults.any(|fault| fault.kind == Fault::RecordsLost);
    let start = if is_record_lost || !other.is_acquired() { other.occupies_until } else { other.answered };
    let has_lock = other.occupies_until >= call.begun
        && calls.server.had_claim(call.lock, other.process, call.begun, call.answered).unwrap_or(may_have_started);
    other.begun <= call.answered && (has_lock || (may_have_started && start.saturating_add(at_least) >= call.begun))
}
