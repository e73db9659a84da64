//! The waiters in a record, and the rules that say who may take the lock.
//!
//! Waiters are in the order of their *tickets*. One whose entry is lost keeps its ticket, and so gets its place back.
//! Only a writer renews its entry, because that keeps readers out. The others have to show that they are alive when the
//! queue is *called*: the write that makes room for the first waiter gives them all a short lease, each a little longer
//! than the one before. So many dead waiters cost little more time than one.

use pilotman_core::Primitive;
use pilotman_core::clock::Time;

use crate::lock_record::{Entry, LockRecord, Mode, Stamp};

/// Further waiters join when there is room.
pub(crate) const MAX_WAITERS: usize = 64;
/// How long a free lock is kept for the first waiter.
pub(crate) const GRACE_MS: u64 = 2000;
/// How much longer it is kept for each further waiter.
const STEP_MS: u64 = 100;
/// The ticket of an attempt that is behind all waiters.
pub(crate) const LAST: Stamp = Stamp::MAX;

/// What an attempt asks for, and its place among the waiters.
#[derive(Clone)]
pub(crate) struct Claim {
    pub(crate) id: String,
    pub(crate) mode: Mode,
    /// How many holders the lock can have.
    pub(crate) limit: u32,
    pub(crate) ticket: Stamp,
}

impl Claim {
    pub(crate) fn new(id: String, primitive: Primitive) -> Self {
        Self { id, mode: Mode::of(primitive), limit: primitive.limit().unwrap_or(u32::MAX), ticket: LAST }
    }

    /// Returns whether these entries leave room for the attempt.
    pub(crate) fn fits_beside<'a>(&self, entries: impl IntoIterator<Item = &'a Entry>) -> bool {
        fits(self.mode, self.limit, entries.into_iter().filter(|entry| entry.id != self.id))
    }
}

fn fits<'a>(mode: Mode, limit: u32, others: impl Iterator<Item = &'a Entry>) -> bool {
    others.zip(1..).all(|(other, count)| other.mode == mode && count < limit)
}

impl LockRecord {
    pub(crate) fn new_ticket(&self, now: Stamp) -> Stamp {
        self.queue.last().map_or(now, |last| now.max(last.since.saturating_add(1)))
    }

    pub(crate) fn waiters_before(&self, claim: &Claim) -> &[Entry] {
        &self.queue[..self.queue.partition_point(|waiter| (waiter.since, &waiter.id) < (claim.ticket, &claim.id))]
    }

    /// Returns whether the holders and the earlier waiters leave room for this attempt.
    pub(crate) fn admits(&self, claim: &Claim) -> bool {
        claim.fits_beside(self.holds.iter().chain(self.waiters_before(claim)))
    }

    /// Returns whether the queue has a waiter at `index`, and that may take the lock.
    pub(crate) fn has_room_for_waiter(&self, index: usize) -> bool {
        let others = || self.holds.iter().chain(&self.queue[..index]);
        self.queue.get(index).is_some_and(|waiter| fits(waiter.mode, waiter.limit.unwrap_or(1), others()))
    }

    /// Adds or replaces the entry of a waiter.
    pub(crate) fn enqueue(&mut self, claim: &Claim, entry: Entry) {
        self.remove(&claim.id);
        let entry = Entry { since: claim.ticket, limit: Some(claim.limit), ..entry };
        self.queue.insert(self.waiters_before(claim).len(), entry);
    }

    pub(crate) fn remove_expired(&mut self, now: Time) {
        self.holds.retain(|hold| now < hold.expires);
        // After a holder's death nobody has called the queue, so the waiters' own leases apply.
        let is_called = self.has_room_for_waiter(0);
        self.queue.retain(|waiter| now < waiter.expires || !(is_called || waiter.renews_its_place()));
    }

    /// Returns a value that differs after each grant and each release.
    pub(crate) fn progress(&self) -> (u64, usize) {
        (self.token, self.holds.len())
    }

    /// Calls the queue or ends the call, after an edit of a record whose [progress](Self::progress) was `before`.
    pub(crate) fn call_waiters(&mut self, before: (u64, usize), nonce: &str, now: Time) {
        self.queue.retain(|waiter| now < waiter.expires || !waiter.renews_its_place());
        let is_called = self.has_room_for_waiter(0);
        let has_moved = self.progress() != before;
        for index in 0..self.queue.len() {
            let has_more_time = is_called && has_moved && !self.has_room_for_waiter(index);
            let waiter = &mut self.queue[index];
            (waiter.lease_ms, waiter.own_lease_ms) = match waiter.own_lease_ms {
                Some(own) if !is_called => (own, None),
                own if is_called && (own.is_none() || has_more_time) => {
                    (GRACE_MS + STEP_MS * index as u64, own.or(Some(waiter.lease_ms)))
                }
                _ => continue,
            };
            waiter.renew(nonce);
        }
    }
}

impl Entry {
    /// A waiter that 0.1.2 has stored has no limit, and must expire with its lease.
    fn renews_its_place(&self) -> bool {
        self.mode == Mode::Write || self.limit.is_none()
    }
}
