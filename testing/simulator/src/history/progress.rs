//! The checkers for what must happen in the end. Each returns one message for each violation.

use std::collections::BTreeMap;
use std::time::Duration;

use super::calls::{Call, Calls};
use super::safety::{drift, holds};
use super::{Answer, Event, Fault, Mode};

pub(super) fn losses(calls: &Calls<'_>) -> Vec<String> {
    let is_unexplained = |call: &&Call<'_>| {
        let causes: Vec<_> = calls.causes(call.process, call.ended, call.ended).collect();
        let should_have_survived = |lease: Duration| {
            let recent = || causes.iter().filter(|fault| fault.to + lease >= call.ended);
            let (from, to) = (recent().map(|fault| fault.from).min(), recent().map(|fault| fault.to).max());
            // The first lease after a hand-off can be too short for a second renewal.
            call.ended - call.answered > lease / 2
                && causes.iter().all(|fault| matches!(fault.kind, Fault::Message | Fault::Unreachable))
                && from.zip(to).is_none_or(|(from, to)| to - from <= lease / 8)
        };
        causes.is_empty() || calls.guarantees.lease.is_some_and(should_have_survived)
    };
    let lost = calls.all().filter(|call| call.is_lost && !was_outraced(calls, call)).filter(is_unexplained);
    lost.map(|call| format!("{call} lost its lock at {:?} without sufficient cause", call.ended)).collect()
}

/// On a store, a lease of a few round trips has no room for a renewal that keeps losing races.
fn was_outraced(calls: &Calls<'_>, call: &Call<'_>) -> bool {
    let last_lease = call.ended.saturating_sub(calls.guarantees.lease.unwrap_or_default())..call.ended;
    let races = calls.history.entries.iter().filter(|entry| {
        matches!(&entry.event, Event::LostRace(lock) if lock == call.lock)
            && entry.process == Some(call.process)
            && last_lease.contains(&entry.at)
    });
    races.count() >= 3
}

pub(super) fn served(calls: &Calls<'_>) -> Vec<String> {
    let guarantees = calls.guarantees;
    let may_fail = |call: &Call<'_>| {
        // A wait in which no server had time to answer ends as unavailable.
        let is_too_short = call.limit.is_some_and(|limit| {
            !limit.is_zero() && limit < guarantees.cleanup && call.answered - call.begun >= limit - drift(limit)
        });
        let needs_session_now = call.limit.is_some() || matches!(call.mode, Mode::Job { .. });
        is_too_short
            || (guarantees.may_run_out_of_sessions && needs_session_now)
            || calls.causes(call.process, call.begun, call.answered).next().is_some()
    };
    let check = |call: &Call<'_>| match call.answer {
        None => Some(format!("{call} never returned")),
        Some(Answer::Failed(error)) if !may_fail(call) => Some(format!("{call} failed without a fault: {error}")),
        _ => None,
    };
    calls.all().filter(|call| call.mode != Mode::Leader).filter_map(check).collect()
}

pub(super) fn leader(calls: &Calls<'_>) -> Vec<String> {
    let healed = calls.faults.iter().map(|fault| fault.to).max().unwrap_or_default();
    let mut found = Vec::new();
    for (lock, campaigns) in calls.by_lock.iter().filter(|(_, calls)| calls[0].mode == Mode::Leader) {
        for campaign in campaigns {
            if let Some(Answer::Failed(error)) = campaign.answer {
                found.push(format!("{campaign} stopped campaigning: {error}"));
            }
        }
        // The time from which the election should have been without faults and without a leader.
        let terms = campaigns.iter().filter(|campaign| campaign.is_acquired());
        let vacant_from = terms.map(|term| term.ended).fold(healed, Ord::max);
        let history_end = calls.history.entries.last().map(|entry| entry.at).unwrap_or_default();
        let has_waited_in_vain = |campaign: &Call<'_>| {
            campaign.answered.min(history_end).saturating_sub(campaign.begun.max(vacant_from))
                > calls.guarantees.recovery
        };
        if campaigns.iter().any(has_waited_in_vain) {
            found.push(format!("'{lock}' had candidates, but no leader after {vacant_from:?}"));
        }
    }
    found
}

pub(super) fn leftovers(calls: &Calls<'_>) -> Vec<String> {
    let mut found = Vec::new();
    for entry in &calls.history.entries {
        if let Event::Found(lock) = &entry.event
            && !calls.occupying(lock, entry.at, entry.at).any(|call| entry.process.is_none_or(|p| p == call.process))
        {
            let holder = entry.process.map_or("somebody".to_owned(), |process| format!("p{process}"));
            found.push(format!("{holder} still held '{lock}' at {:?}", entry.at));
        }
    }
    found
}

pub(super) fn ticks(calls: &Calls<'_>) -> Vec<String> {
    calls.by_lock.values().flat_map(|job| [doubled_ticks(calls, job), missed_ticks(calls, job)]).flatten().collect()
}

/// A process that comes later than the interval may run the job again, and so may any process after a lost record. Two
/// processes may also both start it if the server ends the hold of one before that has recorded its start: the
/// guarantees allow two holders until it learns of its loss, and both may read the record before either writes it.
fn doubled_ticks(calls: &Calls<'_>, job: &[Call<'_>]) -> Vec<String> {
    let check = |runs: &[&Call<'_>]| {
        let (first, second) = (runs[0], runs[1]);
        let Mode::Job { at_least, .. } = second.mode else { return None };
        let (from, to) = (first.begun.min(second.begun), second.answered);
        let is_record_lost =
            calls.faults.iter().any(|fault| fault.kind == Fault::RecordsLost && fault.from <= to && fault.to >= from);
        let was_revoked = |run: &&Call<'_>| {
            let mut causes = calls.causes(run.process, run.begun, run.answered);
            causes.any(|fault| fault.kind == Fault::Revoked && fault.from >= run.begun)
        };
        (to - from < at_least && !is_record_lost && !runs.iter().any(was_revoked))
            .then(|| format!("{second} ran within the interval of {first}"))
    };
    holds(job).windows(2).filter_map(check).collect()
}

/// A tick may be skipped everywhere if its winner crashed, or if another tick is still running or ran recently.
/// If the record is lost just as a run ends, the write of that end starts the interval.
fn missed_ticks(calls: &Calls<'_>, job: &[Call<'_>]) -> Vec<String> {
    let mut ticks: BTreeMap<u64, Vec<&Call<'_>>> = BTreeMap::new();
    for call in job {
        if let Mode::Job { tick, .. } = call.mode {
            ticks.entry(tick).or_default().push(call);
        }
    }
    ticks.retain(|_, attempts| attempts.iter().all(|attempt| attempt.answer == Some(&Answer::Contended)));
    let mut found = Vec::new();
    for (tick, attempts) in ticks {
        let (from, to) = (attempts[0].begun, attempts.iter().map(|attempt| attempt.answered).max().unwrap_or_default());
        let is_in_the_way = |other: &Call<'_>| match other.mode {
            Mode::Job { tick: other_tick, .. } if other_tick == tick => false,
            Mode::Job { at_least, .. } if other.answer != Some(&Answer::Contended) => {
                let is_record_lost = calls.faults.iter().any(|fault| {
                    fault.kind == Fault::RecordsLost && (other.answered..other.occupies_until).contains(&fault.from)
                });
                let start = if is_record_lost && other.is_acquired() { other.occupies_until } else { other.answered };
                other.occupies_until.max(start.saturating_add(at_least)) >= from
            }
            _ => other.occupies_until >= from,
        };
        if !job.iter().any(|other| other.begun <= to && is_in_the_way(other)) {
            found.push(format!("every process skipped the tick of {} without an error", attempts[0]));
        }
    }
    found
}
