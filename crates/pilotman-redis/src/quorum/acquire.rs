//! Acquires a lock on a quorum, either in a [`single`] attempt or by waiting in the nodes' [`queue`]s.
//!
//! In this module, a *vote* usually means a grant. Its lease is measured from just before its request was sent. If the
//! vote arrives as a notification, the lease is measured from the last request that the node refused. An attempt wins
//! once a quorum of its votes is valid at the same time, and the hold lasts until the first of those votes expires.

use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::{Attempt, BackendError, Effect, Grant, Outcome};
use pilotman_core::clock::Time;
use pilotman_core::{Error, ErrorKind, Result};

use super::hold::{HoldStart, QuorumHold};
use super::lock::{NodeSet, PendingReplies, QuorumLock, bit, lease, request_limit};
use super::nodes::{Quorum, no_quorum};
use super::request::Requests;
use super::{follow_up, release, tokens};
use crate::common::pacing::{POLL_FIRST, REFRESH_INTERVAL, RETRY_FIRST};
use crate::lease::grant_deadline;

mod node;
mod queue;
mod single;
mod tally;

use node::NodeState;
use queue::TIE_BREAK_DELAY;

/// The state of one attempt.
struct QuorumAcquire<'a> {
    quorum: &'a Arc<Quorum>,
    attempt: &'a Attempt,
    lock: &'a QuorumLock,
    nodes: Vec<NodeState>,
    pending: PendingReplies,
    /// The time at which the wait began, which orders the queues; `None` while the attempt is not queued.
    ticket: Option<u64>,
    /// The lease that the requests ask for.
    grant_lease: Duration,
    /// How long one answer may take.
    limit: Duration,
    /// Whether the caller tries only once, and doesn't wait for the lock.
    is_single: bool,
    /// When the replies to the first round of a single attempt are due.
    replies_due: Time,
    /// Whether a single attempt has released its grants after a split vote.
    is_retry: bool,
    /// Whether the attempt has found that others hold the lock.
    was_contended: bool,
    /// When to offer the votes to earlier waiters.
    tie_break_at: Option<Time>,
    tie_break_interval: Duration,
    requests: Arc<Requests>,
    /// The number of grants at the last check.
    last_grant_count: usize,
    /// The current pause between polls while another library holds the lock.
    poll_pause: Duration,
}

/// Makes one round of requests. Returns `None` if the votes are split.
pub(super) async fn once(quorum: &Arc<Quorum>, attempt: &Attempt, is_single: bool) -> Result<Option<Outcome>> {
    let mut acquire = QuorumAcquire::new(quorum, attempt, is_single)?;
    let outcome = acquire.first_round().await;
    acquire.end(outcome.as_ref().map(Option::as_ref));
    outcome
}

/// Makes a single attempt, with further rounds while the votes are split.
pub(super) async fn attempt(quorum: &Arc<Quorum>, attempt: &Attempt) -> Result<Outcome> {
    let mut acquire = QuorumAcquire::new(quorum, attempt, true)?;
    let outcome = acquire.rounds().await;
    acquire.end(outcome.as_ref().map(Some));
    outcome.map_err(|error| acquire.with_effect(error))
}

/// Waits in the queues until a quorum grants the lock.
pub(super) async fn wait(quorum: &Arc<Quorum>, attempt: &Attempt) -> Result<Grant> {
    let mut acquire = QuorumAcquire::new(quorum, attempt, false)?;
    acquire.wait().await.map_err(|error| acquire.with_effect(error))
}

impl<'a> QuorumAcquire<'a> {
    fn new(quorum: &'a Arc<Quorum>, attempt: &'a Attempt, is_single: bool) -> Result<Self> {
        quorum.environment()?;
        let now = quorum.now();
        let lease = lease(attempt);
        Ok(Self {
            quorum,
            attempt,
            lock: attempt.spec.prepared(),
            nodes: quorum.members.iter().map(|_| NodeState::new(now)).collect(),
            pending: PendingReplies::default(),
            ticket: None,
            grant_lease: lease,
            limit: request_limit(attempt),
            is_single,
            replies_due: Time::NEVER,
            is_retry: false,
            was_contended: false,
            tie_break_at: None,
            tie_break_interval: TIE_BREAK_DELAY,
            requests: Requests::new(quorum, attempt, is_single),
            last_grant_count: 0,
            poll_pause: POLL_FIRST,
        })
    }

    fn refresh_interval(&self) -> Duration {
        (self.grant_lease / 3).min(REFRESH_INTERVAL)
    }

    /// Marks the attempt's final error as having no effect if no node was sent a request.
    fn with_effect(&self, error: Error) -> Error {
        error.with_effect(Effect::none_if(self.requests.stop() == 0))
    }

    /// Releases the grants of an attempt that didn't win. After an error, the engine abandons the attempt instead.
    fn end(&mut self, outcome: Result<Option<&Outcome>, &Error>) {
        match outcome {
            Ok(Some(Outcome::Granted(_))) => return,
            Ok(outcome) => {
                self.was_contended = outcome.is_some();
                if self.was_contended {
                    self.report_rival();
                }
                self.release();
            }
            Err(_) => {}
        }
        self.remember_votes();
    }

    /// Turns a quorum of votes into a hold. Returns `None` if the votes expire before the nodes agree on a token.
    async fn make_hold(&mut self) -> Result<Option<Grant>> {
        let now = self.quorum.now();
        let mut votes: Vec<_> = self.votes(now).collect();
        let tokens: Vec<_> = votes.iter().map(|(index, vote)| (*index, vote.token)).collect();
        let Some(token) = tokens::agree(self.quorum, self.attempt, &tokens, self.limit).await else {
            // Too few nodes stored the token, perhaps because their grants are gone. Discard the votes.
            let now = self.quorum.now();
            for node in &mut self.nodes {
                node.vote = None;
                node.next_request = now.after(RETRY_FIRST);
            }
            return if self.ticket.is_some() { Ok(None) } else { Err(no_quorum(self.tally())) };
        };
        // The hold lasts as long as a quorum of its votes is valid.
        votes.sort_by_key(|(_, vote)| std::cmp::Reverse(vote.from));
        let from = votes[self.lock.needed - 1].1.from;
        if self.quorum.now() >= grant_deadline(from, self.grant_lease) {
            return match self.ticket {
                Some(_) => Ok(None),
                None => {
                    Err(Error::new(ErrorKind::Unavailable, "the nodes took longer to grant the lock than a hold lasts")
                        .with_advice("use a longer lease")
                        .with_votes(self.tally())
                        .with_effect(Effect::Unknown))
                }
            };
        }
        let counted = votes.iter().fold(0, |nodes, (index, _)| nodes | bit(*index));
        let touched = |nodes: NodeSet, (index, node): (usize, &NodeState)| {
            nodes | if node.touched || node.in_flight.is_some() { bit(index) } else { 0 }
        };
        let queued: NodeSet = match self.ticket {
            Some(_) => self.nodes.iter().enumerate().fold(0, touched),
            None => 0,
        };
        let may_yield_until = self.nodes.iter().map(|node| match node.in_flight {
            Some(_) => node.may_yield_until.max(node.yields_until),
            None => node.may_yield_until,
        });
        let reached = self.requests.stop();
        let start = HoldStart {
            late: Some(std::mem::take(&mut self.pending)).filter(|pending| !pending.is_empty()),
            counted,
            queued: queued & reached,
            reached,
            votes: self.node_votes(counted).collect(),
            may_yield_until: may_yield_until.collect(),
            number: self.nodes.iter().map(|node| node.number).max().unwrap_or(0),
        };
        let hold = QuorumHold::new(self.attempt.clone(), token, self.lock.needed, start, &self.quorum.holds);
        // This polls the pending requests with a no-op waker, which also keeps later replies from waking the caller.
        hold.count_late_replies();
        self.lock.set_refusal(None);
        follow_up::schedule(self.quorum, &hold, now);
        Ok(Some(Grant {
            token: (token > 0).then_some(token),
            valid_from: Some(from),
            lease: self.ticket.map(|_| self.grant_lease),
            state: Some(Box::new(hold)),
        }))
    }

    /// Releases every grant that a single attempt may have on the nodes.
    fn release(&mut self) {
        // Requests that were already sent run on the node before the release does.
        let reached = self.requests.stop();
        self.pending.clear();
        let mut nodes: NodeSet = 0;
        for (index, node) in self.nodes.iter().enumerate() {
            let was_refused = node.refusal.is_some();
            let had_no_effect = node.error.as_ref().is_some_and(Error::has_no_effect);
            if (node.touched || node.in_flight.is_some()) && !was_refused && !had_no_effect {
                nodes |= bit(index);
            }
        }
        release::in_background(self.quorum, self.attempt, nodes & reached, false);
    }
}
