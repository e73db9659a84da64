//! Enforces the timeout of a wait. While the wait lasts, the timer also sends *probes*: extra attempts that distinguish
//! contention from an outage.
//!
//! A waiter in a server's queue hears nothing until its turn comes, so a silent server looks just like a long hold. A
//! refusal is therefore evidence of a holder only for a while, and a long wait sends a *last probe* before its end.
//! A backend that gets signs of life during its wait needs none. That matters on sessions, where a probe takes a second
//! connection.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use crate::backend::{BackendError, Cause};
use crate::calls::budget::behind_own_requests;
use crate::clock::{Sleep, Time};
use crate::engine::{LockQueue, Wait};
use crate::{Error, Result};

/// The first probe is sent after a quarter of the timeout or after this delay, whichever is shorter. A probe is a real
/// attempt and can briefly take a permit, so it shouldn't be sent needlessly. The delay gives a slow server time to
/// answer the original attempt.
const MAX_FIRST_PROBE_DELAY: Duration = Duration::from_secs(1);
/// Extra time for a late reply. Without it, a very short wait on a busy machine would report an outage instead of
/// contention.
pub(crate) const GRACE: Duration = Duration::from_millis(20);
/// A line that moves has at most this many round trips between two grants. On a store, it needs a read and two writes.
const ROUND_TRIPS_PER_GRANT: u32 = 4;
/// A probe may need a session of its own, and a login takes up to this many round trips.
const ROUND_TRIPS_PER_LOGIN: u32 = 8;
/// A refusal that is this recent makes the last probe needless. Waiters that poll always have one, by default.
const RECENT_REFUSAL: Duration = Duration::from_millis(500);

impl LockQueue {
    /// Returns the time that the last probe of a wait gets for its answer.
    fn last_probe_time(&self) -> Duration {
        self.spec.operation_timeout().saturating_add(self.engine.pace.round_trip() * ROUND_TRIPS_PER_LOGIN)
    }

    /// Returns for how long a refusal shows that the lock is held.
    pub(crate) fn evidence_lifetime(&self) -> Duration {
        // A local backend can't fall silent.
        if self.engine.adapter.has_outages {
            self.last_probe_time().saturating_add(RECENT_REFUSAL)
        } else {
            Duration::MAX
        }
    }

    /// Returns whether a wait from `since` until `ends` has met a rival that still counts at its end.
    pub(crate) fn has_recent_rival(&self, since: Time, ends: Time) -> bool {
        self.contention().is_contended_since(since.max(ends.before(self.evidence_lifetime())))
    }
}

/// What a wait has learned from the backend so far.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Evidence {
    /// The backend has not had a chance to answer yet.
    Nothing,
    /// An attempt has been started, but has not shown that the lock is held.
    Asked,
    /// The lock was found to be held.
    Contended,
}

/// The timer of one wait.
pub(crate) struct TimeLimit {
    limit: Duration,
    since: Time,
    pub(crate) ends: Time,
    grace_ends: Time,
    /// Fires for each probe and at the timeout.
    timer: Sleep,
    probe_interval: Duration,
    evidence: Evidence,
    /// A rival explains the timeout only if it was seen at this time or later.
    evidence_counts_from: Time,
    /// When the last probe is due, or [`Time::NEVER`] if the wait needs none any more.
    last_probe: Time,
}

impl TimeLimit {
    /// Creates a timer that counts from `started`. A wait without a timeout also sends probes, because it can outlast
    /// an outage only if it has already found the lock to be held. The probes count from `admitted`.
    pub(crate) fn new(lock_queue: &LockQueue, wait: Wait, started: Time, admitted: Time, evidence: Evidence) -> Self {
        let clock = lock_queue.engine.clock.clone();
        let (limit, since) = match wait {
            Wait::For(limit) => (limit, started),
            Wait::No | Wait::Forever => (Duration::MAX, clock.now()),
        };
        let ends = since.after(limit);
        let probe_interval = (limit / 4).min(MAX_FIRST_PROBE_DELAY);
        let first_probe = since.max(admitted).after(probe_interval).min(ends);
        let first_alarm = if evidence == Evidence::Contended { ends } else { first_probe };

        let expires = ends != Time::NEVER && limit > lock_queue.evidence_lifetime();
        let evidence_counts_from = if expires { ends.before(lock_queue.evidence_lifetime()) } else { since };
        let last_probe = if expires { ends.before(lock_queue.last_probe_time()) } else { Time::NEVER };

        let timer = Sleep::until(clock, first_alarm.min(last_probe));
        let grace_ends = ends.after(GRACE);
        Self { limit, since, ends, grace_ends, timer, probe_interval, evidence, evidence_counts_from, last_probe }
    }

    /// Returns whether a rival has been seen, or the wait behind it has been alive, late enough to explain the timeout.
    fn has_recent_evidence(&self, lock_queue: &LockQueue) -> bool {
        let contention = lock_queue.contention();
        contention.is_contended_since(self.evidence_counts_from)
            || contention.wait().is_some_and(|wait| wait.sign_of_life_due > self.evidence_counts_from)
    }

    /// Returns the result of a wait that has met a rival, and has reached its timeout.
    fn end_behind_rival(&self, lock_queue: &LockQueue) -> Result<()> {
        if self.has_recent_evidence(lock_queue) {
            return Ok(());
        }

        // The last probe has shown no rival. But a server that is alive would have told the waiter of its turn.
        let failure = lock_queue.contention().failure_since(self.evidence_counts_from);
        let is_server_alive = match &failure {
            Some(error) if error.is_outage() => {
                matches!(error.known_cause(), Some(Cause::PoolFull | Cause::Unsettled | Cause::Crowded))
            }
            Some(_) => true,
            // The probe may still stand in line behind other requests.
            None => lock_queue.admission().is_answering(),
        };
        if is_server_alive {
            return Ok(());
        }
        let error = Error::unanswered("the backend has stopped answering during the wait, so the lock may be free")
            .with_advice("check that it is running and reachable");
        Err(lock_queue.add_context(failure.filter(|failure| !failure.is_silent()).unwrap_or(error)))
    }

    /// Returns the error for a wait that timed out with no evidence of contention.
    fn no_answer(&self, lock_queue: &LockQueue) -> Error {
        let contention = lock_queue.contention();
        let bottleneck = || {
            let of_wait = contention.wait().and_then(|wait| wait.call.queue_error());
            of_wait.or_else(|| lock_queue.admission().bottleneck(self.since))
        };
        // A read-only server that has not ended the wait is a failover in progress.
        let as_outage = |error: Error| if error.is_read_only() { error.into_outage() } else { error };
        let error = match self.recent_grant(lock_queue) {
            // A failure before that grant is over.
            Some(granted) => contention.failure_since(granted).or_else(|| Some(behind_own_requests().into_timeout())),
            None => contention.failure_since(self.since).or_else(|| bottleneck().map(Error::into_timeout)),
        };
        lock_queue.add_context(error.map_or_else(|| no_answer_in_wait(self.limit), as_outage))
    }

    /// Returns when the server last granted the lock to another caller of this process, if that shows that it answers.
    /// A grant early in the wait doesn't.
    fn recent_grant(&self, lock_queue: &LockQueue) -> Option<Time> {
        let LockQueue { engine, spec, .. } = lock_queue;
        let granted = lock_queue.contention().last_grant();
        let usual_gap = engine.pace.round_trip() * ROUND_TRIPS_PER_GRANT;
        let longest_silence = usual_gap.max(self.limit.min(spec.operation_timeout()) / 2);
        (granted > self.since && engine.clock.now().since(granted) <= longest_silence).then_some(granted)
    }

    fn update_evidence(&mut self, lock_queue: &LockQueue) {
        // The last refusal says nothing if the waiters' attempt has been unable to ask for long.
        let is_stuck = || lock_queue.contention().wait().is_some_and(|wait| wait.call.is_stuck_in_line());
        if lock_queue.contention().is_contended_since(self.since) && !is_stuck() {
            self.evidence = Evidence::Contended;
        } else if self.evidence == Evidence::Contended {
            // The wait at the backend has failed since, and the holder may be long gone.
            self.evidence = Evidence::Asked;
        }
    }

    /// Returns the end of a wait that wasn't polled at its timeout.
    pub(super) fn expired(&mut self, lock_queue: &LockQueue) -> Result<()> {
        self.update_evidence(lock_queue);
        match self.evidence {
            Evidence::Contended => self.end_behind_rival(lock_queue),
            Evidence::Nothing | Evidence::Asked => Err(self.no_answer(lock_queue)),
        }
    }

    /// Resolves at the timeout: to `Ok` if the lock was found to be held, and to an error otherwise.
    pub(crate) fn poll(&mut self, lock_queue: &Arc<LockQueue>, cx: &mut Context<'_>) -> Poll<Result<()>> {
        let clock = &lock_queue.engine.clock;
        loop {
            std::task::ready!(Pin::new(&mut self.timer).poll(cx));
            let now = clock.now();
            self.update_evidence(lock_queue);
            if now >= self.last_probe {
                self.last_probe = Time::NEVER;
                if now < self.ends && !self.has_recent_evidence(lock_queue) {
                    lock_queue.probe_in_background();
                }
            }

            // End the wait, or choose when to look again.
            let next = match self.evidence {
                Evidence::Contended if now >= self.ends => return Poll::Ready(self.end_behind_rival(lock_queue)),
                Evidence::Contended => self.ends,
                // The time for a probe has passed unnoticed, because the limit is tiny or the executor was busy.
                Evidence::Nothing if now >= self.ends => {
                    lock_queue.probe_in_background();
                    self.evidence = Evidence::Asked;
                    self.grace_ends = now.after(GRACE);
                    self.grace_ends
                }
                Evidence::Asked if now >= self.grace_ends => {
                    return Poll::Ready(Err(self.no_answer(lock_queue)));
                }
                Evidence::Asked if now >= self.ends => self.grace_ends,
                Evidence::Nothing | Evidence::Asked => {
                    self.evidence = Evidence::Asked;
                    // A probe could take the lock while other processes have their turn. Leave the attempt to the
                    // acquire task, unless the timeout would come before that task has an answer.
                    let timeout = lock_queue.engine.operation_timeout();
                    if lock_queue.yields_until(&**clock).is_none_or(|until| until.after(timeout) >= self.ends)
                        && !lock_queue.contention().is_racing_since(now.before(self.probe_interval))
                    {
                        lock_queue.probe_in_background();
                    }
                    self.probe_interval *= 2;
                    now.after(self.probe_interval).min(self.ends)
                }
            };
            self.timer = Sleep::until(clock.clone(), next.min(self.last_probe));
        }
    }
}

/// Returns the error for a wait of `limit` that has learned nothing from the backend.
pub(super) fn no_answer_in_wait(limit: Duration) -> Error {
    Error::unanswered(format!("the backend gave no answer within {limit:?}"))
        .with_advice("check that it is running and reachable, or use a longer timeout")
}
