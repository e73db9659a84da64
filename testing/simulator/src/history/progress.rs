//! The checkers for what must happen in the end. Each returns one message for each violation.

use std::ops::Range;
use std::time::Duration;

use pilotman_core::backend::OPERATION_LIMIT;

use super::calls::{Call, Calls};
use super::safety::{LATE, drift};
use super::ticks::{SESSION_RETRY_PERIOD, SHORTEST_RETRY_PERIOD};
use super::{Answer, Event, Fault, Guarantees, Mode};

/// After a refused login, a pool asks for no other one for this long.
const LOGIN_PAUSE: Duration = Duration::from_secs(1);

/// The first lease of a hand-off is renewed after this time.
const FIRST_RENEWAL_DELAY: Duration = Duration::from_millis(100);

pub(super) fn losses(calls: &Calls<'_>) -> Vec<String> {
    let lost = calls.all().filter(|call| call.is_lost && !may_be_lost(calls, call));
    lost.map(|call| format!("{call} lost its lock at {:?} without sufficient cause", call.ended)).collect()
}

/// A hold may be lost if the server ended it, if its holder was paused, or if faults left no time to keep it.
fn may_be_lost(calls: &Calls<'_>, call: &Call<'_>) -> bool {
    let Guarantees { lease, loss_notice, reaction, .. } = calls.guarantees;
    let round_trip = calls.round_trip(call.process);
    // A grant that waits for a late poll may have been lost long before that.
    let lost_from = if call.ended == call.answered { call.decided() } else { call.ended };
    let from = lost_from.saturating_sub(lease.unwrap_or(loss_notice) + round_trip);
    // A renewal is due after a third of the lease. One that fails costs its timeout and a pause.
    let (spare_time, retry_time) = match call.lease {
        Some(lease) => (lease * 2 / 3 - drift(lease) * 2, lease / 6 + lease / 8),
        None => ((loss_notice - reaction) / 2, Duration::ZERO),
    };
    let faults = || calls.faults_during(call.process, from, call.ended);
    // On a store, each lost race costs a read and another write.
    let races = calls.lost_races(call, from);
    let delay: Duration = faults().map(|fault| fault.to - fault.from + retry_time).sum();
    (calls.guarantees.is_overloaded && races >= 3)
        || faults().any(|fault| matches!(fault.kind, Fault::Revoked | Fault::Paused))
        || (!delay.is_zero() && delay + round_trip * (2 * races + 1) >= spare_time)
        || is_lost_in_first_lease(calls, call, retry_time)
}

/// Until its first renewal, a hand-off has a short lease, which may leave no time to repeat a request.
fn is_lost_in_first_lease(calls: &Calls<'_>, call: &Call<'_>, retry_time: Duration) -> bool {
    calls.history.entries.iter().any(|entry| {
        let Event::HandedOff(lock, lease) = &entry.event else { return false };
        // That lease counts from the waiter's last request, which may be a third of it old, or a little more.
        let is_its_end = (entry.at + *lease / 2..=entry.at + *lease).contains(&call.ended);
        let faults = calls.faults_during(call.process, entry.at, call.ended);
        let delay: Duration = faults.map(|fault| fault.to - fault.from + retry_time).sum();
        let renewed = entry.at + FIRST_RENEWAL_DELAY + delay + calls.round_trip(call.process);
        entry.process == Some(call.process)
            && lock == call.lock
            && entry.at <= call.answered
            && is_its_end
            && !delay.is_zero()
            && renewed >= call.ended
    })
}

pub(super) fn served(calls: &Calls<'_>) -> Vec<String> {
    let check = |call: &Call<'_>| match call.answer {
        None => Some(format!("{call} never returned")),
        Some(Answer::Failed(error)) if !may_fail(calls, call, error) => {
            Some(format!("{call} failed without a fault: {error}"))
        }
        _ => None,
    };
    calls.all().filter(|call| call.mode != Mode::Leader).filter_map(check).collect()
}

fn may_fail(calls: &Calls<'_>, call: &Call<'_>, error: &str) -> bool {
    let Guarantees { cleanup, repair, linger, .. } = calls.guarantees;
    let events = |from| calls.events(call.process, from, call.answered);
    // A wait in which no server had time to answer ends as unavailable.
    let is_too_short = call.limit.is_some_and(|limit| {
        let has_lost_a_race = calls.lost_races(call, call.begun.saturating_sub(cleanup)) > 0;
        let needed = if has_lost_a_race { cleanup } else { calls.few_round_trips(call.process) };
        !limit.is_zero() && limit < needed && call.answered - call.begun >= limit - drift(limit)
    });
    // Beyond a lock's capacity, newcomers wait although it has room.
    let is_crowded_out = calls.guarantees.is_overloaded
        && matches!(call.mode, Mode::Read | Mode::Permit(_))
        && call.limit.is_some()
        && error.contains("too many processes");
    let needs_session_now = call.limit.is_some() || call.is_job();
    let pool_before = calls
        .events(call.process, Duration::ZERO, call.begun)
        .filter(|event| matches!(event, Event::PoolFull(_)))
        .last();
    let is_pool_full = pool_before.into_iter().chain(events(call.begun)).any(|event| *event == Event::PoolFull(true));
    let pause_from = call.begun.saturating_sub(LOGIN_PAUSE + drift(LOGIN_PAUSE));
    let mut refusals = calls.refused_logins(call.process, pause_from, call.answered);
    let lacks_connection = refusals.any(|refusal| needs_session_now || !refusal.has_session);
    // A refusal proves nothing until the process's earlier requests are settled or have lapsed.
    let may_be_refused = calls.by_lock[call.lock].iter().any(|other| {
        other.id != call.id
            && calls.server.had_claim(call.lock, other.process, call.begun, call.answered) != Some(false)
    });
    let affected_from = call.active_from().saturating_sub(if may_be_refused { linger } else { repair });
    is_too_short
        || is_crowded_out
        || (needs_session_now && is_pool_full)
        || lacks_connection
        || events(call.begun).any(|event| matches!(event, Event::WaitRejected(message) if error.contains(message)))
        || calls.faults_during(call.process, affected_from, call.answered).next().is_some()
        || is_behind_own_calls(calls, call, error)
        || has_lost_its_time(call, error)
        || is_kept_in_doubt(calls, call, error)
        || is_behind_stalled_holder(calls, call, error)
}

/// A wait may fail if a late poll has left it no time for a request, and its error says so.
fn has_lost_its_time(call: &Call<'_>, error: &str) -> bool {
    let Some(limit) = call.limit.filter(|limit| !limit.is_zero()) else { return false };
    let last_request = (call.begun + limit - drift(limit)).saturating_sub(limit.min(OPERATION_LIMIT));
    let is_late = |span: &Range<Duration>| span.end - span.start > LATE - drift(LATE) && span.end > last_request;
    error.contains("polled late") && call.unpolled.iter().any(is_late)
}

/// A tick is missed after its whole wait, if another process had the lock at the end, and a fault during the wait.
fn is_behind_stalled_holder(calls: &Calls<'_>, call: &Call<'_>, error: &str) -> bool {
    let from = call.active_from();
    let on_lock = &calls.by_lock[call.lock];
    // On sessions, a crashed run looks in progress while anybody holds the lock.
    let last_run = on_lock.iter().filter(|run| run.is_job() && run.is_acquired() && run.answered < from);
    let last_run = last_run.max_by_key(|run| run.answered);
    let follows_crash = last_run.is_some_and(|run| calls.has_exited(run.process, run.occupies_until));
    let without_lease = if follows_crash { Duration::ZERO } else { SESSION_RETRY_PERIOD };
    let wait = call.lease.unwrap_or(without_lease) + SHORTEST_RETRY_PERIOD;
    let end = from + wait - drift(wait);

    let is_stalled_holder = |other: &Call<'_>| {
        let claims = calls.server.claims(call.lock, other.process, end, call.answered);
        claims.into_iter().flatten().any(|claim| claim.is_hold)
            && calls.faults_during(other.process, from, end).next().is_some()
    };
    error.contains("others kept the lock") && call.answered >= end && on_lock.iter().any(is_stalled_holder)
}

/// A call runs out of time if the calls ahead of it in its process need that long.
fn is_behind_own_calls(calls: &Calls<'_>, call: &Call<'_>, error: &str) -> bool {
    let is_ahead = |other: &&Call<'_>| {
        other.process == call.process
            && other.begun < call.begun
            && (call.begun..call.answered).contains(&other.answered)
    };
    let ahead = calls.all().filter(is_ahead).count() as u32;
    // Each needs an attempt and a release.
    let needed = calls.round_trip(call.process) * 2 * ahead.div_ceil(calls.guarantees.requests_at_once);
    error.contains("behind this process's own") && call.waits() && call.limit.is_some_and(|limit| limit <= needed)
}

/// A call that ends beside an attempt may be what has refused it, so the attempt asks again after that call's release.
/// It has the time for one such release, unless that loses a race on a store.
fn is_kept_in_doubt(calls: &Calls<'_>, call: &Call<'_>, error: &str) -> bool {
    let ended = calls.neighbours(call).filter(|other| (call.begun..=call.answered).contains(&other.ended));
    let is_releasing = |other: &Call<'_>| {
        other.ended <= call.answered
            && other.occupies_until >= call.begun
            && calls.lost_races(call, other.ended.max(call.begun)) > 0
    };
    error.contains("may be what holds the lock")
        && !call.waits()
        && (ended.count() >= 2 || calls.neighbours(call).any(is_releasing))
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
