//! Decides what an attempt does at each poll of the record.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use pilotman_core::backend::{Attempt, Grant};
use pilotman_core::clock::Time;

use crate::lock::Lock;
use crate::lock_record::{Entry, LockRecord, Mode, Stamp, millis};
use crate::operation::{Decision, Draft};
use crate::queue::{Claim, GRACE_MS, LAST, MAX_WAITERS};
use crate::{Store, locked};

/// The shortest pause of a waiter in the queue.
const SHORTEST_POLL: Duration = Duration::from_millis(5);

/// One attempt, over all its polls of the record. While it exists, each read of its process reports its rivals.
pub(crate) struct Contender<S: Store> {
    lock: Arc<Lock<S>>,
    pub(crate) attempt: Attempt,
    role: Role,
    claim: Claim,
    lease: Duration,
    pub(crate) began: Time,
    /// The lock's token at the last poll, and since when it has had that.
    last_token: Option<(u64, Time)>,
    /// Whether another attempt has got the lock since the first poll.
    was_overtaken: bool,
    pub(crate) has_polled: bool,
    /// Whether the attempt is part of a [round](crate::traffic), and so may write after that round's end.
    is_admitted: bool,
    /// The round after which the attempt began to yield, and when.
    yielding: Option<(Option<u32>, Time)>,
    /// Whether the attempt has [compared the store's clocks](crate::clock).
    pub(crate) has_compared_clocks: bool,
    /// The nonce and the time of each write that may have taken the lock. They identify the attempt's hold, even after
    /// others have replaced the record's nonce.
    pub(crate) writes: Vec<(String, Time)>,
    /// The nonce of the version that the last of those was to replace.
    replaced_nonce: Option<String>,
}

pub(crate) enum Role {
    /// An attempt that ends if the lock is taken.
    Single {
        /// Since when only waiters have kept it out.
        behind_queue: Option<Time>,
    },
    /// An attempt that goes on until it has the lock, and may join the queue.
    Waiter(Waiter),
}

#[derive(Default)]
pub(crate) struct Waiter {
    /// The holds at the last poll.
    last_holds: Vec<Entry>,
    /// Holds that were deleted with their record. Their holders work until they notice that.
    deleted_holds: Vec<Entry>,
    /// When the attempt's entry in the queue was last renewed, at the earliest.
    queued: Time,
    /// That entry's renewal at the last poll, and the time of that poll.
    last_renewal: Option<(String, Time)>,
}

impl Role {
    pub(crate) fn single() -> Self {
        Self::Single { behind_queue: None }
    }

    pub(crate) fn waiter() -> Self {
        Self::Waiter(Waiter::default())
    }

    /// A single attempt doesn't watch the record for long enough to miss a hold.
    fn deleted_holds(&self) -> &[Entry] {
        match self {
            Self::Single { .. } => &[],
            Self::Waiter(waiter) => &waiter.deleted_holds,
        }
    }

    /// Zero for an attempt that has never been in the queue.
    fn queued(&self) -> Time {
        match self {
            Self::Single { .. } => Time::ZERO,
            Self::Waiter(waiter) => waiter.queued,
        }
    }
}

impl Waiter {
    fn observe_holds(&mut self, holds: &[Entry], was_record_deleted: bool, now: Time) {
        if was_record_deleted {
            self.deleted_holds.extend(self.last_holds.drain(..).filter(|hold| now < hold.expires));
        }
        self.last_holds = holds.to_vec();
    }

    /// Each hand-off renews all entries of the queue. A writer that notices this can skip a renewal of its own, which
    /// would keep the record busy.
    fn observe_own_entry(&mut self, entry: &Entry, now: Time) {
        if let Some((renewal, seen)) = self.last_renewal.replace((entry.renewal.clone(), now))
            && renewal != entry.renewal
        {
            self.queued = self.queued.max(seen);
        }
    }
}

/// The result of one poll.
pub(crate) enum PollOutcome<V> {
    Granted(Grant),
    Taken {
        /// The version to watch.
        version: Option<V>,
        /// When to poll again even if the record doesn't change.
        until: Time,
        /// How often to poll, if the lock has a queue.
        interval: Option<Duration>,
        /// About how long the earlier waiters take, if their holds are short.
        spare_time: Duration,
    },
    /// The attempt has written its entry in the queue.
    Queued,
    /// The attempt has neither the lock nor a refusal, and polls again at this time.
    Deferred(Time),
    /// The attempt has written the record after this time of the store, to compare the store's clocks.
    Rewritten(Stamp),
}

impl<S: Store> Contender<S> {
    pub(crate) fn new(lock: &Arc<Lock<S>>, attempt: &Attempt, role: Role) -> Self {
        let claim = Claim::new(attempt.id.to_string(), attempt.spec.target.primitive);
        lock.own_attempts.set_claim(attempt, &claim);
        let lease = attempt.spec.lease.unwrap_or(lock.requests.settings.default_lease);
        *locked(&lock.lease) = lease;
        Self {
            lock: lock.clone(),
            attempt: attempt.clone(),
            role,
            claim,
            lease,
            began: lock.requests.now(),
            last_token: None,
            was_overtaken: false,
            has_polled: false,
            is_admitted: false,
            yielding: None,
            has_compared_clocks: false,
            writes: Vec::new(),
            replaced_nonce: None,
        }
    }

    pub(crate) fn waits(&self) -> bool {
        matches!(self.role, Role::Waiter(_))
    }

    /// Notes that the waiter's entry has just been written.
    pub(crate) fn note_queued(&mut self) {
        if let Role::Waiter(waiter) = &mut self.role {
            waiter.queued = self.lock.requests.now();
        }
    }

    /// Takes the first of these cases that applies:
    ///
    /// 1. The record has a hold from an earlier write of this attempt, whose reply was lost. That is the grant.
    /// 2. A hold seems to have expired, but the store's clocks must be compared first.
    /// 3. The holders and the earlier waiters leave room, so the attempt takes the lock.
    /// 4. The view may be outdated, so the change has to read the record.
    /// 5. A waiter joins the queue, or keeps its place.
    /// 6. Only waiters keep a single attempt out, and they may be dead. It gives them time to come.
    /// 7. The single attempt is refused.
    pub(crate) fn decide(&mut self, draft: &mut Draft<'_, S::Version>) -> Decision<PollOutcome<S::Version>> {
        if let Some(hold) = draft.record.hold(&self.claim.id)
            && let Some((_, sent)) = self.writes.iter().find(|(nonce, _)| *nonce == hold.renewal)
        {
            return Decision::Keep(granted(hold.token, *sent));
        }
        if self.must_compare_clocks(draft) {
            let outcome = PollOutcome::Rewritten(draft.store_time);
            return if draft.is_current { Decision::Write(outcome) } else { Decision::Keep(outcome) };
        }
        draft.record.remove_expired(draft.now);
        if let Role::Waiter(waiter) = &mut self.role {
            waiter.deleted_holds.retain(|hold| draft.now < hold.expires);
        }
        if draft.is_current {
            self.observe(draft);
        }

        let has_room = self.claim.fits_beside(draft.record.holds.iter().chain(self.role.deleted_holds()));
        let is_behind_queue = has_room && self.may_be_behind_the_dead(&draft.record);
        let decision = if has_room && draft.record.admits(&self.claim) {
            self.take(draft)
        } else if !draft.is_current {
            Decision::Keep(self.taken(draft))
        } else {
            match &mut self.role {
                Role::Waiter(_) => self.wait_in_line(draft),
                Role::Single { behind_queue } if is_behind_queue => {
                    let since = *behind_queue.get_or_insert(draft.now);
                    self.outwait_the_queue(draft, since)
                }
                Role::Single { .. } => self.refuse(draft),
            }
        };
        if matches!(decision, Decision::Write(_)) {
            self.lock.own_attempts.note_write(self.attempt.id);
        }
        decision
    }

    /// A hold can look expired by the time in the store's answer, which may be that of a proxy. It counts as expired only
    /// if a comparison of the clocks backs that, so this gives each such hold the end that is proven.
    ///
    /// Returns `true` instead if a new comparison could end a hold sooner.
    fn must_compare_clocks(&self, draft: &mut Draft<'_, S::Version>) -> bool {
        let clock = &self.lock.requests.store_clock;
        let settings = &self.lock.requests.settings;
        let now = draft.now;
        for hold in draft.record.holds.iter_mut().filter(|hold| !settings.has_one_clock && hold.expires <= now) {
            let ends = hold.proven_end(clock.proven(draft.store_time, now), settings.clock_resolution, now);
            let is_compared = clock.is_distrusted(now) || self.has_compared_clocks && clock.comparison(now).is_some();
            if now < ends && !is_compared {
                return true;
            }
            hold.expires = ends;
        }
        false
    }

    /// Notes what has changed since the last current view. A waiter gets its ticket from the first one.
    fn observe(&mut self, draft: &Draft<'_, S::Version>) {
        let record = &draft.record;
        // A deleted record may be back already, without its token.
        let is_deleted = draft.version.is_none() || record.token == 0 && self.last_token.is_some_and(|last| last.0 > 0);
        if self.last_token.is_none_or(|(token, _)| token != record.token) {
            self.was_overtaken |= self.last_token.replace((record.token, draft.now)).is_some();
        }
        let Role::Waiter(waiter) = &mut self.role else { return };
        if self.claim.ticket == LAST {
            self.claim.ticket = record.new_ticket(draft.store_time);
            self.lock.own_attempts.set_claim(&self.attempt, &self.claim);
        }
        waiter.observe_holds(&record.holds, is_deleted, draft.now);
    }

    /// A single attempt takes over from a dead holder only if the store has dated the hold. Kubernetes begins to do that
    /// at this process's first write, so the first refusal by an undated hold writes the record.
    ///
    /// A refusal also writes if the attempt's own write may still arrive, because nobody would release that hold. The
    /// same version had room for it if it shared that write with a release.
    fn refuse(&self, draft: &Draft<'_, S::Version>) -> Decision<PollOutcome<S::Version>> {
        let has_undated_hold = draft.record.holds.iter().any(|hold| hold.renewed.is_none());
        let may_be_granted_late = self.replaced_nonce.as_ref() == Some(&draft.record.nonce);
        if may_be_granted_late || has_undated_hold && !self.lock.has_asked_for_stamp.swap(true, Ordering::Relaxed) {
            Decision::Write(self.taken(draft))
        } else {
            Decision::Keep(self.taken(draft))
        }
    }

    /// Returns whether the waiters for which the lock is kept have yet to show that they are alive. A refusal would make
    /// a job skip although nobody runs it, and taking the lock would let every newcomer jump the queue.
    fn may_be_behind_the_dead(&self, record: &LockRecord) -> bool {
        match self.claim.mode {
            // A writer that waits for other readers keeps this one out.
            Mode::Read if !record.holds.is_empty() => false,
            // Another grant doesn't prove that all permits were in use, but a caller that goes on to wait skips nothing.
            _ => !(self.was_overtaken && (self.claim.limit == 1 || self.attempt.spec.options.will_wait)),
        }
    }

    fn outwait_the_queue(
        &mut self,
        draft: &mut Draft<'_, S::Version>,
        since: Time,
    ) -> Decision<PollOutcome<S::Version>> {
        let grace = Duration::from_millis(GRACE_MS);
        let ends = since.after(grace.min(self.max_yield(since)));
        if draft.now < ends {
            return Decision::Keep(PollOutcome::Deferred(ends.min(draft.now.after(self.poll_interval(draft.now, 1)))));
        }
        // Nobody has come. Those who are alive get their places back.
        if !self.was_overtaken && draft.now.since(since) >= grace {
            draft.record.queue.clear();
        }
        self.take(draft)
    }

    /// Returns for how long after `since` the attempt may let others go first. A timed wait must not fail for that.
    fn max_yield(&self, since: Time) -> Duration {
        let Attempt { id, spec, .. } = &self.attempt;
        let time_left = self.lock.requests.environment().events.wait_ends(*id).since(since);
        // An attempt that writes during a pause makes all others begin that pause again, so it yields for as long as it
        // safely can. It may have to yield twice, to the queue and for a pause, so each gets a quarter of the limit.
        let share = (time_left / 2).min(spec.options.wait_limit.unwrap_or(Duration::MAX) / 4);
        share.min(spec.operation_timeout() * 5)
    }

    fn take(&mut self, draft: &mut Draft<'_, S::Version>) -> Decision<PollOutcome<S::Version>> {
        let owner = self.lock.requests.environment().process();
        if draft.record.is_full_for(&owner, self.lock.requests.round_trip()) {
            return Decision::Keep(PollOutcome::Deferred(draft.now.after(draft.traffic.pause)));
        }
        if let Some(until) = self.yields_until(draft) {
            return Decision::Defer(PollOutcome::Deferred(until));
        }
        if self.waits() {
            self.lock.requests.environment().events.asking(self.attempt.id);
        }
        self.writes.push((draft.nonce.to_owned(), draft.now));
        self.replaced_nonce = Some(draft.record.nonce.clone());
        draft.record.remove(&self.claim.id);
        let token = draft.record.next_token(draft.store_time);
        let hold = Entry { token, owner, ..self.entry(draft) };
        draft.record.holds.push(hold);
        Decision::Write(granted(token, draft.now))
    }

    fn wait_in_line(&mut self, draft: &mut Draft<'_, S::Version>) -> Decision<PollOutcome<S::Version>> {
        self.lock.requests.environment().events.contended(self.attempt.id);
        if let Some(entry) = draft.record.queue.iter().find(|waiter| waiter.id == self.claim.id) {
            if let Role::Waiter(waiter) = &mut self.role {
                waiter.observe_own_entry(entry, draft.now);
            }
            self.is_admitted = false;
            self.yielding = None;
            if self.claim.mode != Mode::Write || draft.now < self.role.queued().after(self.lease / 3) {
                return Decision::Keep(self.taken(draft));
            }
            draft.is_renewal = true;
        } else if !self.should_join(draft) {
            return Decision::Keep(self.taken(draft));
        } else if let Some(until) = self.yields_until(draft) {
            let pause = draft.traffic.pause;
            return Decision::Keep(PollOutcome::Taken {
                version: None,
                until,
                interval: Some(pause),
                spare_time: pause,
            });
        }
        let entry = self.entry(draft);
        draft.record.enqueue(&self.claim, entry);
        Decision::Write(PollOutcome::Queued)
    }

    /// An entry costs a write, and can cause the holder a conflict. So only those start a queue that could starve: a
    /// writer, and a waiter that has seen another go first.
    fn should_join(&self, draft: &Draft<'_, S::Version>) -> bool {
        let record = &draft.record;
        let could_starve = self.was_overtaken && draft.now.since(self.began) >= self.lock.requests.settings.turn;
        let starts_queue =
            self.claim.mode == Mode::Write || could_starve && !self.lock.requests.is_slow_for(self.lease);
        let can_join =
            record.queue.len() < MAX_WAITERS && !record.has_foreign_hold() && self.role.deleted_holds().is_empty();
        can_join && (starts_queue || !record.queue.is_empty())
    }

    /// Returns `None` if the [traffic](crate::traffic) lets the attempt write.
    fn yields_until(&mut self, draft: &Draft<'_, S::Version>) -> Option<Time> {
        let traffic = draft.traffic;
        let now = draft.now;
        let Some(until) = traffic.closed_until() else {
            self.is_admitted |= draft.is_current;
            return None;
        };
        let (round, since) = *self.yielding.get_or_insert((traffic.round_number(), now));
        let max_yield = self.max_yield(since).min(self.lease / 3);
        self.is_admitted |= round != traffic.round_number() || until > since.after(max_yield);
        if self.is_admitted { traffic.reserved_until() } else { Some(until) }
    }

    fn taken(&self, draft: &Draft<'_, S::Version>) -> PollOutcome<S::Version> {
        let record = &draft.record;
        let now = draft.now;
        let before = record.waiters_before(&self.claim);
        let expiries = record.holds.iter().chain(before).chain(self.role.deleted_holds()).map(|entry| entry.expires);
        let renewal = (self.claim.mode == Mode::Write).then(|| self.role.queued().after(self.lease / 3));
        // The last bound makes up for a watch that hangs.
        let until = expiries.chain(renewal).filter(|time| *time > now).fold(now.after(self.lease / 2), Time::min);
        let turns = before.iter().filter(|waiter| waiter.mode != Mode::Read).count() as u32;
        let turns = if self.claim.mode == Mode::Permit { turns / self.claim.limit } else { turns };
        let interval = (!record.queue.is_empty()).then(|| self.poll_interval(now, turns));
        PollOutcome::Taken { version: draft.version.cloned(), until, interval, spare_time: self.time_for(turns) }
    }

    /// The lock is idle until the first waiter polls, so that one polls often, unless the holds are long.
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

impl<S: Store> Drop for Contender<S> {
    fn drop(&mut self) {
        self.lock.own_attempts.remove_claim(self.attempt.id);
    }
}

fn granted<V>(token: u64, sent: Time) -> PollOutcome<V> {
    PollOutcome::Granted(Grant { token: Some(token), valid_from: Some(sent), ..Grant::default() })
}
