//! Counts the votes of an attempt.

use pilotman_core::clock::Time;
use pilotman_core::{Vote, Votes};

use super::{NodeGrant, NodeState, QuorumAcquire};
use crate::lock::grant_deadline;
use crate::quorum::lock::{NodeSet, bit};

/// The result of an attempt so far.
pub(super) enum Progress {
    Won,
    /// The attempt can't get a quorum now.
    Lost(Winner),
    /// Too few nodes can vote.
    NoQuorum,
    Open,
}

/// The winner of a vote that this attempt lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Winner {
    /// Another client has a quorum.
    Another,
    /// Another client has a quorum if the silent nodes voted for it.
    Undecided,
    /// The votes are split.
    Nobody,
}

impl QuorumAcquire<'_> {
    /// Returns the votes that count now.
    pub(super) fn votes(&self, now: Time) -> impl Iterator<Item = (usize, NodeGrant)> {
        let since = self.quorum.votes_count_from();
        self.nodes.iter().enumerate().filter_map(move |(at, node)| {
            let vote =
                node.vote.filter(|vote| now < grant_deadline(vote.from, self.grant_lease) && vote.from >= since)?;
            let member = &self.quorum.members[at];
            let counts = !node.is_quarantined
                && !member.is_quarantined(now)
                && (member.is_clock_checked(now) || !self.quorum.can_check_clocks());
            counts.then_some((at, vote))
        })
    }

    pub(super) fn progress(&self, now: Time) -> Progress {
        let needed = self.lock.needed;
        let won = self.votes(now).count();
        if won >= needed {
            return Progress::Won;
        }
        let limit = |at: usize| self.quorum.members[at].node.spec.connect_timeout;
        let waits = self.ticket.is_some();
        let is_bad = |at: usize, node: &NodeState| {
            node.error.as_ref().is_some_and(|error| {
                let long = node.failing.is_some_and(|(since, _)| now.since(since) >= limit(at));
                !waits || long || !error.is_retryable()
            })
        };
        let is_quarantined = |at: usize| self.nodes[at].is_quarantined || self.quorum.members[at].is_quarantined(now);
        let (mut open, mut bad) = (0, 0);
        for (at, node) in self.nodes.iter().enumerate() {
            if is_bad(at, node) || !waits && node.in_flight.is_none() && is_quarantined(at) {
                bad += 1;
            } else if node.in_flight.is_some() {
                open += 1;
            }
        }
        if self.nodes.len() - bad < needed {
            return Progress::NoQuorum;
        }
        if won + open >= needed {
            return Progress::Open;
        }
        let holders = || self.nodes.iter().filter_map(|node| node.refusal.as_ref()).map(|refusal| &refusal.holder);
        // An offered grant stays ours until the node replies. If two attempts each credited it to the other, both would
        // give up.
        let is_unknown = |node: &&NodeState| node.vote.is_none() && node.refusal.is_none() && !node.is_offered();
        let unknown = self.nodes.iter().filter(is_unknown).count();
        let rival_has_at_least = |least: usize| {
            // An empty hash stands for several readers or permits.
            holders().any(|one| one.is_empty() || holders().filter(|other| *other == one).count() >= least)
        };
        let is_open = |node: &NodeState| is_unknown(&node) && node.in_flight.is_some();
        Progress::Lost(match () {
            () if rival_has_at_least(needed) => Winner::Another,
            () if rival_has_at_least(needed.saturating_sub(unknown)) && self.nodes.iter().any(is_open) => {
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
        self.nodes.iter().enumerate().map(move |(at, node)| match node {
            NodeState { error: Some(error), .. } => Vote::Failed(error.clone()),
            NodeState { vote: Some(_), .. } if counted & bit(at) != 0 => Vote::Granted,
            NodeState { vote: Some(_), .. } => Vote::SetAside,
            NodeState { refusal: Some(_), .. } => Vote::Conflicted,
            _ => Vote::Open,
        })
    }

    pub(super) fn tally(&self) -> Votes {
        let counted = self.votes(self.quorum.now()).fold(0, |nodes, (at, _)| nodes | bit(at));
        self.quorum.votes(self.lock.needed, self.node_votes(counted))
    }

    pub(super) fn remember_votes(&self) {
        self.lock.set_refusal(Some(self.tally()));
    }
}
