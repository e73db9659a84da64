//! The data of a simulated server: holds, waiters, tokens and records.

use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::{Holder, Inspection, NewRecord, Record, RecordKey};
use pilotman_core::{Name, Primitive, Target};

use crate::history;
use crate::world::World;

/// A hold, or a place in the queue.
pub(super) struct Claim {
    pub(super) id: u128,
    pub(super) process: usize,
    pub(super) target: Target,
    pub(super) expires: Duration,
    /// Present while the claim waits. Called with the token when the lock is handed off to it.
    pub(super) on_grant: Option<Box<dyn FnOnce(u64) + Send>>,
}

impl Claim {
    pub(super) fn is_hold(&self) -> bool {
        self.on_grant.is_none()
    }
}

struct StoredRecord {
    key: RecordKey,
    record: NewRecord,
    first_written: Duration,
    expires: Duration,
}

pub(super) struct Table {
    world: Arc<World>,
    /// In order of arrival.
    claims: Vec<Claim>,
    last_token: u64,
    records: Vec<StoredRecord>,
}

impl Table {
    pub(super) fn new(world: &Arc<World>) -> Self {
        Self { world: world.clone(), claims: Vec::new(), last_token: 0, records: Vec::new() }
    }

    fn record_claims(&self, name: &Name) {
        let claims = self.claims.iter().filter(|claim| claim.target.name == *name && claim.expires > self.world.now());
        let shown = claims.map(|claim| history::Claim { process: claim.process, is_hold: claim.is_hold() });
        self.world.record_claims(name.as_str(), shown.collect());
    }

    pub(super) fn next_token(&mut self) -> u64 {
        self.last_token += 1;
        self.last_token
    }

    pub(super) fn next_tokens(&mut self, count: usize) -> Vec<u64> {
        (0..count).map(|_| self.next_token()).collect()
    }

    pub(super) fn hold(&mut self, id: u128) -> Option<&mut Claim> {
        self.claims.iter_mut().find(|claim| claim.id == id && claim.is_hold())
    }

    /// Returns the holds on this lock.
    pub(super) fn holds<'a>(&'a self, target: &'a Target) -> impl Iterator<Item = &'a Claim> {
        self.claims.iter().filter(move |claim| claim.is_hold() && claim.target.name == target.name)
    }

    pub(super) fn holds_of(&self, process: usize) -> impl Iterator<Item = &Claim> {
        self.claims.iter().filter(move |claim| claim.is_hold() && claim.process == process)
    }

    /// Returns whether the lock has room for this claim, and no waiter is ahead of it.
    fn fits(&self, id: u128, target: &Target) -> bool {
        use Primitive::{Permit, Read, UpgradeableRead};
        let mut ahead = self.claims.iter().take_while(|claim| claim.id != id);
        let mut held = self.holds(target).map(|claim| claim.target.primitive);
        !ahead.any(|claim| !claim.is_hold() && claim.target.name == target.name)
            && match target.primitive {
                Permit(permits) => held.count() < permits.get() as usize,
                Read => held.all(|held| matches!(held, Read | UpgradeableRead)),
                UpgradeableRead => held.all(|held| held == Read),
                _ => held.next().is_none(),
            }
    }

    /// Grants the claim, or extends its hold, and returns `true`. Otherwise queues the claim if it waits.
    pub(super) fn acquire(&mut self, mut claim: Claim, waits_until: Duration) -> bool {
        let is_granted = self.hold(claim.id).is_some() || self.fits(claim.id, &claim.target);
        if is_granted {
            claim.on_grant = None;
        } else if claim.is_hold() {
            return false;
        } else {
            claim.expires = waits_until;
        }
        let name = claim.target.name.clone();
        match self.claims.iter_mut().find(|known| known.id == claim.id) {
            Some(known) => *known = claim,
            None => self.claims.push(claim),
        }
        self.record_claims(&name);
        is_granted
    }

    /// Removes and returns the claims that match. Hands their locks off to waiters, whose holds end at `expires`.
    pub(super) fn remove(&mut self, matches: impl Fn(&Claim) -> bool, expires: Duration) -> Vec<Claim> {
        let removed: Vec<_> = self.claims.extract_if(.., |claim| matches(claim)).collect();
        if removed.is_empty() {
            return removed;
        }
        for index in 0..self.claims.len() {
            let claim = &self.claims[index];
            if !claim.is_hold() && self.fits(claim.id, &claim.target) {
                let (token, claim) = (self.next_token(), &mut self.claims[index]);
                claim.expires = expires;
                claim.on_grant.take().into_iter().for_each(|on_grant| on_grant(token));
            }
        }
        for claim in removed.iter() {
            self.record_claims(&claim.target.name);
        }
        removed
    }

    pub(super) fn holders(&self, now: Duration) -> Vec<(String, usize)> {
        // Only a request removes an expired claim, and the history must not show it until then.
        self.claims
            .iter()
            .filter(|claim| claim.expires <= now)
            .for_each(|claim| self.record_claims(&claim.target.name));
        let holds = self.claims.iter().filter(|claim| claim.is_hold() && claim.expires > now);
        holds.map(|claim| (claim.target.name.as_str().to_owned(), claim.process)).collect()
    }

    pub(super) fn inspect(&self, target: &Target) -> Inspection {
        let holder = |claim: &Claim| {
            let mut holder = Holder::default();
            holder.owner = format!("p{}", claim.process);
            holder
        };
        let mut inspection = Inspection::default();
        inspection.holders = self.holds(target).map(holder).collect();
        inspection
    }

    pub(super) fn read(&self, key: &RecordKey, now: Duration) -> Option<Record> {
        let StoredRecord { record, first_written, .. } =
            self.records.iter().find(|stored| stored.key == *key && stored.expires > now)?;
        Some(Record {
            version: record.version,
            value: record.value.clone(),
            age: now - *first_written,
            server_time: None,
        })
    }

    pub(super) fn write(&mut self, key: &RecordKey, record: &NewRecord, now: Duration) -> bool {
        let old = self.read(key, now);
        if old.as_ref().is_some_and(|old| old.version > record.version) {
            return false;
        }
        let age = old.filter(|old| old.version.token == record.version.token).map(|old| old.age).unwrap_or_default();
        let expires = record.keep.map_or(Duration::MAX, |keep| now.saturating_add(keep));
        self.records.retain(|stored| stored.key != *key);
        self.records.push(StoredRecord { key: key.clone(), record: record.clone(), first_written: now - age, expires });
        true
    }

    pub(super) fn lose_records(&mut self) {
        self.records.clear();
    }
}
