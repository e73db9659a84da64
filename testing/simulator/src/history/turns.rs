//! The checker for starvation: later calls overtake a waiter only for a limited time.
//!
//! A long wait alone proves nothing, because a holder may keep its lock for ever.

use std::time::Duration;

use super::calls::{Call, Calls};

pub(super) fn turns(calls: &Calls<'_>) -> Vec<String> {
    let Some(allowed) = calls.guarantees.overtaking else { return Vec::new() };
    let check = |waiter: &Call<'_>| {
        let is_too_late = |other: &&Call<'_>| other.begun > unhindered_from(calls, waiter, other.answered) + allowed;
        let late = overtakers(calls, waiter).find(is_too_late)?;
        let count = overtakers(calls, waiter).count();
        Some(format!("{waiter} was passed over {count} times, and after more than {allowed:?} by {late}"))
    };
    calls.all().filter(|call| call.waits() && call.is_exclusive()).filter_map(check).collect()
}

/// Returns the calls that began after `waiter`, and got the lock while it waited.
fn overtakers<'a>(calls: &'a Calls<'a>, waiter: &'a Call<'a>) -> impl Iterator<Item = &'a Call<'a>> {
    let on_lock = &calls.by_lock[waiter.lock];
    let later = &on_lock[on_lock.partition_point(|other| other.begun <= waiter.begun)..];
    let during_wait = later.iter().take_while(|other| other.begun < waiter.answered);
    during_wait.filter(|other| other.is_acquired() && other.answered < waiter.answered)
}

/// Returns the time from which neither a fault nor a lack of sessions kept the waiter out of the queue, up to `until`.
fn unhindered_from(calls: &Calls<'_>, waiter: &Call<'_>, until: Duration) -> Duration {
    let faults = calls.faults_during(waiter.process, Duration::ZERO, until);
    let recoveries = faults.map(|fault| fault.to + calls.guarantees.linger);
    let refusals = calls.refused_logins(waiter.process, waiter.begun, until).map(|refusal| refusal.at);
    let times = calls.without_spare.get(&Some(waiter.process)).map_or(&[][..], Vec::as_slice);
    let last_without_spare = times[..times.partition_point(|at| *at <= until)].last().copied();
    recoveries.chain(refusals).chain(last_without_spare).fold(waiter.begun, Ord::max)
}
