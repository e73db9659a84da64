//! Counts the votes of an attempt.

use pilotman_core::clock::Time;
use pilotman_core::{Vote, Votes};

use super::{NodeGrant, NodeState, QuorumAcquire};
use crate::lock::grant_deadline;
use crate::quorum::lock::{NodeSet, bit};

/// The result of an attempt so far.
pub(super) enum Progress {
    Won,
    /// The attempt lost the vote: it can't get a quorum now. This is unrelated to a lost hold.
    Lost(Winner),
    /// Too few nodes can vote.
    NoQuorum,
    /// Pending replies may still complete a quorum.
    Pending,
}

/// Who got the lock instead of this attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Winner {
    /// Another client has a quorum or is assumed to have one, or this attempt has no grant at all.
    Another,
    /// Another client has a quorum if the nodes that haven't replied yet voted for it.
    Undecided,
    /// The votes are split.
    Nobody,
}

impl QuorumAcquire<'_> {
    /// Returns the votes that count now.
    pub(super) fn votes(&self, now: Time) -> impl Iterator<Item = (usize, NodeGrant)> {
        let since = self.quorum.votes_count_from();
        self.nodes.iter().enumerate().filter_map(move |(index, node)| {
            let vote =
                node.vote.filter(|vote| now < grant_deadline(vote.from, self.grant_lease) && vote.from >= since)?;
            let member = &self.quorum.members[index];
            let counts = !node.is_quarantined
                && !member.is_quarantined(now)
                && (member.is_clock_checked(now) || !self.quorum.can_check_clocks());
            counts.then_some((index, vote))
        })
    }

    pub(super) fn progress(&self, now: Time) -> Progress {
        let needed = self.lock.needed;
        let granted = self.votes(now).count();
        if granted >= needed {
            return Progress::Won;
        }
        let connect_timeout = |index: usize| self.quorum.members[index].node.spec.connect_timeout;
        let is_waiter = self.ticket.is_some();
        let has_failed = |index: usize, node: &NodeState| {
            node.error.as_ref().is_some_and(|error| {
                let has_failed_too_long =
                    node.failing.is_some_and(|(since, _)| now.since(since) >= connect_timeout(index));
                !is_waiter || has_failed_too_long || !error.is_retryable()
            })
        };
        let is_quarantined =
            |index: usize| self.nodes[index].is_quarantined || self.quorum.members[index].is_quarantined(now);
        let (mut pending, mut pending_quarantined, mut unusable) = (0, 0, 0);
        for (index, node) in self.nodes.iter().enumerate() {
            if has_failed(index, node) || !is_waiter && node.in_flight.is_none() && is_quarantined(index) {
                unusable += 1;
            } else if node.in_flight.is_some() {
                pending += 1;
                pending_quarantined += usize::from(!is_waiter && is_quarantined(index));
            }
        }
        if self.nodes.len() - unusable < needed {
            return Progress::NoQuorum;
        }
        // If pending replies from quarantined nodes are about to rule out a quorum, wait for them instead of reporting
        // contention.
        if granted + pending >= needed || self.nodes.len() - unusable - pending_quarantined < needed {
            return Progress::Pending;
        }
        let holders = || self.nodes.iter().filter_map(|node| node.refusal.as_ref()).map(|refusal| &refusal.holder);
        // A grant that we offered to an earlier waiter stays ours until the node replies. If two attempts each assumed
        // that the other had received that grant, both would give up.
        let is_unknown = |node: &&NodeState| node.vote.is_none() && node.refusal.is_none() && !node.is_offered();
        let unknown = self.nodes.iter().filter(is_unknown).count();
        let rival_has_at_least = |min_votes: usize| {
            // A refusal names the holder by a hash, which is empty if several readers or permits hold the lock.
            holders().any(|one| one.is_empty() || holders().filter(|other| *other == one).count() >= min_votes)
        };
        let awaits_reply = |node: &NodeState| is_unknown(&node) && node.in_flight.is_some();
        Progress::Lost(match () {
            () if rival_has_at_least(needed) => Winner::Another,
            () if rival_has_at_least(needed.saturating_sub(unknown)) && self.nodes.iter().any(awaits_reply) => {
                Winner::Undecided
            }
            () if rival_has_at_least(needed.saturating_sub(unknown))
                || !self.nodes.iter().any(NodeState::has_grant) =>
            {
                Winner::Another
            }
            () => Winner::Nobody,
        })
    }

    /// Returns the vote of each node, given the nodes whose grants count.
    pub(super) fn node_votes(&self, counted: NodeSet) -> impl Iterator<Item = Vote> {
        let is_majority_voting = self.quorum.votes_count_from() != Time::NEVER;
        self.nodes.iter().enumerate().map(move |(index, node)| match node {
            NodeState { error: Some(error), .. } => Vote::Failed(error.clone()),
            NodeState { vote: Some(_), .. } if counted & bit(index) != 0 => Vote::Granted,
            // No grant counts until a majority is out of quarantine. This node itself is not quarantined, so don't
            // report it as `SetAside`.
            NodeState { vote: Some(_), is_quarantined: false, .. } if !is_majority_voting => Vote::Granted,
            NodeState { vote: Some(_), .. } => Vote::SetAside,
            // This is no proof of contention: the node's "holder" may be a client that waits for the quarantine to end.
            NodeState { refusal: Some(_), is_quarantined: true, .. } => Vote::SetAside,
            NodeState { refusal: Some(_), .. } => Vote::Conflicted,
            _ => Vote::Open,
        })
    }

    /// Returns the current vote of each node, for an error report.
    pub(super) fn tally(&self) -> Votes {
        let counted = self.votes(self.quorum.now()).fold(0, |nodes, (index, _)| nodes | bit(index));
        self.quorum.votes(self.lock.needed, self.node_votes(counted))
    }

    /// Stores the current votes with the lock, so that the error of a failed acquire can include them.
    pub(super) fn remember_votes(&self) {
        self.lock.set_refusal(Some(self.tally()));
    }
}
