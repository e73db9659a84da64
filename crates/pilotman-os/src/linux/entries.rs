//! Acquires and releases locks by reading and updating the entries in the lock table. Each entry is a hold or a wait.
//! The entries of a hash bucket form a linked list (its *chain*), guarded by a briefly held futex lock (its *latch*). A
//! *member* is a process's slot in the table.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use pilotman_core::backend::{AttemptId, BackendError, Effect};
use pilotman_core::unstable::{lock, logs};
use pilotman_core::{Error, Result};

use super::latch::{ATTEMPT_TIMEOUT, Latched, RELEASE_TIMEOUT, RETRY_TIMEOUT};
use super::layout::{ENTRIES, HELD, NAME_BYTES, NOTIFIED, PERMIT, READ, TableEntry, WAITING, WRITE};
use super::lock_id::LockId;
use super::process::{Liveness, Process, free_member, has_stopped, is_dead, now};
use super::wait::TableWait;

/// A waiter watches the processes that block it, to notice when one dies. This is the maximum number that it watches.
/// If an unwatched process dies, the waiter finds out at its next periodic retry.
const MAX_BLOCKERS: usize = 100;

/// A waiter that has made no attempt for this long is considered stopped, and blocks nobody until it resumes. A running
/// waiter retries within 250 ms.
const STALLED_WAITER_MS: u64 = 2000;

/// A free lock stays reserved for a notified waiter until this many milliseconds after that waiter's last attempt.
const RESERVATION_TIMEOUT_MS: u64 = 500;

/// The state of one key, as seen by one attempt.
struct Survey {
    /// The number of holds of other attempts.
    holds: u32,
    /// A writer holds the lock.
    writer_holds: bool,
    /// Another attempt waits to write.
    writer_waits: bool,
    /// The entry of this attempt, and whether it is a hold.
    own_entry: Option<(u32, bool)>,
    /// The queue positions of the waiters that were notified and are about to try.
    notified: Vec<u64>,
    /// The indexes of dead processes' entries.
    dead: Vec<u32>,
}

/// The result of an attempt.
pub(crate) enum AttemptResult {
    /// Granted, with this token.
    Granted(u64),
    /// Others hold the lock, or it is reserved for a waiter.
    Contended,
    /// Another process has held the latch for too long, or is resetting the table. Try again soon.
    Busy,
}

impl Process {
    /// Makes one attempt. `will_retry` means that the caller will try again, so the latch timeout is short. With
    /// `respects_queue`, the attempt leaves a free lock to earlier waiters.
    pub(crate) fn attempt(
        &self,
        lock_id: &LockId,
        id: AttemptId,
        will_retry: bool,
        respects_queue: bool,
    ) -> Result<AttemptResult> {
        match self.try_attempt(lock_id, id, respects_queue, if will_retry { RETRY_TIMEOUT } else { ATTEMPT_TIMEOUT }) {
            Ok(token) => {
                self.stalled_owners.clear(lock_id.bucket());
                Ok(token.map_or(AttemptResult::Contended, AttemptResult::Granted))
            }
            Err(error) if self.stalled_owners.tolerates(lock_id.bucket(), &error) => Ok(AttemptResult::Busy),
            Err(error) => Err(error),
        }
    }

    fn try_attempt(
        &self,
        lock_id: &LockId,
        id: AttemptId,
        respects_queue: bool,
        timeout: Duration,
    ) -> Result<Option<u64>> {
        // If the table is full, sweep it and try once more.
        for _ in 0..2 {
            let mut latched = self.latch(&self.table.buckets[lock_id.bucket()], timeout)?;
            let mut survey = latched.survey(lock_id, id)?;
            if !survey.dead.is_empty() {
                for index in std::mem::take(&mut survey.dead) {
                    latched.reap(index)?;
                }
                survey = latched.survey(lock_id, id)?;
            }
            if let Some((index, true)) = survey.own_entry {
                return Ok(self.entry(index).map(|entry| entry.token.load(Ordering::Relaxed)));
            }
            let own = survey.own_entry.and_then(|(index, _)| self.entry(index));
            let queue_position = own.map_or(u64::MAX, |entry| entry.token.load(Ordering::Relaxed));
            let reserved = survey.notified.iter().filter(|other| respects_queue && **other < queue_position).count();
            if !survey.admits(lock_id, reserved as u32) {
                self.note_blockers(&latched, lock_id, id, &survey)?;
                return Ok(None);
            }
            let token = self.table.header.token.0.fetch_add(1, Ordering::SeqCst) + 1;
            match survey.own_entry {
                Some((index, _)) => {
                    if let Some(entry) = self.entry(index) {
                        entry.token.store(token, Ordering::Relaxed);
                        entry.since.store(now(), Ordering::Relaxed);
                        entry.state.store(HELD, Ordering::SeqCst);
                    }
                }
                None => {
                    if !latched.add(lock_id, id, HELD, token) {
                        drop(latched);
                        self.sweep(ATTEMPT_TIMEOUT)?;
                        continue;
                    }
                }
            }
            if lock_id.kind == READ || lock_id.kind == PERMIT {
                // There may be room for another reader or permit.
                latched.notify_next(lock_id.key, lock_id.kind == READ)?;
            }
            return Ok(Some(token));
        }
        Err(self.table_full_error())
    }

    fn table_full_error(&self) -> Error {
        let path = self.table.location.path.display();
        Error::rejected(format!("the lock table {path} is full: it has {ENTRIES} holds and waits"))
            .with_advice("hold fewer locks at a time, or use another directory for some of them")
    }

    /// Adds a waiter to the table.
    pub(crate) fn add_waiter(&self, lock_id: &LockId, id: AttemptId) -> Result<Arc<TableWait>> {
        // If the table is full, sweep it and try once more.
        for _ in 0..2 {
            let queue_position = self.table.header.last_queue_position.0.fetch_add(1, Ordering::SeqCst) + 1;
            let mut latched = self.latch(&self.table.buckets[lock_id.bucket()], RETRY_TIMEOUT)?;
            if latched.add(lock_id, id, WAITING, queue_position) {
                let index = latched.added;
                drop(latched);
                let wait = Arc::new(TableWait::new(index));
                lock(&self.waits).insert(id, wait.clone());
                return Ok(wait);
            }
            drop(latched);
            self.sweep(RETRY_TIMEOUT)?;
        }
        Err(self.table_full_error())
    }

    /// Removes an attempt's hold entry if `is_hold` is true, and otherwise its wait entry. If a hold was removed,
    /// returns whether others wait for the lock. Returns `None` in all other cases. After an error, the lock thread
    /// tries again in the background.
    pub(crate) fn release(
        &self,
        lock_id: &LockId,
        id: AttemptId,
        is_hold: bool,
        timeout: Duration,
    ) -> Result<Option<bool>> {
        self.try_release(lock_id, id, is_hold, timeout).map_err(|error| {
            // Queue the release for a retry, because the caller might not try again.
            let mut pending = lock(&self.pending);
            if !pending.iter().any(|(_, pending_id, pending_is_hold)| (*pending_id, *pending_is_hold) == (id, is_hold))
            {
                pending.push((lock_id.clone(), id, is_hold));
            }
            drop(pending);
            self.wake(self.member());
            error.with_effect(Effect::Unknown)
        })
    }

    /// Retries failed releases. Returns `true` if none is still pending.
    pub(super) fn retry_releases(&self) -> bool {
        let pending = std::mem::take(&mut *lock(&self.pending));
        let mut failed_buckets = Vec::new();
        let still_fails = |(lock_id, id, is_hold): &(LockId, AttemptId, bool)| {
            // Skip a chain in which a release has just failed, because this one would fail in the same way.
            let bucket = lock_id.bucket();
            if failed_buckets.contains(&bucket) {
                return true;
            }
            let still_fails = self.try_release(lock_id, *id, *is_hold, RETRY_TIMEOUT).is_err();
            if still_fails {
                failed_buckets.push(bucket);
            }
            still_fails
        };
        let mut still_pending: Vec<_> = pending.into_iter().filter(still_fails).collect();
        let mut pending = lock(&self.pending);
        pending.append(&mut still_pending);
        pending.is_empty()
    }

    fn try_release(&self, lock_id: &LockId, id: AttemptId, is_hold: bool, timeout: Duration) -> Result<Option<bool>> {
        let mut latched = self.latch(&self.table.buckets[lock_id.bucket()], timeout)?;
        let Some((index, state)) = latched.find(lock_id.key, id)? else { return Ok(None) };
        let was_hold = state == HELD;
        if was_hold != is_hold {
            return Ok(None);
        }
        latched.remove(index)?;
        if was_hold || state == NOTIFIED || lock_id.kind == WRITE {
            // A notified waiter that leaves must notify the next one. So must a waiting writer, which may have been all
            // that kept readers out.
            latched.notify_next(lock_id.key, false)?;
        }
        Ok(was_hold.then_some(latched.has_waiters(lock_id.key)?))
    }

    /// Returns the index of an attempt's hold entry, if it still exists.
    pub(crate) fn find_hold(&self, lock_id: &LockId, id: AttemptId, timeout: Duration) -> Result<Option<u32>> {
        let latched = self.latch(&self.table.buckets[lock_id.bucket()], timeout)?;
        Ok(latched.find(lock_id.key, id)?.filter(|(_, state)| *state == HELD).map(|(index, _)| index))
    }

    /// Gives a hold a new token, for a hand-off within this process.
    pub(crate) fn next_token(&self, lock_id: &LockId, id: AttemptId) -> Result<Option<u64>> {
        let latched = self.latch(&self.table.buckets[lock_id.bucket()], RELEASE_TIMEOUT)?;
        let held = latched.find(lock_id.key, id)?.filter(|(_, state)| *state == HELD);
        let Some(entry) = held.and_then(|(index, _)| self.entry(index)) else { return Ok(None) };
        let token = self.table.header.token.0.fetch_add(1, Ordering::SeqCst) + 1;
        entry.token.store(token, Ordering::Relaxed);
        Ok(Some(token))
    }

    /// Removes the entries of dead processes, and notifies the waiters they blocked. Returns `true` if nothing is left
    /// to remove.
    pub(super) fn sweep(&self, timeout: Duration) -> Result<bool> {
        let mut dead = Vec::new();
        let mut is_complete = true;
        for member in self.table.members.iter() {
            let word = member.word.load(Ordering::SeqCst);
            if is_dead(word) {
                let generation = member.generation.load(Ordering::SeqCst);
                if has_stopped(member) {
                    dead.push((member, word, generation));
                } else {
                    is_complete = false;
                }
            }
        }
        for bucket in &self.table.buckets {
            if bucket.head.load(Ordering::SeqCst) == 0 {
                continue;
            }
            match self.latch(bucket, timeout) {
                Ok(mut latched) => latched.reap_all()?,
                // A process was stopped while it changed this chain. Continue with the others.
                Err(error) => {
                    logs::debug!(%error, "can't sweep a chain of the table yet");
                    is_complete = false;
                }
            }
        }
        // Free the entries that a process had claimed but not added to a chain when it died.
        for entry in self.table.used() {
            let owner = entry.owner.load(Ordering::SeqCst);
            if owner != 0 && entry.bucket.load(Ordering::SeqCst) == 0 && self.liveness(owner) == Liveness::Dead {
                // It doesn't matter if another process frees it first.
                let _ = entry.owner.compare_exchange(owner, 0, Ordering::SeqCst, Ordering::SeqCst);
            }
        }
        if is_complete {
            for (member, word, generation) in dead {
                // Another process may have reused this member in the meantime and died too. That process may still have
                // running threads.
                if member.generation.load(Ordering::SeqCst) == generation {
                    free_member(member, word);
                }
            }
        }
        Ok(is_complete)
    }

    /// Records the processes that block this waiter, so that the lock thread can watch for their death.
    fn note_blockers(&self, latched: &Latched<'_>, lock_id: &LockId, id: AttemptId, survey: &Survey) -> Result<()> {
        let Some((own_entry, false)) = survey.own_entry else { return Ok(()) };
        let Some(wait) = lock(&self.waits).get(&id).cloned() else { return Ok(()) };
        let mut blockers = Vec::new();
        latched.each(|index, entry| {
            let owner = entry.owner.load(Ordering::Relaxed);
            // Include waiters: a notified waiter that dies before its attempt can't notify the next one.
            if index != own_entry && has_key(entry, lock_id.key) && owner != self.owner && !blockers.contains(&owner) {
                blockers.push(owner);
            }
            blockers.len() < MAX_BLOCKERS
        })?;
        if let Some(entry) = self.entry(own_entry) {
            entry.since.store(now(), Ordering::Relaxed);
            entry.state.store(WAITING, Ordering::SeqCst);
        }
        if wait.set_blockers(blockers) {
            self.wake(self.member());
        }
        Ok(())
    }
}

/// Returns whether a waiter has gone so long without an attempt that it is considered stopped.
pub(super) fn is_stalled(entry: &TableEntry) -> bool {
    now().abs_diff(entry.since.load(Ordering::Relaxed)) > STALLED_WAITER_MS
}

/// Returns whether an entry belongs to this key.
pub(super) fn has_key(entry: &TableEntry, key: [u64; 2]) -> bool {
    entry.key[0].load(Ordering::Relaxed) == key[0] && entry.key[1].load(Ordering::Relaxed) == key[1]
}

pub(super) fn attempt_of(entry: &TableEntry) -> AttemptId {
    let word = |index: usize| u128::from(entry.attempt[index].load(Ordering::Relaxed));
    AttemptId(word(0) << 64 | word(1))
}

pub(super) fn key_of(entry: &TableEntry) -> [u64; 2] {
    [entry.key[0].load(Ordering::Relaxed), entry.key[1].load(Ordering::Relaxed)]
}

impl Survey {
    /// Returns whether the lock can be granted. `reserved` is the number of earlier waiters with a reservation.
    fn admits(&self, lock_id: &LockId, reserved: u32) -> bool {
        match lock_id.kind {
            READ => !self.writer_holds && !self.writer_waits,
            PERMIT => self.holds + reserved < lock_id.limit,
            _ => self.holds + reserved == 0,
        }
    }
}

impl Latched<'_> {
    fn survey(&self, lock_id: &LockId, id: AttemptId) -> Result<Survey> {
        let mut survey = Survey {
            holds: 0,
            writer_holds: false,
            writer_waits: false,
            own_entry: None,
            notified: Vec::new(),
            dead: Vec::new(),
        };
        self.each(|index, entry| {
            if !has_key(entry, lock_id.key) {
                return true;
            }
            let owner = entry.owner.load(Ordering::Relaxed);
            let is_hold = entry.state.load(Ordering::Relaxed) == HELD;
            let is_writer = entry.kind.load(Ordering::Relaxed) == WRITE;
            if owner == self.process.owner && attempt_of(entry) == id {
                survey.own_entry = Some((index, is_hold));
            } else if owner != self.process.owner && self.process.liveness(owner) == Liveness::Dead {
                survey.dead.push(index);
            } else if is_hold {
                survey.holds += 1;
                survey.writer_holds |= is_writer;
            } else {
                survey.writer_waits |= is_writer && !is_stalled(entry);
                if entry.state.load(Ordering::Relaxed) == NOTIFIED
                    && entry.kind.load(Ordering::Relaxed) == lock_id.kind
                    && now().abs_diff(entry.since.load(Ordering::Relaxed)) <= RESERVATION_TIMEOUT_MS
                {
                    survey.notified.push(entry.token.load(Ordering::Relaxed));
                }
            }
            true
        })?;
        Ok(survey)
    }

    /// Adds an entry of this process. Returns `false` if the table is full.
    fn add(&mut self, lock_id: &LockId, id: AttemptId, state: u32, token: u64) -> bool {
        let Some(index) = self.claim() else { return false };
        let Some(entry) = self.process.entry(index) else { return false };
        entry.key[0].store(lock_id.key[0], Ordering::Relaxed);
        entry.key[1].store(lock_id.key[1], Ordering::Relaxed);
        entry.kind.store(lock_id.kind, Ordering::Relaxed);
        entry.state.store(state, Ordering::Relaxed);
        entry.token.store(token, Ordering::Relaxed);
        entry.since.store(now(), Ordering::Relaxed);
        entry.attempt[0].store((id.0 >> 64) as u64, Ordering::Relaxed);
        entry.attempt[1].store(id.0 as u64, Ordering::Relaxed);
        let name = lock_id.name.as_bytes();
        // Omit a name that doesn't fit, because a truncated name would mislead.
        let kept = if name.len() <= NAME_BYTES { name } else { &[] };
        entry.length.store(kept.len() as u32, Ordering::Relaxed);
        for (word, bytes) in entry.name.iter().zip(kept.chunks(8)) {
            let mut padded = [0; 8];
            padded[..bytes.len()].copy_from_slice(bytes);
            word.store(u64::from_le_bytes(padded), Ordering::Relaxed);
        }
        self.link(index, entry);
        self.added = index;
        true
    }

    /// Returns the index and state of the entry that this process has for an attempt.
    fn find(&self, key: [u64; 2], id: AttemptId) -> Result<Option<(u32, u32)>> {
        let mut found = None;
        self.each(|index, entry| {
            if has_key(entry, key)
                && entry.owner.load(Ordering::Relaxed) == self.process.owner
                && attempt_of(entry) == id
            {
                found = Some((index, entry.state.load(Ordering::Relaxed)));
            }
            found.is_none()
        })?;
        Ok(found)
    }

    fn has_waiters(&self, key: [u64; 2]) -> Result<bool> {
        let mut has_waiter = false;
        self.each(|_, entry| {
            has_waiter = has_key(entry, key) && entry.state.load(Ordering::Relaxed) != HELD;
            !has_waiter
        })?;
        Ok(has_waiter)
    }

    /// Notifies the waiter that has waited longest among those not notified yet. Writers come first, since a waiting
    /// writer keeps readers out. With `readers_only`, does nothing if a writer waits.
    pub(super) fn notify_next(&mut self, key: [u64; 2], readers_only: bool) -> Result<()> {
        let mut first: Option<(bool, u64, u32)> = None;
        self.each(|index, entry| {
            if has_key(entry, key) && entry.state.load(Ordering::Relaxed) == WAITING {
                let order = (entry.kind.load(Ordering::Relaxed) != WRITE, entry.token.load(Ordering::Relaxed), index);
                first = Some(first.map_or(order, |first| first.min(order)));
            }
            true
        })?;
        let Some((_, _, index)) = first else { return Ok(()) };
        let Some(entry) = self.process.entry(index) else { return Ok(()) };
        if !readers_only || entry.kind.load(Ordering::Relaxed) == READ {
            entry.state.store(NOTIFIED, Ordering::SeqCst);
            self.notify(entry.owner.load(Ordering::Relaxed));
        }
        Ok(())
    }

    /// Removes the entries of dead processes, and notifies the next waiters.
    fn reap_all(&mut self) -> Result<()> {
        for index in self.entries()? {
            let Some(entry) = self.process.entry(index) else { continue };
            let owner = entry.owner.load(Ordering::Relaxed);
            if self.process.liveness(owner) == Liveness::Dead {
                self.reap(index)?;
            }
        }
        Ok(())
    }

    /// Removes an entry of a dead process, and notifies the next waiter.
    fn reap(&mut self, index: u32) -> Result<()> {
        let Some(entry) = self.process.entry(index) else { return Ok(()) };
        let key = key_of(entry);
        self.remove(index)?;
        self.notify_next(key, false)
    }

    /// Force-releases each hold of `key` for which `should_break` returns `true`.
    pub(super) fn break_holds(
        &mut self,
        key: [u64; 2],
        mut should_break: impl FnMut(&TableEntry) -> bool,
    ) -> Result<()> {
        for index in self.entries()? {
            let Some(entry) = self.process.entry(index) else { continue };
            if !has_key(entry, key) || entry.state.load(Ordering::Relaxed) != HELD || !should_break(entry) {
                continue;
            }
            let owner = entry.owner.load(Ordering::Relaxed);
            self.remove(index)?;
            self.notify(owner);
            self.notify_next(key, false)?;
        }
        Ok(())
    }
}
