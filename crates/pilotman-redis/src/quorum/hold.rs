//! Tracks which nodes count toward a hold's quorum.
//!
//! A *round* is one renewal on all nodes. A *fill* copies the hold to a node that lacks it. A node *yields* a grant by
//! passing it to an earlier waiter. An attempt offers to yield its grants while the votes are split.

use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::task::{Context, Poll, Waker};

use foldhash::HashMap;
use futures_util::StreamExt;
use pilotman_core::backend::{Attempt, AttemptId, Events};
use pilotman_core::clock::Time;
use pilotman_core::{LossReason, Vote, Votes, unstable};

use super::lock::{NodeReply, NodeSet, PendingReplies, Reply, bit};

/// A recent hold that some nodes may still lack.
pub(super) struct NewHold {
    pub(super) hold: Weak<QuorumHold>,
    pub(super) since: Time,
    /// The number of follow-up renewals so far.
    pub(super) rounds: u8,
}

/// A hold on a quorum.
pub(super) struct QuorumHold {
    pub(super) attempt: Attempt,
    /// The token of the grant; 0 if the hold has none.
    pub(super) first_token: u64,
    needed: usize,
    /// The nodes that were sent an acquire request.
    reached: NodeSet,
    /// For each node: when the offers to yield that it hasn't answered expire, in ms on that node's clock.
    may_yield_until: Vec<u64>,
    state: Mutex<State>,
    /// The acquire requests that were still in flight when the quorum was reached.
    late: Mutex<Option<PendingReplies>>,
    registry: HoldRegistry,
}

struct State {
    token: Option<u64>,
    /// The nodes that count toward the quorum: those that voted for the hold, and those that confirmed it in a
    /// successful round.
    counted: NodeSet,
    /// A counted node has lost the hold, and no renewal has succeeded since.
    is_in_doubt: bool,
    /// The nodes that reported a forced release.
    force_released: NodeSet,
    /// The nodes with a fill request in flight.
    filling: NodeSet,
    /// The nodes that may have a queue entry.
    queued: NodeSet,
    /// The hold was released or lost.
    is_ended: bool,
    votes: Vec<Vote>,
    /// The sequence number of the last request.
    number: u64,
}

/// The state of an attempt when it reaches its quorum.
pub(super) struct HoldStart {
    /// The nodes that voted for the hold.
    pub(super) counted: NodeSet,
    /// The nodes that may have a queue entry.
    pub(super) queued: NodeSet,
    pub(super) reached: NodeSet,
    pub(super) votes: Vec<Vote>,
    pub(super) may_yield_until: Vec<u64>,
    /// The sequence number of the last request.
    pub(super) number: u64,
    /// The requests in flight. A node runs them before any later request.
    pub(super) late: Option<PendingReplies>,
}

/// A node's reply to a renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Found {
    Held,
    Gone,
}

/// The replies to one renewal so far.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Round {
    held: NodeSet,
    gone: NodeSet,
    /// The nodes on which a request in flight might still yield the grant.
    may_yield: NodeSet,
    succeeded: bool,
}

impl Round {
    /// Returns the nodes that lack the hold.
    pub(super) fn missing(&self, node_count: usize) -> impl Iterator<Item = usize> + use<> {
        let gone = self.gone & !self.held;
        (0..node_count).filter(move |index| gone & bit(*index) != 0)
    }
}

/// The result of a round so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RoundResult {
    /// A quorum of the counted nodes has the hold.
    Kept,
    /// Too few counted nodes remain.
    Lost,
    /// The round is still undecided.
    Open,
}

impl QuorumHold {
    pub(super) fn new(
        attempt: Attempt,
        token: u64,
        needed: usize,
        start: HoldStart,
        registry: &HoldRegistry,
    ) -> Arc<Self> {
        let HoldStart { counted, queued, reached, votes, may_yield_until, number, late } = start;
        let state = State {
            token: (token > 0).then_some(token),
            counted,
            is_in_doubt: false,
            force_released: 0,
            filling: 0,
            queued,
            is_ended: false,
            votes,
            number,
        };
        let id = attempt.id;
        let state = Mutex::new(state);
        let late = Mutex::new(late);
        let hold = Arc::new(Self {
            attempt,
            first_token: token,
            needed,
            reached,
            may_yield_until,
            state,
            late,
            registry: registry.clone(),
        });
        registry.holds().insert(id, Arc::downgrade(&hold));
        hold
    }

    fn state(&self) -> MutexGuard<'_, State> {
        unstable::lock(&self.state)
    }

    /// Returns the token that the holder uses; `None` if it has none, or while a local hand-off replaces it.
    pub(super) fn token(&self) -> Option<u64> {
        self.state().token
    }

    pub(super) fn set_token(&self, token: Option<u64>) {
        self.state().token = token;
    }

    /// Counts a node's reply to a renewal.
    pub(super) fn count_reply(&self, round: &mut Round, index: usize, found: Found, node_time: u64) -> RoundResult {
        let mut state = self.state();
        match found {
            Found::Held => {
                round.held |= bit(index);
                if node_time <= self.may_yield_until[index] {
                    round.may_yield |= bit(index);
                }
                state.votes[index] = Vote::Granted;
            }
            Found::Gone => {
                round.gone |= bit(index);
                // The node counts again after a fill and a renewal.
                state.is_in_doubt |= state.counted & bit(index) != 0;
                state.counted &= !bit(index);
                state.votes[index] = Vote::Conflicted;
            }
        }
        let count = |nodes: NodeSet| nodes.count_ones() as usize;
        if count(state.counted & round.held) >= self.needed {
            // A node starts to count once it confirms the hold in the same round as a quorum of counted nodes. A fill
            // alone is not enough, because another holder may have come and gone before the fill.
            state.counted |= round.held & !round.may_yield;
            state.is_in_doubt = false;
            round.succeeded = true;
            return RoundResult::Kept;
        }
        if count(state.counted) < self.needed {
            return RoundResult::Lost;
        }
        RoundResult::Open
    }

    /// Ends a round in which some counted nodes stayed silent. If no counted node has reported the hold gone, no other
    /// client can have had a quorum. So the filled nodes count in place of the silent ones.
    pub(super) fn finish_round(&self, round: &mut Round) -> RoundResult {
        let mut state = self.state();
        let confirmed = round.held & !round.may_yield;
        if state.is_in_doubt || (confirmed.count_ones() as usize) < self.needed {
            return RoundResult::Open;
        }
        state.counted |= confirmed;
        round.succeeded = true;
        RoundResult::Kept
    }

    /// Records that a request to a node failed.
    pub(super) fn set_error(&self, index: usize, error: &pilotman_core::Error) {
        self.state().votes[index] = Vote::Failed(error.clone());
    }

    /// Returns the request number if this node should be filled now. Each node gets one fill at a time.
    pub(super) fn begin_fill(&self, round: &Round, index: usize) -> Option<u64> {
        let mut state = self.state();
        let may_be_held = round.succeeded || !state.is_in_doubt;
        if !may_be_held || round.held & bit(index) != 0 || state.filling & bit(index) != 0 || state.is_ended {
            return None;
        }
        state.filling |= bit(index);
        state.queued |= bit(index);
        state.number += 1;
        Some(state.number)
    }

    pub(super) fn end_fill(&self, index: usize) {
        self.state().filling &= !bit(index);
    }

    /// Returns the nodes that count toward the quorum.
    pub(super) fn counted(&self) -> NodeSet {
        self.count_late_replies();
        self.state().counted
    }

    /// Returns the nodes that may have a grant or a queue entry.
    pub(super) fn touched(&self) -> NodeSet {
        let state = self.state();
        let left_no_state = |vote: &Vote| match vote {
            Vote::Conflicted => true,
            Vote::Failed(error) => error.has_no_effect(),
            _ => false,
        };
        let may_have_state = (0..state.votes.len())
            .filter(|index| !left_no_state(&state.votes[*index]))
            .fold(0, |all, index| all | bit(index));
        state.counted | state.queued | (may_have_state & self.reached)
    }

    /// Counts the acquire replies that arrived after the quorum was reached. A late grant is a full vote, because no
    /// other client can have had a quorum in between.
    pub(super) fn count_late_replies(&self) {
        let late = || unstable::lock(&self.late);
        // Polling may call the user's callbacks, so it happens outside the mutex.
        let Some(mut pending) = late().take() else { return };
        // Polling resends a request that got `NOSCRIPT`, and that acquire must not run after the release.
        if self.is_ended() {
            return;
        }
        let mut cx = Context::from_waker(Waker::noop());
        while let Poll::Ready(answer) = pending.poll_next_unpin(&mut cx) {
            let Some(NodeReply { index, reply, .. }) = answer else { return };
            let (vote, node_time) = match reply {
                Ok((Reply::Granted { is_quarantined: true, .. }, time)) => (Vote::SetAside, time),
                Ok((Reply::Granted { .. }, time)) => (Vote::Granted, time),
                Ok((_, time)) => (Vote::Conflicted, time),
                Err(error) => (Vote::Failed(error), 0),
            };
            let mut state = self.state();
            if matches!(vote, Vote::Granted) && node_time > self.may_yield_until[index] {
                state.counted |= bit(index);
            }
            state.votes[index] = vote;
        }
        *late() = Some(pending);
    }

    /// Reports to the engine that this hold is lost.
    pub(super) fn report_loss(&self) {
        self.registry.report_loss(self.attempt.id);
    }

    /// Returns whether no follow-up is needed: all of `nodes` count toward the quorum, or the hold has ended.
    pub(super) fn is_complete(&self, nodes: NodeSet) -> bool {
        self.count_late_replies();
        let state = self.state();
        state.is_ended || nodes & !state.counted == 0
    }

    /// Ends the hold. Returns the nodes that may have a queue entry.
    pub(super) fn end(&self) -> NodeSet {
        // Dropping the acquires records them as unanswered, which the release must know.
        drop(unstable::lock(&self.late).take());
        let mut state = self.state();
        state.is_ended = true;
        state.queued
    }

    pub(super) fn is_ended(&self) -> bool {
        self.state().is_ended
    }

    pub(super) fn votes(&self, labels: impl Iterator<Item = String>) -> Votes {
        self.count_late_replies();
        let state = self.state();
        let vote = |(index, vote): (usize, &Vote)| match vote {
            // The node has the hold, but doesn't count until it confirms the hold in the same round as a quorum.
            Vote::Granted if state.counted & bit(index) == 0 => Vote::SetAside,
            vote => vote.clone(),
        };
        Votes::new(self.needed, labels.zip(state.votes.iter().enumerate().map(vote)))
    }

    /// Returns the votes of one renewal.
    pub(super) fn votes_in(&self, round: &Round, labels: impl Iterator<Item = String>) -> Votes {
        let state = self.state();
        let vote = |(index, last): (usize, &Vote)| match (round.held & bit(index) != 0, state.counted & bit(index) != 0)
        {
            (true, true) => Vote::Granted,
            (true, false) => Vote::SetAside,
            // The node's `Granted` vote is from another round. It hasn't confirmed the hold in this round.
            (false, _) if matches!(last, Vote::Granted) => Vote::Open,
            (false, _) => last.clone(),
        };
        Votes::new(self.needed, labels.zip(state.votes.iter().enumerate().map(vote)))
    }
}

impl Drop for QuorumHold {
    fn drop(&mut self) {
        self.registry.holds().remove(&self.attempt.id);
    }
}

/// Receives notifications of forced releases, and reports holds that have lost their quorum.
#[derive(Clone, Default)]
pub(super) struct HoldRegistry(Arc<Registry>);

#[derive(Default)]
struct Registry {
    holds: Mutex<HashMap<AttemptId, Weak<QuorumHold>>>,
    events: Mutex<Option<Events>>,
}

impl HoldRegistry {
    pub(super) fn report_to(&self, events: Events) {
        *unstable::lock(&self.0.events) = Some(events);
    }

    fn holds(&self) -> MutexGuard<'_, HashMap<AttemptId, Weak<QuorumHold>>> {
        unstable::lock(&self.0.holds)
    }

    /// Handles a forced release on one node.
    pub(super) fn on_force_release(&self, index: usize, id: AttemptId) {
        let Some(hold) = self.holds().get(&id).and_then(Weak::upgrade) else { return };
        let is_lost = {
            let mut state = hold.state();
            state.force_released |= bit(index);
            (state.counted & !state.force_released).count_ones() < hold.needed as u32
        };
        if is_lost {
            self.report_loss(id);
        }
    }

    /// Reports that a hold has lost its quorum.
    pub(super) fn report_loss(&self, id: AttemptId) {
        let events = unstable::lock(&self.0.events).clone();
        if let Some(events) = events {
            events.lost(id, LossReason::Gone);
        }
    }
}

#[cfg(test)]
mod tests {
    use pilotman_core::backend::Spec;
    use pilotman_core::{LockOptions, Name, Primitive, Target};

    use super::*;

    fn hold(counted: &[usize], nodes: usize) -> Arc<QuorumHold> {
        let counted = counted.iter().map(|index| bit(*index)).sum();
        let votes = vec![Vote::Open; nodes];
        let may_yield_until = vec![0; nodes];
        let start = HoldStart { counted, queued: 0, reached: counted, votes, may_yield_until, number: 0, late: None };
        let target = Target { name: Name::new("m").unwrap(), primitive: Primitive::Mutex };
        let spec = Spec { target, options: LockOptions::default(), lease: None, prepared: Arc::new(()) };
        let attempt = Attempt { id: AttemptId(1), spec: Arc::new(spec), waits: false };
        QuorumHold::new(attempt, 1, nodes / 2 + 1, start, &HoldRegistry::default())
    }

    #[test]
    fn renewal_needs_a_quorum_of_the_voters() {
        let hold = hold(&[0, 1], 3);
        let mut round = Round::default();
        assert_eq!(hold.count_reply(&mut round, 2, Found::Held, 1), RoundResult::Open);
        assert_eq!(hold.count_reply(&mut round, 0, Found::Held, 1), RoundResult::Open, "node 2 has not voted for it");
        assert_eq!(
            hold.count_reply(&mut round, 1, Found::Gone, 1),
            RoundResult::Lost,
            "another client may have held the lock before node 2 was filled"
        );
    }

    #[test]
    fn node_counts_after_it_renews_together_with_a_quorum() {
        let hold = hold(&[0, 1], 3);
        let granted = || hold.votes(["a", "b", "c"].into_iter().map(str::to_owned)).granted();
        let mut round = Round::default();
        hold.count_reply(&mut round, 0, Found::Held, 1);
        hold.count_reply(&mut round, 2, Found::Held, 1);
        assert_eq!(granted(), 1, "node 2 does not count yet");
        assert_eq!(hold.count_reply(&mut round, 1, Found::Held, 1), RoundResult::Kept);
        assert_eq!(granted(), 3);
        let mut round = Round::default();
        assert_eq!(hold.count_reply(&mut round, 1, Found::Gone, 1), RoundResult::Open);
        assert_eq!(hold.count_reply(&mut round, 0, Found::Held, 1), RoundResult::Open);
        assert_eq!(hold.count_reply(&mut round, 2, Found::Held, 1), RoundResult::Kept);
    }

    #[test]
    fn filled_node_replaces_a_silent_voter_but_not_an_emptied_one() {
        let hold = hold(&[0, 1], 3);
        let mut round = Round::default();
        assert_eq!(hold.count_reply(&mut round, 0, Found::Held, 1), RoundResult::Open);
        assert_eq!(hold.count_reply(&mut round, 2, Found::Held, 1), RoundResult::Open);
        let mut doubted = round;
        assert_eq!(hold.finish_round(&mut round), RoundResult::Kept);
        assert_eq!(hold.count_reply(&mut doubted, 1, Found::Gone, 1), RoundResult::Kept, "two of three count");
        let hold = self::hold(&[0, 1], 3);
        let mut round = Round::default();
        hold.count_reply(&mut round, 2, Found::Held, 1);
        hold.count_reply(&mut round, 0, Found::Held, 1);
        hold.count_reply(&mut round, 1, Found::Gone, 1);
        assert_eq!(hold.finish_round(&mut round), RoundResult::Open);
    }

    #[test]
    fn node_gets_one_fill_at_a_time() {
        let hold = hold(&[0, 1], 3);
        let mut round = Round::default();
        hold.count_reply(&mut round, 0, Found::Held, 1);
        assert_eq!(hold.count_reply(&mut round, 1, Found::Held, 1), RoundResult::Kept);
        assert_eq!(hold.begin_fill(&round, 2), Some(1));
        assert_eq!(hold.begin_fill(&round, 2), None);
    }

    #[test]
    fn no_node_is_filled_if_the_hold_is_in_doubt_or_has_ended() {
        let hold = hold(&[0, 1, 3], 4);
        let mut round = Round::default();
        assert_eq!(hold.begin_fill(&round, 2), Some(1), "the hold is not in doubt yet");
        hold.end_fill(2);
        hold.count_reply(&mut round, 0, Found::Gone, 1);
        assert_eq!(hold.begin_fill(&round, 2), None);
        let hold = self::hold(&[0, 1], 3);
        hold.end();
        assert_eq!(hold.begin_fill(&Round::default(), 2), None);
    }

    #[test]
    fn ended_hold_does_not_resume_its_acquire_requests() {
        let hold = hold(&[0, 1], 3);
        let mut late = PendingReplies::default();
        late.push(Box::pin(async { panic!("the request was resumed") }));
        *hold.late.lock().unwrap() = Some(late);
        hold.end();
        assert!(hold.is_complete(0b111));
    }

    #[test]
    fn forced_releases_are_recorded_per_node() {
        let hold = hold(&[0, 1, 2], 3);
        let registry = hold.registry.clone();
        registry.on_force_release(0, AttemptId(1));
        assert_eq!(hold.state().force_released, 1);
        registry.on_force_release(1, AttemptId(1));
        assert_eq!(hold.state().force_released, 3);
        drop(hold);
        assert!(registry.holds().is_empty());
    }
}
