//! Counts the votes of an attempt.

use std::time::Duration;

use pilotman_core::clock::Time;
use pilotman_core::{Error, Verdict, Vote, Votes};

use super::QuorumAcquire;
use super::node::{NodeGrant, NodeState};
use crate::common::kind::Kind;
use crate::lease::grant_deadline;
use crate::quorum::lock::{NodeSet, Rival, bit};

/// The result of an attempt so far.
pub(super) enum Progress {
    Won,
    /// Another client has a quorum.
    Taken,
    /// Enough nodes have answered, but their answers give nobody a quorum.
    Split,
    /// Too few nodes can vote.
    NoQuorum,
    /// Too few nodes have answered so far.
    Pending,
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
        let connect_timeout = |index: usize| self.quorum.members[index].node.spec.connect_timeout.limit();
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
        let mut unusable = 0;
        let mut pending = 0;
        let mut answered = 0;
        for (index, node) in self.nodes.iter().enumerate() {
            if has_failed(index, node) || !is_waiter && node.in_flight.is_none() && is_quarantined(index) {
                unusable += 1;
            } else if node.in_flight.is_some() {
                pending += 1;
            } else {
                answered += 1;
            }
        }
        match () {
            () if self.nodes.len() - unusable < needed => Progress::NoQuorum,
            // The pending replies may still show that too many nodes are quarantined, which is not contention.
            () if answered < needed => Progress::Pending,
            () if self.rival_has_quorum() => Progress::Taken,
            () if self.rivals().next().is_none() && granted + pending >= needed => Progress::Pending,
            () => Progress::Split,
        }
    }

    /// Returns the grants that the current refusals name, each with its age when the refused request was sent.
    fn rivals(&self) -> impl Iterator<Item = (&Rival, Duration)> {
        self.nodes.iter().filter_map(|node| {
            let (refusal, (rival, since)) = node.refusal.as_ref().zip(node.rival.as_ref())?;
            Some((rival, refusal.sent.since(*since)))
        })
    }

    /// Returns whether a quorum of the nodes names the same rival. A node with several holders counts for any rival.
    fn rival_has_quorum(&self) -> bool {
        let hashes = || self.rivals().map(|(rival, _)| &rival.hash);
        hashes().any(|one| hashes().filter(|other| other.is_empty() || *other == one).count() >= self.lock.needed)
    }

    /// Reports a rival to the engine if the attempt would have failed even without this client's other grants.
    pub(super) fn report_rival(&self) {
        let names_other = |node: &&NodeState| {
            let refusal = node.refusal.as_ref().zip(node.rival.as_ref());
            refusal.is_some_and(|(refusal, (rival, _))| refusal.is_foreign || rival.is_alive)
        };
        // The holder of a shared lock need not be what blocks the attempt.
        if self.lock.kind == Kind::Mutex
            && self.nodes.iter().filter(names_other).count() >= self.lock.needed
            && let Ok(environment) = self.quorum.environment()
        {
            environment.events.contended_by_rival(&self.attempt.spec.target.name, self.attempt.id);
        }
    }

    /// Returns the number of nodes that don't show who has the lock. A quarantined node may have lost the holder's key.
    fn silent(&self) -> usize {
        self.nodes.iter().filter(|node| node.refusal.is_none() && (!node.has_grant() || node.is_quarantined)).count()
    }

    /// Returns the age from which a grant can't belong to a single attempt that is about to give up. It is more than
    /// half the length of an attempt, so two attempts can't each take the other for the holder.
    fn min_hold_age(&self) -> Duration {
        self.limit * 2 / 3
    }

    /// Returns whether old grants and silent nodes together rule out a quorum. The owner of such a grant is taken to
    /// have the silent nodes too, but only if it is known to be alive.
    pub(super) fn is_blocked_by_old_holds(&self) -> bool {
        let silent = self.silent();
        let min_age = self.min_hold_age();
        let old = self.rivals().filter(|(rival, age)| *age >= min_age && (rival.is_alive || silent == 0)).count();
        old > 0 && self.nodes.len() - old - silent < self.lock.needed
    }

    /// Returns whether a waiter has found that others hold the lock.
    pub(super) fn is_contended(&self) -> bool {
        self.tally().verdict() == Verdict::Conflicted
            && (self.silent() == 0 || self.rival_has_quorum() || self.is_blocked_by_old_holds())
    }

    /// Returns the vote of each node, given the nodes whose grants count.
    pub(super) fn node_votes(&self, counted: NodeSet) -> impl Iterator<Item = Vote> {
        let now = self.quorum.now();
        let is_quarantined =
            move |index: usize| self.nodes[index].is_quarantined || self.quorum.members[index].is_quarantined(now);
        self.nodes.iter().enumerate().map(move |(index, node)| match node {
            NodeState { error: Some(error), .. } => Vote::Failed(error.clone()),
            NodeState { vote: Some(_), .. } if counted & bit(index) != 0 => Vote::Granted,
            // A grant also doesn't count while it is stale, while a check of its node's clock is due, or until a
            // majority is out of quarantine. Such a node can vote, so don't report it as `SetAside`.
            NodeState { vote: Some(_), .. } if !is_quarantined(index) => Vote::Granted,
            NodeState { vote: Some(_), .. } => Vote::SetAside,
            // This is no proof of contention: the node's "holder" may be a client that waits for the quarantine to end.
            NodeState { refusal: Some(_), .. } if is_quarantined(index) => Vote::SetAside,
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
        let mut votes = self.tally();
        if !self.was_contended && self.silent() > 0 {
            // The engine judges a wait that times out by these votes, and a split must end as "no quorum".
            for node in votes.nodes.iter_mut().filter(|node| matches!(node.vote, Vote::Conflicted)) {
                node.vote = Vote::Failed(Error::unavailable("granted to a client that may have no quorum"));
            }
        }
        self.lock.set_refusal(Some(votes));
    }
}
