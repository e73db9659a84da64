//! Takes a lock, or waits for it.

use std::time::Duration;

use pilotman_core::backend::{Attempt, AttemptId, Grant, Outcome, next_pause, within};
use pilotman_core::clock::{Sleep, Time};
use pilotman_core::{Primitive, Result};

use crate::lock::{Decision, Draft, Lock};
use crate::record::{Entry, Mode, millis};
use crate::{Object, Store, locked};

/// The pauses of a waiter whose watch has ended without a change.
const WATCH_RETRY: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

/// One attempt, over all its looks at the record.
struct Contender<'a, S: Store> {
    lock: &'a Lock<S>,
    attempt: &'a Attempt,
    id: String,
    lease: Duration,
    began: Time,
    /// The lock's token at the last look. If it changes, somebody else has had a turn.
    last_token: Option<u64>,
    has_lost_a_turn: bool,
    /// When the attempt last wrote its claim.
    claimed: Time,
}

/// Keeps an attempt among the lock's waiters, so that each read reports its rivals.
struct Waiting<'a, S: Store>(&'a Lock<S>, AttemptId);

impl<'a, S: Store> Waiting<'a, S> {
    fn new(lock: &'a Lock<S>, attempt: &Attempt) -> Self {
        locked(&lock.waiters).insert(attempt.id, attempt.spec.target.primitive);
        Self(lock, attempt.id)
    }
}

impl<S: Store> Drop for Waiting<'_, S> {
    fn drop(&mut self) {
        locked(&self.0.waiters).remove(&self.1);
    }
}

/// The result of one look.
enum Look<V> {
    Granted(Grant),
    Taken {
        /// The version that was seen. `None` after a write of the claim.
        version: Option<V>,
        token: u64,
        /// When to look again even if the record doesn't change.
        until: Time,
    },
}

impl<S: Store> Lock<S> {
    pub(crate) async fn try_acquire(&self, attempt: &Attempt) -> Result<Outcome> {
        let _waiting = Waiting::new(self, attempt);
        self.let_others_write().await;
        match Contender::new(self, attempt).look(None, false).await? {
            Look::Granted(grant) => Ok(Outcome::Granted(grant)),
            Look::Taken { until, .. } => {
                // The record has changed since any write of the attempt, so none can still be applied.
                locked(&self.writers).remove(&attempt.id);
                Ok(Outcome::Contended { retry_after: Some(until.since(self.requests.now())) })
            }
        }
    }

    pub(crate) async fn wait(&self, attempt: &Attempt) -> Result<Grant> {
        let _waiting = Waiting::new(self, attempt);
        self.let_others_write().await;
        let environment = self.requests.environment();
        let (shortest, longest) = S::POLL.unwrap_or(WATCH_RETRY);
        let longest = attempt.spec.options.retry.unwrap_or(longest);
        let (mut contender, mut pushed, mut pause) = (Contender::new(self, attempt), None, shortest);
        loop {
            let (version, token, until) = match contender.look(pushed.take(), true).await? {
                Look::Granted(grant) => return Ok(grant),
                Look::Taken { version, token, until } => (version, token, until),
            };
            environment.events.contended(attempt.id);
            contender.last_token = Some(token);
            let Some(version) = version else {
                // The lock will be kept for this waiter, so it should come soon.
                pause = shortest;
                continue;
            };
            if S::POLL.is_none() {
                let (changed, now) = (self.requests.store.changed(&self.key, &version), self.requests.now());
                match within(&environment.clock, until.since(now), changed).await {
                    Some(Ok(Some(object))) => pushed = Some(object),
                    Some(Err(error)) => tracing::debug!(%error, key = self.key, "can't watch the lock; polling it"),
                    Some(Ok(None)) | None => {}
                }
            }
            if pushed.is_none() {
                pause = next_pause(environment.random.next(), pause, shortest, longest);
                Sleep::until(environment.clock.clone(), until.min(self.requests.now().after(pause))).await;
            }
        }
    }
}

impl<'a, S: Store> Contender<'a, S> {
    fn new(lock: &'a Lock<S>, attempt: &'a Attempt) -> Self {
        let (id, lease) = (attempt.id.to_string(), attempt.spec.lease.unwrap_or(S::DEFAULT_LEASE));
        let began = lock.requests.now();
        Self { lock, attempt, id, lease, began, last_token: None, has_lost_a_turn: false, claimed: Time::ZERO }
    }

    /// Takes the lock if there is room. Otherwise a waiter may claim the next turn.
    async fn look(&mut self, pushed: Option<Object<S::Version>>, waits: bool) -> Result<Look<S::Version>> {
        let (lock, attempt) = (self.lock, self.attempt);
        // Of several writes with an unknown outcome, the first one may be the one that was applied.
        let mut first_write = None;
        let mut raced_token = None;
        // The look may wait behind this process's other changes. That is no reason for the engine to probe.
        if waits {
            lock.requests.environment().events.asking(attempt.id);
        }
        let change = |draft: &mut Draft<'_, S::Version>| {
            let granted =
                |token, sent| Look::Granted(Grant { token: Some(token), valid_from: Some(sent), ..Grant::default() });
            if let (Some(sent), Some(hold)) = (first_write, draft.record.hold(&self.id)) {
                return Decision::Keep(granted(hold.token, sent));
            }
            draft.record.remove_expired(draft.now);
            let has_room = draft.record.admits(&self.id, attempt.spec.target.primitive);
            if waits && draft.is_current {
                self.has_lost_a_turn |=
                    raced_token.replace(draft.record.token).is_some_and(|old| old < draft.record.token);
                if !has_room {
                    lock.requests.environment().events.contended(attempt.id);
                }
            }
            let look = if has_room {
                first_write.get_or_insert(draft.now);
                if waits {
                    lock.requests.environment().events.asking(attempt.id);
                }
                draft.record.remove(&self.id);
                let token = draft.record.next_token(draft.store_time);
                let hold = Entry { token, ..self.entry(draft) };
                draft.record.holds.push(hold);
                granted(token, draft.now)
            } else if waits && self.should_claim(draft) {
                self.claimed = draft.now;
                draft.record.next = Some(self.entry(draft));
                Look::Taken { version: None, token: draft.record.token, until: draft.now }
            } else {
                let until =
                    draft.record.entries().map(|entry| entry.expires).fold(self.next_look(draft.now), Time::min);
                return Decision::Keep(Look::Taken {
                    version: draft.version.cloned(),
                    token: draft.record.token,
                    until,
                });
            };
            locked(&lock.writers).insert(attempt.id);
            Decision::Write(look)
        };
        lock.contend(pushed, change).await
    }

    /// A claim costs a write, and makes the holder read before its next one. So only those claim that could starve: a
    /// writer, and a waiter that has seen another go first.
    fn should_claim(&mut self, draft: &Draft<'_, S::Version>) -> bool {
        let record = &draft.record;
        self.has_lost_a_turn |= self.last_token.is_some_and(|token| token != record.token);
        match &record.next {
            _ if record.has_foreign_hold() => false,
            Some(claim) => claim.id == self.id && draft.now >= self.claimed.after(self.lease / 3),
            None if self.attempt.spec.target.primitive == Primitive::Write => true,
            None => self.has_lost_a_turn && draft.now.since(self.began) >= S::TURN,
        }
    }

    /// Returns the latest time for the next look, which renews a claim and makes up for a watch that hangs.
    fn next_look(&self, now: Time) -> Time {
        let renewal = self.claimed.after(self.lease / 3);
        if renewal > now { renewal } else { now.after(self.lease / 2) }
    }

    fn entry(&self, draft: &Draft<'_, S::Version>) -> Entry {
        Entry {
            id: self.id.clone(),
            mode: Mode::of(self.attempt.spec.target.primitive),
            owner: self.lock.requests.environment().process(),
            lease_ms: millis(self.lease),
            renewal: draft.nonce.to_owned(),
            renewed: None,
            since: draft.store_time,
            token: 0,
            expires: Time::NEVER,
            is_foreign: false,
        }
    }
}
