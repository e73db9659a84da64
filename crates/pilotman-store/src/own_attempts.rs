//! Tells this process's own entries in a record from those of its rivals.
//!
//! A record can have a hold of this process that no caller uses: the reply to its write was lost, or its release is
//! under way. Such a hold keeps new attempts out. But that is no contention, because nobody is doing the work.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use pilotman_core::backend::{Attempt, AttemptId, Environment, Spec};
use pilotman_core::clock::Time;

use crate::lock_record::{Entry, LockRecord, Mode};
use crate::locked;
use crate::queue::Claim;

/// What this process knows about its own attempts on one lock.
#[derive(Default)]
pub(crate) struct OwnAttempts(Mutex<State>);

#[derive(Default)]
struct State {
    /// The attempts that are running.
    claims: BTreeMap<AttemptId, (Arc<Spec>, Claim)>,
    /// The attempts that have sent a write, and that the engine may still abandon.
    writers: BTreeMap<AttemptId, Writer>,
    /// The attempts that were granted, until their holds are released, abandoned or detached.
    holds: BTreeSet<AttemptId>,
    /// The holds whose release has no answer yet.
    releasing: BTreeSet<AttemptId>,
    /// The last token that a read has shown on a hold of those two sets, or that a failed write may have issued.
    own_token: u64,
}

#[derive(PartialEq, Eq)]
enum Writer {
    NotGranted,
    Granted,
}

impl OwnAttempts {
    /// Notes that an attempt is running, or that its claim has changed.
    pub(crate) fn set_claim(&self, attempt: &Attempt, claim: &Claim) {
        locked(&self.0).claims.insert(attempt.id, (attempt.spec.clone(), claim.clone()));
    }

    pub(crate) fn remove_claim(&self, id: AttemptId) {
        locked(&self.0).claims.remove(&id);
    }

    pub(crate) fn running(&self) -> Vec<AttemptId> {
        locked(&self.0).claims.keys().copied().collect()
    }

    /// Notes that an attempt is about to write.
    pub(crate) fn note_write(&self, id: AttemptId) {
        locked(&self.0).writers.insert(id, Writer::NotGranted);
    }

    pub(crate) fn note_grant(&self, id: AttemptId) {
        let mut state = locked(&self.0);
        state.writers.insert(id, Writer::Granted);
        state.holds.insert(id);
    }

    /// Returns whether this client has written all these holds. Their owners can't show that, because the clients of one
    /// process have the same.
    pub(crate) fn owns_all(&self, holds: &[Entry]) -> bool {
        let state = locked(&self.0);
        let is_own = |id| state.holds.contains(&id) || state.writers.contains_key(&id);
        holds.iter().all(|hold| hold.attempt().is_some_and(is_own))
    }

    /// Notes a token that a failed write may have issued. If its hold is removed before a read shows it, the token must
    /// not pass for a rival's.
    pub(crate) fn note_token_in_doubt(&self, token: u64) {
        locked(&self.0).own_token = token;
    }

    /// Returns whether any of these attempts has sent a write, and isn't settled.
    pub(crate) fn has_written(&self, ids: &[AttemptId]) -> bool {
        let state = locked(&self.0);
        ids.iter().any(|id| state.writers.contains_key(id))
    }

    /// Notes that these attempts have nothing left to abandon.
    pub(crate) fn settle(&self, ids: &[AttemptId]) {
        let mut state = locked(&self.0);
        for id in ids {
            state.writers.remove(id);
        }
    }

    /// Returns whether this is the first try for any of these holds.
    pub(crate) fn begin_release(&self, ids: &[AttemptId]) -> bool {
        let mut state = locked(&self.0);
        let earlier = state.releasing.len();
        state.releasing.extend(ids);
        state.releasing.len() > earlier
    }

    pub(crate) fn is_releasing(&self, id: AttemptId) -> bool {
        locked(&self.0).releasing.contains(&id)
    }

    /// Notes that this client is done with these attempts and their holds.
    pub(crate) fn forget(&self, ids: &[AttemptId]) {
        let mut state = locked(&self.0);
        for id in ids {
            state.writers.remove(id);
            state.holds.remove(id);
            state.releasing.remove(id);
        }
    }

    /// Tells the engine which running attempts have a rival: one that `record` shows, or one that has had the lock since
    /// the token was `earlier_token`.
    ///
    /// A waiter can spend all its time behind another change of this process, and never read the record itself. So each
    /// read reports for all attempts.
    pub(crate) fn report_rivals(&self, record: &LockRecord, earlier_token: Option<u64>, environment: &Environment) {
        let contended = locked(&self.0).find_contended(record, earlier_token, environment.clock.now());
        for (id, spec) in contended {
            environment.events.contended_by_rival(&spec.target.name, id);
        }
    }
}

impl State {
    fn find_contended(
        &mut self,
        record: &LockRecord,
        earlier_token: Option<u64>,
        now: Time,
    ) -> Vec<(AttemptId, Arc<Spec>)> {
        if self.claims.is_empty() {
            return Vec::new();
        }
        let mut rivals = record.clone();
        for id in self.writers.keys().chain(&self.releasing) {
            rivals.remove(&id.to_string());
        }

        // A late write of this process is no rival, even after its hold has been removed. So remember its token.
        let has_last_token = |record: &LockRecord| record.holds.iter().any(|hold| hold.token == record.token);
        if has_last_token(record) && !has_last_token(&rivals) {
            self.own_token = record.token;
        }
        let was_overtaken = earlier_token.is_some_and(|token| token < record.token) && self.own_token != record.token;

        // Permits can be used up by another process and the callers of this one together.
        if rivals.holds.iter().any(|hold| hold.mode == Mode::Permit && now < hold.expires) {
            let in_use = record.holds.iter().filter(|hold| hold.attempt().is_some_and(|id| self.is_in_use(id)));
            rivals.holds.extend(in_use.cloned());
        }
        rivals.remove_expired(now);

        let has_rival = |claim: &Claim| was_overtaken && claim.limit == 1 || !rivals.admits(claim);
        let contended = self.claims.iter().filter(|(_, (_, claim))| has_rival(claim));
        contended.map(|(id, (spec, _))| (*id, spec.clone())).collect()
    }

    fn is_in_use(&self, id: AttemptId) -> bool {
        self.writers.get(&id) == Some(&Writer::Granted) && !self.releasing.contains(&id)
    }
}
