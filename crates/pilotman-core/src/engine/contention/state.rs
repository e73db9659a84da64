//! What this client knows about one lock name: its own requests and holds, and the rivals that it has seen.
//!
//! The server refuses an attempt in the same way whether a rival has the lock or something of this client does. This
//! state tells the two apart. It is a plain state machine: it takes events, does no I/O, reads no clock and wakes
//! nobody. Its caller provides the mutex. All primitives and options of a name share one state.
//!
//! These invariants hold:
//!
//! 1. Everything of this client that may have the lock is here, in exactly one form. It is a *request* from the moment
//!    at which it is sent, a *hold* while a caller has it, and a *stray* from then until it is undone or lapses. A
//!    request that is given up without a reply becomes a stray too.
//! 2. A request's [`Proof`] is the weakest of all strays that have overlapped it. So it never grows.
//! 3. A refusal shows a rival only as far as that proof goes, and only once no earlier request awaits its reply. The
//!    exceptions are a rival that the server has named, and a caller in this process that holds the lock.
//! 4. What a lock has [seen](LockState::see) grows with each such refusal, and ends when its wait fails, because the
//!    rival may then leave unnoticed.

use std::collections::BTreeSet;
use std::time::Duration;

use foldhash::HashMap;

use super::lock_state::{LockState, WaitState};
use crate::Primitive;
use crate::backend::AttemptId;
use crate::clock::Time;

/// How long a stray is remembered after it has lapsed. It outlasts the retries of a job.
const REMEMBERED_FOR: Duration = Duration::from_secs(60);

/// What a refusal means to a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// Somebody else has had the lock since the call began.
    Rival,
    /// This client itself may be the cause, so the refusal proves nothing.
    AskAgain,
    /// That depends on the reply to another request.
    NotYetKnown,
}

/// How much is known of a rival, from the weakest to the strongest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Proof {
    #[default]
    Nothing,
    /// There was one until just before this time.
    Until(Time),
    /// There is one now.
    Certain,
}

impl Proof {
    /// Returns whether there was a rival at `since` or later.
    pub(crate) fn covers(self, since: Time) -> bool {
        self > Self::Until(since)
    }
}

/// The latest request of an attempt.
struct LatestRequest {
    id: AttemptId,
    sent: Time,
    is_for_wait: bool,
    is_answered: bool,
    /// When the request was sent, and then when it was answered.
    sequence: u64,
    proof: Proof,
    is_rival_shown: bool,
}

/// Something of this client that may keep the lock although no caller has it.
#[derive(Clone, Copy)]
pub(crate) struct Stray {
    /// What a refusal that it explains still proves. A hold that is being released had a real holder until then.
    pub(crate) proof: Proof,
    pub(crate) lapses: Time,
    /// Until when the lock is reported as possibly held. `None` if the engine doesn't keep trying to undo the stray.
    pub(crate) reported_until: Option<Time>,
    /// Set for a refused waiter that is leaving the server's queue. The next wait just takes its place.
    ///
    /// In rare cases, the leaving waiter is all that keeps that wait out. But if it cast doubt on each refusal, short
    /// waits in a row would report an outage while a rival holds the lock.
    pub(crate) spares_waits: bool,
}

impl Stray {
    pub(crate) fn lapsing(lapses: Time) -> Self {
        Self { proof: Proof::Nothing, lapses, reported_until: None, spares_waits: false }
    }

    pub(crate) fn undoing(lapses: Time) -> Self {
        Self { reported_until: Some(Time::NEVER), ..Self::lapsing(lapses) }
    }

    pub(crate) fn may_block(&self, is_for_wait: bool, now: Time) -> bool {
        now < self.lapses && !(self.spares_waits && is_for_wait)
    }

    fn is_reported(&self, now: Time) -> bool {
        self.reported_until.is_some_and(|until| now < until)
    }
}

/// See the [module](self).
#[derive(Default)]
pub(crate) struct NameState {
    /// Nearly every name has at most one, for which a map would take four times the memory.
    requests: Vec<LatestRequest>,
    strays: HashMap<AttemptId, Stray>,
    /// The strays, weakest first. A name can have thousands while its readers release.
    by_proof: BTreeSet<(Proof, AttemptId)>,
    /// Orders requests and replies.
    sequence: u64,
    /// The locks of this name. Each knows its *place* here.
    locks: Vec<LockState>,
}

impl NameState {
    /// Adds a lock, and returns its place in `locks`. Replacing its [`LockState`] with the default closes it.
    pub(crate) fn open(&mut self, primitive: Primitive) -> usize {
        let place = self.locks.iter().position(|lock| lock.primitive().is_none()).unwrap_or(self.locks.len());
        // Nearly every name has one lock, so don't reserve room for more at first.
        self.locks.reserve_exact(usize::from(self.locks.is_empty()));
        self.locks.resize_with(self.locks.len().max(place + 1), LockState::default);
        self.locks[place] = LockState::new(primitive);
        place
    }

    pub(super) fn lock(&mut self, place: usize) -> &mut LockState {
        &mut self.locks[place]
    }

    /// Records a request that may be granted.
    pub(crate) fn sent(&mut self, id: AttemptId, is_for_wait: bool, now: Time) {
        self.sequence += 1;
        let sequence = self.sequence;
        let proof = self.proof_at(now, is_for_wait);
        self.requests.retain(|request| request.id != id);
        self.requests.reserve_exact(usize::from(self.requests.is_empty()));
        self.requests.push(LatestRequest {
            id,
            sent: now,
            is_for_wait,
            is_answered: false,
            sequence,
            proof,
            is_rival_shown: false,
        });
    }

    /// Records a reply that holds nothing.
    pub(crate) fn refused(&mut self, id: AttemptId) {
        self.sequence += 1;
        if let Some(request) = self.requests.iter_mut().find(|request| request.id == id) {
            request.is_answered = true;
            request.sequence = self.sequence;
        }
    }

    /// Records that the server's reply names another holder.
    pub(crate) fn rival_shown(&mut self, id: AttemptId) {
        if let Some(request) = self.requests.iter_mut().find(|request| request.id == id) {
            request.is_rival_shown = true;
        }
    }

    /// Records a failed request that holds nothing now, but may have held the lock for a moment.
    pub(crate) fn failed(&mut self, id: AttemptId) {
        if self.is_asking(id) {
            for request in &mut self.requests {
                request.proof = Proof::Nothing;
            }
        }
        self.refused(id);
    }

    /// Records that an attempt or a hold has no caller any more.
    pub(crate) fn given_up(&mut self, id: AttemptId, stray: Stray, now: Time) {
        // Pruning only before the map grows keeps the cost constant.
        if self.strays.len() == self.strays.capacity() {
            self.prune(now);
            self.strays.reserve(self.strays.len());
        }
        self.settled(id);
        self.strays.insert(id, stray);
        self.by_proof.insert((stray.proof, id));
        for request in self.requests.iter_mut().filter(|request| !(stray.spares_waits && request.is_for_wait)) {
            request.proof = request.proof.min(stray.proof);
        }
    }

    pub(crate) fn undo_failed(&mut self, id: AttemptId, reported_until: Time) {
        if let Some(stray) = self.strays.get_mut(&id) {
            stray.reported_until = Some(reported_until);
            stray.spares_waits = false;
        }
    }

    /// Records that a request has become a hold or has left nothing, or that a stray is undone.
    pub(crate) fn settled(&mut self, id: AttemptId) {
        self.requests.retain(|request| request.id != id);
        // A free lock has no strays, and `remove` hashes the id even if the map is empty.
        if self.strays.is_empty() {
            return;
        }
        if let Some(stray) = self.strays.remove(&id) {
            self.by_proof.remove(&(stray.proof, id));
        }
    }

    /// Decides what the refusal of the request `id` means to a call that began at `since`, and lets `lock` see the
    /// rival. Without an `id`, only this client's holds count.
    pub(crate) fn judge(&mut self, lock: usize, id: Option<AttemptId>, since: Time, now: Time) -> Refusal {
        let wait = self.locks[lock].wait_state();
        // Until that wait is abandoned, it may explain any refusal.
        let id = id.filter(|_| wait != Some(WaitState::MustAbandon));
        let Some(proof) = id.map_or(Some(Proof::Nothing), |id| self.proof_of(id)) else { return Refusal::NotYetKnown };
        // A holder in this process is a rival too. Look for one only if the refusal leaves a doubt.
        let is_held_here = (proof != Proof::Certain || wait == Some(WaitState::Unexplained)) && self.is_held_here(lock);
        let single_attempt = self.requests.iter().find(|request| Some(request.id) == id && !request.is_for_wait);
        let lock = &mut self.locks[lock];
        let proof = if is_held_here { Proof::Certain } else { proof };
        if !is_held_here && wait == Some(WaitState::Unexplained) {
            // No stray explains this refusal, so the lock belongs to a rival or to our own wait.
            if proof.covers(since) {
                lock.set_wait(WaitState::MustAbandon);
            }
            return Refusal::AskAgain;
        }
        lock.see(proof, now);
        if let Some(request) = single_attempt {
            lock.note_refusal(proof, request.sent);
        }
        if proof.covers(since) { Refusal::Rival } else { Refusal::AskAgain }
    }

    /// Returns `None` while a request that overlapped this one awaits its reply.
    fn proof_of(&self, id: AttemptId) -> Option<Proof> {
        let request = self.requests.iter().find(|request| request.id == id)?;
        let is_open = || self.requests.iter().any(|other| !other.is_answered && other.sequence < request.sequence);
        match request.proof {
            _ if request.is_rival_shown => Some(Proof::Certain),
            proof => (proof == Proof::Nothing || !is_open()).then_some(proof),
        }
    }

    /// Returns what a refusal at `time` would prove, given the strays that aren't undone.
    pub(crate) fn proof_at(&self, time: Time, is_for_wait: bool) -> Proof {
        let weakest = self.by_proof.iter().find(|(_, id)| self.strays[id].may_block(is_for_wait, time));
        weakest.map_or(Proof::Certain, |(proof, _)| *proof)
    }

    /// Returns whether this client's own holds keep a new caller from acquiring `lock`, whatever their options.
    pub(crate) fn is_held_here(&self, lock: usize) -> bool {
        let Some(wanted) = self.locks[lock].primitive() else { return false };
        let blocking = self.locks.iter().filter(|lock| lock.primitive().is_some_and(|held| excludes(held, wanted)));
        blocking.map(LockState::holds).sum::<u32>() >= wanted.limit().unwrap_or(1)
    }

    pub(crate) fn is_asking(&self, id: AttemptId) -> bool {
        self.requests.iter().any(|request| request.id == id && !request.is_answered)
    }

    /// Returns the requests that await their replies.
    pub(crate) fn open_requests(&self) -> Vec<AttemptId> {
        self.requests.iter().filter(|request| !request.is_answered).map(|request| request.id).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.requests.is_empty() && self.strays.is_empty()
    }

    /// Returns whether the lock may still be held, because a release or an undo is not confirmed.
    pub(crate) fn is_unconfirmed(&self, now: Time) -> bool {
        self.strays.values().any(|stray| stray.is_reported(now))
    }

    /// Forgets the strays that lapsed long ago. Returns whether any is left.
    pub(crate) fn prune(&mut self, now: Time) -> bool {
        self.strays.retain(|_, stray| now < stray.lapses.after(REMEMBERED_FOR) || stray.is_reported(now));
        self.by_proof.retain(|(_, id)| self.strays.contains_key(id));
        !self.strays.is_empty()
    }
}

/// Returns whether a hold of `held` can block an acquire of `wanted` under the same name.
fn excludes(held: Primitive, wanted: Primitive) -> bool {
    use Primitive::{Mutex, Permit, Read, UpgradeableRead, Write};
    match (held, wanted) {
        (Mutex, Mutex) | (Write, Read) | (Read | UpgradeableRead | Write, Write) => true,
        (UpgradeableRead | Write, UpgradeableRead) => true,
        (Permit(held), Permit(wanted)) => held == wanted,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::Refusal::{AskAgain, NotYetKnown, Rival};
    use super::*;
    use crate::calls::budget::{Call, CallKind, Pace};
    use crate::clock::ManualClock;

    const OWN: AttemptId = AttemptId(1);
    const OTHER: AttemptId = AttemptId(2);

    fn at(second: u64) -> Time {
        Time::ZERO.after(Duration::from_secs(second))
    }

    fn mutex() -> (NameState, usize) {
        let mut state = NameState::default();
        let lock = state.open(Primitive::Mutex);
        (state, lock)
    }

    /// Sends a request at second 10, and judges its refusal for a call that began at `since`.
    fn refusal(state: &mut NameState, lock: usize, is_for_wait: bool, since: u64) -> Refusal {
        state.sent(OWN, is_for_wait, at(10));
        state.refused(OWN);
        state.judge(lock, Some(OWN), at(since), at(10))
    }

    #[test]
    fn refusal_without_a_stray_shows_a_rival_until_the_wait_fails() {
        let (mut state, lock) = mutex();
        assert_eq!(refusal(&mut state, lock, false, 10), Rival);
        assert_eq!([10, 11].map(|since| state.locks[lock].has_seen_rival_since(at(since))), [true, false]);
        assert!(state.locks[lock].forget_rivals() && !state.locks[lock].has_seen_rival_since(at(0)));
    }

    #[test]
    fn stray_explains_a_refusal_until_it_lapses_or_is_undone() {
        for (lapses, is_undone, expected) in [(11, false, AskAgain), (10, false, Rival), (11, true, Rival)] {
            let (mut state, lock) = mutex();
            state.given_up(OTHER, Stray::undoing(at(lapses)), at(1));
            if is_undone {
                state.settled(OTHER);
            }
            assert_eq!(refusal(&mut state, lock, false, 10), expected);
        }
    }

    #[test]
    fn release_is_a_rival_only_to_calls_that_began_before_it() {
        let (mut state, lock) = mutex();
        state.given_up(OTHER, Stray { proof: Proof::Until(at(5)), ..Stray::undoing(at(30)) }, at(5));
        assert_eq!([4, 5].map(|since| refusal(&mut state, lock, false, since)), [Rival, AskAgain]);
    }

    #[test]
    fn leaving_waiter_spares_the_next_wait_unless_its_undo_fails() {
        let (mut state, lock) = mutex();
        state.given_up(OTHER, Stray { spares_waits: true, ..Stray::undoing(at(30)) }, at(5));
        assert_eq!([true, false].map(|is_for_wait| refusal(&mut state, lock, is_for_wait, 10)), [Rival, AskAgain]);
        state.undo_failed(OTHER, at(30));
        assert_eq!(refusal(&mut state, lock, true, 10), AskAgain);
    }

    #[test]
    fn overlapping_request_decides_by_how_it_ends() {
        type End = fn(&mut NameState);
        let ends: [(End, Refusal); 4] = [
            (|state| state.refused(OTHER), Rival),
            (|state| state.failed(OTHER), AskAgain),
            (|state| state.given_up(OTHER, Stray::undoing(at(30)), at(10)), AskAgain),
            (|state| state.rival_shown(OWN), Rival),
        ];
        for (end, expected) in ends {
            let (mut state, lock) = mutex();
            state.sent(OTHER, false, at(9));
            assert_eq!(refusal(&mut state, lock, false, 10), NotYetKnown);
            end(&mut state);
            assert_eq!(state.judge(lock, Some(OWN), at(10), at(10)), expected);
        }
    }

    #[test]
    fn own_hold_is_a_rival_to_each_lock_that_it_excludes() {
        let mut state = NameState::default();
        let [read, write, mutex] = [Primitive::Read, Primitive::Write, Primitive::Mutex].map(|it| state.open(it));
        state.locks[read].add_hold();
        state.given_up(OTHER, Stray::undoing(at(30)), at(5));
        assert_eq!([read, write, mutex].map(|lock| refusal(&mut state, lock, false, 10)), [AskAgain, Rival, AskAgain]);
    }

    #[test]
    fn refusal_beside_an_unexplained_wait_has_that_wait_abandoned() {
        let (mut state, lock) = mutex();
        let call = Call::new(&Pace::new(ManualClock::new()), CallKind::Unlimited, Duration::MAX);
        state.locks[lock].begin_wait(OTHER, call);
        state.locks[lock].set_wait(WaitState::Unexplained);
        assert_eq!(refusal(&mut state, lock, false, 10), AskAgain);
        assert!(
            state.locks[lock].wait_state() == Some(WaitState::MustAbandon)
                && !state.locks[lock].has_seen_rival_since(at(0))
        );
    }

    #[test]
    fn stray_is_forgotten_a_minute_after_its_lapse_unless_it_is_reported() {
        let (mut state, _) = mutex();
        state.given_up(OWN, Stray::undoing(at(30)), at(0));
        assert!(state.prune(at(100)) && state.is_unconfirmed(at(100)));
        state.undo_failed(OWN, at(30));
        assert!(state.prune(at(89)) && !state.is_unconfirmed(at(89)));
        assert!(!state.prune(at(90)));
    }
}
