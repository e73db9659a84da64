//! The checkers for what must never happen. Each returns one message for each violation.

use std::collections::BTreeMap;
use std::time::Duration;

use super::calls::{Call, Calls};
use super::{Answer, Event, Fault, Mode};

/// How long after its timeout an acquire may return.
const TIMEOUT_MARGIN: Duration = Duration::from_millis(50);
/// A poll is late if it follows its wakeup by more than this.
pub(super) const LATE: Duration = Duration::from_millis(100);
/// The longest time that `close` may take, apart from a heartbeat on sessions.
const CLOSE_LIMIT: Duration = Duration::from_secs(4);

/// Returns the most by which a process's clock may be wrong over this time.
pub(super) fn drift(time: Duration) -> Duration {
    time / 100
}

/// Returns the holds of one lock in the order in which their callers got them.
pub(super) fn holds<'a, 'b>(calls: &'a [Call<'b>]) -> Vec<&'a Call<'b>> {
    let mut holds: Vec<_> = calls.iter().filter(|call| call.is_acquired()).collect();
    holds.sort_by_key(|hold| hold.answered);
    holds
}

pub(super) fn overlap(calls: &Calls<'_>) -> Vec<String> {
    let mut found = Vec::new();
    for calls in calls.by_lock.values() {
        let mut holders: Vec<&Call<'_>> = Vec::new();
        for hold in holds(calls).into_iter().filter(|hold| hold.is_valid_hold()) {
            holders.retain(|holder| holder.excludes_until > hold.answered);
            let rival = holders.iter().find(|holder| match (holder.mode, hold.mode) {
                (Mode::Permit(_), Mode::Permit(permits)) => holders.len() >= permits as usize,
                (Mode::UpgradeableRead, Mode::UpgradeableRead) => true,
                _ => holder.is_exclusive() || hold.is_exclusive(),
            });
            if let Some(rival) = rival {
                found.push(format!("{hold} got the lock at {:?}, while {rival} held it", hold.answered));
            }
            holders.push(hold);
        }
    }
    found
}

pub(super) fn tokens(calls: &Calls<'_>) -> Vec<String> {
    let mut found = Vec::new();
    for calls in calls.by_lock.values() {
        // The holds that raised the greatest token so far.
        let mut greatest: Vec<(&Call<'_>, u64)> = Vec::new();
        for hold in holds(calls) {
            let Some(&Answer::Acquired(Some(token))) = hold.answer else { continue };
            // Holders that share a lock have an order only if one had the lock before the other asked for it.
            let ordered_before = if hold.is_exclusive() { hold.answered } else { hold.begun };
            let earlier = greatest.iter().rev().find(|(earlier, _)| earlier.answered < ordered_before);
            if let Some((earlier, earlier_token)) = earlier
                && token <= *earlier_token
                && hold.is_valid_hold()
            {
                found.push(format!("{hold} got token {token} after {earlier} got token {earlier_token}"));
            }
            if greatest.last().is_none_or(|(_, greatest)| token > *greatest) {
                greatest.push((hold, token));
            }
        }
    }
    found
}

/// Judges writes by the order of their holds, not by their tokens. Only exclusive holders write.
pub(super) fn fence(calls: &Calls<'_>) -> Vec<String> {
    let mut found = Vec::new();
    let mut newest_writers: BTreeMap<&str, &Call<'_>> = BTreeMap::new();
    for entry in &calls.history.entries {
        match entry.event {
            Event::WriteAccepted(id) => {
                let writer = calls.get(id);
                match newest_writers.get(writer.lock) {
                    Some(newest) if newest.answered > writer.answered => {
                        found.push(format!("a write of {writer} was accepted after a write of {newest}"));
                    }
                    _ if writer.is_valid_hold() => {
                        newest_writers.insert(writer.lock, writer);
                    }
                    _ => {}
                }
            }
            Event::WriteRefused(id) if entry.at < calls.get(id).excludes_until => {
                found.push(format!("a write of {} was refused while it held the lock", calls.get(id)));
            }
            _ => {}
        }
    }
    found
}

/// Returns when a wait must end, given its late polls and pauses that began before `until`. It can't end during one of
/// those, but gets no more time afterwards.
fn wait_deadline(calls: &Calls<'_>, call: &Call<'_>, limit: Duration, until: Duration) -> Duration {
    let pauses = calls.faults_during(call.process, call.begun, until).filter(|fault| fault.kind == Fault::Paused);
    let unpolled = call.unpolled.iter().filter(|span| span.start < until).cloned();
    let mut spans: Vec<_> = pauses.map(|pause| pause.from..pause.to).chain(unpolled).collect();
    spans.sort_by_key(|span| span.start);

    let mut deadline = call.begun + limit + drift(limit) + TIMEOUT_MARGIN;
    for span in spans {
        if span.start <= deadline {
            deadline = deadline.max(span.end + TIMEOUT_MARGIN);
        }
    }
    deadline
}

/// Returns whether a late poll has found a grant that the server made only after the wait should have ended.
fn is_granted_after_expiry(calls: &Calls<'_>, call: &Call<'_>, limit: Duration) -> bool {
    if !call.is_acquired() || call.decided() == call.answered {
        return false;
    }
    let expiry = wait_deadline(calls, call, limit, call.decided());
    let expiry = calls.deadline(call.process, expiry, LATE, |kind| kind == Fault::Paused);
    let claims = calls.server.claims(call.lock, call.process, call.begun, expiry);
    claims.is_some_and(|mut claims| !claims.any(|claim| claim.is_hold))
}

pub(super) fn timeouts(calls: &Calls<'_>) -> Vec<String> {
    let is_pause = |kind| kind == Fault::Paused;
    let mut found = Vec::new();
    for call in calls.all().filter(|call| call.answer.is_some()) {
        let Some(limit) = call.limit.filter(|limit| !limit.is_zero()) else { continue };
        let took = call.answered - call.begun;
        let is_early = call.answer == Some(&Answer::Contended) && took < limit - drift(limit);
        if is_early || call.answered > wait_deadline(calls, call, limit, call.answered) {
            found.push(format!("{call} had a timeout of {limit:?}, and returned after {took:?}"));
        }
        if is_granted_after_expiry(calls, call, limit) {
            found.push(format!("{call} had a timeout of {limit:?}, and took the lock after that without being polled"));
        }
    }
    let close_limit = CLOSE_LIMIT + calls.guarantees.heartbeat;
    let allowed = close_limit + drift(close_limit) + TIMEOUT_MARGIN;
    // `close` goes on while a server answers some of its requests, if only with a lost race.
    let mut last_races = BTreeMap::new();
    for entry in &calls.history.entries {
        match (&entry.event, entry.process) {
            (Event::LostRace(_), Some(process)) => _ = last_races.insert(process, entry.at),
            (&Event::Closed(took), Some(process)) => {
                let from = (entry.at - took).max(last_races.get(&process).copied().unwrap_or_default());
                if entry.at > calls.deadline(process, from, allowed, is_pause) {
                    found.push(format!("p{process} took {took:?} to close"));
                }
            }
            _ => {}
        }
    }
    found
}
