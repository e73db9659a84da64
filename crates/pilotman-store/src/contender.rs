//! Decides what an attempt does at each look at the record.

use std::sync::atomic::Ordering;
use std::time::Duration;

use pilotman_core::backend::{Attempt, Grant};
use pilotman_core::clock::Time;

use crate::lock::{Decision, Draft, Lock};
use crate::lock_record::{Entry, LockRecord, Mode, Stamp, millis};
use crate::queue::{Claim, GRACE_MS, LAST, MAX_WAITERS};
use crate::{Store, locked};

/// The shortest pause of a waiter in the queue.
const SHORTEST_POLL: Duration = Duration::from_millis(5);

/// One attempt, over all its looks at the record. While it exists, each read of its process reports its rivals.
pub(crate) struct Contender<'a, S: Store> {
    pub(crate) lock: &'a Lock<S>,
    pub(crate) attempt: &'a Attempt,
    pub(crate) waits: bool,
    claim: Claim,
    lease: Duration,
    pub(crate) began: Time,
    /// The lock's token at the last look, and since when it has had that.
    last_token: Option<(u64, Time)>,
    has_lost_a_turn: bool,
    pub(crate) has_looked: bool,
    /// The holds at the last look.
    last_holds: Vec<Entry>,
    /// Holds that were deleted with their record. Their holders work until they notice that.
    deleted_holds: Vec<Entry>,
    /// When the attempt's entry in the queue was last renewed, at the earliest.
    pub(crate) queued: Time,
    /// That entry's renewal at the last look, and the time of that look.
    last_renewal: Option<(String, Time)>,
    /// Whether the attempt is part of a round, and so may write after that round's end.
    is_admitted: bool,
    /// The round after which the attempt began to stand back, and when.
    standing_back: Option<(Option<u32>, Time)>,
    /// Since when only waiters have kept this single attempt out.
    behind_queue: Option<Time>,
    /// Whether the attempt has [compared the store's clocks](crate::clock).
    pub(crate) has_compared_clocks: bool,
    /// The nonce and the time of each write that may have taken the lock.
    pub(crate) writes: Vec<(String, Time)>,
}

/// The result of one look.
pub(crate) enum Look<V> {
    Granted(Grant),
    Taken {
        /// The version to watch.
        version: Option<V>,
        /// When to look again even if the record doesn't change.
        until: Time,
        /// How often to poll, if the lock has a queue.
        interval: Option<Duration>,
        /// About how long the earlier waiters take, if their holds are short.
        spare_time: Duration,
    },
    /// The attempt has written its entry in the queue.
    Queued,
    /// The attempt has neither the lock nor a refusal, and looks again at this time.
    Deferred(Time),
    /// The attempt has written the record after this time of the store, to compare the store's clocks.
    Rewritten(Stamp),
}

impl<'a, S: Store> Contender<'a, S> {
    pub(crate) fn new(lock: &'a Lock<S>, attempt: &'a Attempt, waits: bool) -> Self {
        let claim = Claim::new(attempt.id.to_string(), attempt.spec.target.primitive);
        locked(&lock.claims).insert(attempt.id, (attempt.spec.clone(), claim.clone()));
        let lease = attempt.spec.lease.unwrap_or(S::DEFAULT_LEASE);
        *locked(&lock.lease) = lease;
        Self {
            lock,
            attempt,
            waits,
            claim,
            lease,
            began: lock.requests.now(),
            last_token: None,
            has_lost_a_turn: false,
            has_looked: false,
            last_holds: Vec::new(),
            deleted_holds: Vec::new(),
            queued: Time::ZERO,
            last_renewal: None,
            is_admitted: false,
            standing_back: None,
            behind_queue: None,
            has_compared_clocks: false,
            writes: Vec::new(),
        }
    }

    pub(crate) fn decide(&mut self, draft: &mut Draft<'_, S::Version>) -> Decision<Look<S::Version>> {
        if let Some(hold) = draft.record.hold(&self.claim.id)
            && let Some((_, sent)) = self.writes.iter().find(|(nonce, _)| *nonce == hold.renewal)
        {
            return Decision::Keep(granted(hold.token, *sent));
        }
        if self.must_compare_clocks(draft) {
            let look = Look::Rewritten(draft.store_time);
            return if draft.is_current { Decision::Write(look) } else { Decision::Keep(look) };
        }
        draft.record.remove_expired(draft.now);
        self.deleted_holds.retain(|hold| draft.now < hold.expires);
        if draft.is_current {
            self.observe(draft);
        }
        let has_room = self.claim.fits_beside(draft.record.holds.iter().chain(&self.deleted_holds));
        let decision = if has_room && draft.record.admits(&self.claim) {
            self.take(draft)
        } else if !draft.is_current {
            Decision::Keep(self.taken(draft))
        } else if self.waits {
            self.wait_in_line(draft)
        } else if has_room && self.may_be_behind_the_dead(&draft.record) {
            self.outwait_the_queue(draft)
        } else if draft.record.holds.iter().any(|hold| hold.renewed.is_none())
            && !self.lock.has_asked_for_stamp.swap(true, Ordering::Relaxed)
        {
            // Without a time, no single attempt would ever take over. Kubernetes begins to keep one at this write.
            Decision::Write(self.taken(draft))
        } else {
            Decision::Keep(self.taken(draft))
        };
        if matches!(decision, Decision::Write(_)) {
            locked(&self.lock.writers).insert(self.attempt.id, false);
        }
        decision
    }

    /// Extends the holds that only the time of an answer has ended, or returns that the clocks must be compared first.
    fn must_compare_clocks(&self, draft: &mut Draft<'_, S::Version>) -> bool {
        let clock = &self.lock.requests.store_clock;
        let now = draft.now;
        for hold in draft.record.holds.iter_mut().filter(|hold| !S::HAS_ONE_CLOCK && hold.expires <= now) {
            let ends = hold.proven_end(clock.proven(draft.store_time, now), S::CLOCK_RESOLUTION, now);
            let is_compared = clock.is_distrusted(now) || self.has_compared_clocks && clock.comparison(now).is_some();
            if now < ends && !is_compared {
                return true;
            }
            hold.expires = ends;
        }
        false
    }

    fn observe(&mut self, draft: &Draft<'_, S::Version>) {
        let record = &draft.record;
        // A deleted record may be back already, without its token.
        let is_deleted = draft.version.is_none() || record.token == 0 && self.last_token.is_some_and(|last| last.0 > 0);
        if self.last_token.is_none_or(|(token, _)| token != record.token) {
            self.has_lost_a_turn |= self.last_token.replace((record.token, draft.now)).is_some();
        }
        if !self.waits {
            return;
        }
        if self.claim.ticket == LAST {
            self.claim.ticket = record.new_ticket(draft.store_time);
            locked(&self.lock.claims).insert(self.attempt.id, (self.attempt.spec.clone(), self.claim.clone()));
        }
        if is_deleted {
            self.deleted_holds.extend(self.last_holds.drain(..).filter(|hold| draft.now < hold.expires));
        }
        self.last_holds.clone_from(&record.holds);
    }

    /// Returns whether the waiters for which the lock is kept have yet to show that they are alive. A refusal would make
    /// a job skip although nobody runs it, and taking the lock would let every newcomer jump the queue.
    fn may_be_behind_the_dead(&self, record: &LockRecord) -> bool {
        match self.claim.mode {
            // A writer that waits for other readers keeps this one out.
            Mode::Read if !record.holds.is_empty() => false,
            // Another grant doesn't prove that all permits were in use, but a caller that goes on to wait skips nothing.
            _ => !(self.has_lost_a_turn && (self.claim.limit == 1 || self.attempt.spec.options.will_wait)),
        }
    }

    fn outwait_the_queue(&mut self, draft: &mut Draft<'_, S::Version>) -> Decision<Look<S::Version>> {
        let since = *self.behind_queue.get_or_insert(draft.now);
        let grace = Duration::from_millis(GRACE_MS);
        let ends = since.after(grace.min(self.patience(since)));
        if draft.now < ends {
            return Decision::Keep(Look::Deferred(ends.min(draft.now.after(self.poll_interval(draft.now, 1)))));
        }
        // Nobody has come. Those who are alive get their places back.
        if !self.has_lost_a_turn && draft.now.since(since) >= grace {
            draft.record.queue.clear();
        }
        self.take(draft)
    }

    /// Returns for how long after `since` the attempt may let others go first. A timed wait must not fail for that.
    fn patience(&self, since: Time) -> Duration {
        let Attempt { id, spec, .. } = self.attempt;
        let time_left = self.lock.requests.environment().events.wait_ends(*id).since(since);
        // A wait that breaks a pause makes all others begin it again, so it gives as much as it safely can. The whole
        // limit must cover both the waiters' time and a pause.
        let share = (time_left / 2).min(spec.options.wait_limit.unwrap_or(Duration::MAX) / 4);
        share.min(spec.operation_timeout() * 5)
    }

    fn take(&mut self, draft: &mut Draft<'_, S::Version>) -> Decision<Look<S::Version>> {
        let requests = &self.lock.requests;
        let owner = self.lock.requests.environment().process();
        if draft.record.is_full_for(&owner, requests.round_trip()) {
            return Decision::Keep(Look::Deferred(draft.now.after(draft.traffic.pause)));
        }
        if let Some(until) = self.stands_back_until(draft) {
            return Decision::Defer(Look::Deferred(until));
        }
        if self.waits {
            requests.environment().events.asking(self.attempt.id);
        }
        self.writes.push((draft.nonce.to_owned(), draft.now));
        draft.record.remove(&self.claim.id);
        let token = draft.record.next_token(draft.store_time);
        let hold = Entry { token, owner, ..self.entry(draft) };
        draft.record.holds.push(hold);
        Decision::Write(granted(token, draft.now))
    }

    fn wait_in_line(&mut self, draft: &mut Draft<'_, S::Version>) -> Decision<Look<S::Version>> {
        self.lock.requests.environment().events.contended(self.attempt.id);
        if let Some(entry) = draft.record.queue.iter().find(|waiter| waiter.id == self.claim.id) {
            // Each hand-off renews all entries. Writers that did so as well would keep the record busy.
            if let Some((renewal, seen)) = self.last_renewal.replace((entry.renewal.clone(), draft.now))
                && renewal != entry.renewal
            {
                self.queued = self.queued.max(seen);
            }
            self.is_admitted = false;
            self.standing_back = None;
            if self.claim.mode != Mode::Write || draft.now < self.queued.after(self.lease / 3) {
                return Decision::Keep(self.taken(draft));
            }
            draft.is_renewal = true;
        } else if !self.should_join(draft) {
            return Decision::Keep(self.taken(draft));
        } else if let Some(until) = self.stands_back_until(draft) {
            let pause = draft.traffic.pause;
            return Decision::Keep(Look::Taken { version: None, until, interval: Some(pause), spare_time: pause });
        }
        let entry = self.entry(draft);
        draft.record.enqueue(&self.claim, entry);
        Decision::Write(Look::Queued)
    }

    /// An entry costs a write, and can make the holder lose a race. So only those start a queue that could starve: a
    /// writer, and a waiter that has seen another go first.
    fn should_join(&self, draft: &Draft<'_, S::Version>) -> bool {
        let record = &draft.record;
        let could_starve = self.has_lost_a_turn && draft.now.since(self.began) >= S::TURN;
        let starts_queue =
            self.claim.mode == Mode::Write || could_starve && !self.lock.requests.is_slow_for(self.lease);
        let can_join = record.queue.len() < MAX_WAITERS && !record.has_foreign_hold() && self.deleted_holds.is_empty();
        can_join && (starts_queue || !record.queue.is_empty())
    }

    /// Returns `None` if the [traffic](crate::traffic) lets the attempt write.
    fn stands_back_until(&mut self, draft: &Draft<'_, S::Version>) -> Option<Time> {
        let traffic = draft.traffic;
        let now = draft.now;
        let Some(until) = traffic.closed_until() else {
            self.is_admitted |= draft.is_current;
            return None;
        };
        let (round, since) = *self.standing_back.get_or_insert((traffic.round_number(), now));
        let patience = self.patience(since).min(self.lease / 3);
        self.is_admitted |= round != traffic.round_number() || until > since.after(patience);
        if self.is_admitted { traffic.reserved_until() } else { Some(until) }
    }

    fn taken(&self, draft: &Draft<'_, S::Version>) -> Look<S::Version> {
        let record = &draft.record;
        let now = draft.now;
        let before = record.waiters_before(&self.claim);
        let expiries = record.holds.iter().chain(before).chain(&self.deleted_holds).map(|entry| entry.expires);
        let renewal = (self.claim.mode == Mode::Write).then(|| self.queued.after(self.lease / 3));
        // The last bound makes up for a watch that hangs.
        let until = expiries.chain(renewal).filter(|time| *time > now).fold(now.after(self.lease / 2), Time::min);
        let turns = before.iter().filter(|waiter| waiter.mode != Mode::Read).count() as u32;
        let turns = if self.claim.mode == Mode::Permit { turns / self.claim.limit } else { turns };
        let interval = (!record.queue.is_empty()).then(|| self.poll_interval(now, turns));
        Look::Taken { version: draft.version.cloned(), until, interval, spare_time: self.time_for(turns) }
    }

    /// The lock is idle until the first waiter looks, so that one looks often, unless the holds are long.
    fn poll_interval(&self, now: Time, turns_before: u32) -> Duration {
        let held_for = self.last_token.map_or(Duration::ZERO, |(_, since)| now.since(since));
        (self.shortest_poll() + self.time_for(turns_before)).max(held_for / 32)
    }

    fn time_for(&self, turns: u32) -> Duration {
        self.shortest_poll() * 4 * turns
    }

    fn shortest_poll(&self) -> Duration {
        self.lock.requests.round_trip().max(SHORTEST_POLL)
    }

    /// A waiter has no owner, whose labels could make a full queue too large.
    fn entry(&self, draft: &Draft<'_, S::Version>) -> Entry {
        Entry {
            since: draft.store_time,
            write_ms: self.lock.requests.write_ms(),
            ..Entry::new(self.claim.id.clone(), self.claim.mode, millis(self.lease), draft.nonce)
        }
    }
}

impl<S: Store> Drop for Contender<'_, S> {
    fn drop(&mut self) {
        locked(&self.lock.claims).remove(&self.attempt.id);
    }
}

fn granted<V>(token: u64, sent: Time) -> Look<V> {
    Look::Granted(Grant { token: Some(token), valid_from: Some(sent), ..Grant::default() })
}
