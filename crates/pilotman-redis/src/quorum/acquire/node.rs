//! An attempt's exchange with one node: its requests, and the node's replies and notifications.

use std::sync::atomic::Ordering;
use std::time::Duration;

use pilotman_core::Error;
use pilotman_core::backend::{TokenPolicy, next_pause};
use pilotman_core::clock::Time;

use super::QuorumAcquire;
use crate::common::pacing::{
    EXPIRY_DELAY, FOREIGN_HEAD_START, POLL_FIRST, POLL_LONGEST, QueuePoll, RETRY_FIRST, RETRY_LONGEST, WAITER_STAGGER,
};
use crate::common::timeout::no_answer;
use crate::lease::grant_deadline;
use crate::push::Mail;
use crate::quorum::lock::{NodeReply, Reply, Rival};
use crate::quorum::request::QueueEntry;

/// The state of an attempt on one node.
pub(super) struct NodeState {
    pub(super) vote: Option<NodeGrant>,
    /// The last reply, if it was a refusal.
    pub(super) refusal: Option<Refusal>,
    /// Whether the node is quarantined, so that its grants don't count.
    pub(super) is_quarantined: bool,
    /// The sequence number of the last request.
    pub(super) number: u64,
    /// The sequence number of the request in flight.
    pub(super) in_flight: Option<u64>,
    pub(super) next_request: Time,
    pub(super) error: Option<Error>,
    /// When the node began to fail, and the pause before the next retry.
    pub(super) failing: Option<(Time, Duration)>,
    /// When the offers in failed requests expire, in ms on the node's clock. Until then, the node might still run one.
    pub(super) may_yield_until: u64,
    /// When the offer in the in-flight request expires; 0 if that request makes no offer.
    pub(super) yields_until: u64,
    /// The server's time in ms from its last reply, and the local time at which that reply arrived.
    pub(super) clock: Option<(u64, Time)>,
    /// Whether a request may have left a grant or a queue entry on the node.
    pub(super) touched: bool,
    poll: QueuePoll,
    /// The grant that the last refusal named, and a time at which that grant already existed.
    pub(super) rival: Option<(Rival, Time)>,
}

impl NodeState {
    pub(super) fn new(now: Time) -> Self {
        Self {
            vote: None,
            refusal: None,
            is_quarantined: false,
            number: 0,
            in_flight: None,
            next_request: now,
            error: None,
            failing: None,
            may_yield_until: 0,
            yields_until: 0,
            clock: None,
            touched: false,
            poll: QueuePoll::default(),
            rival: None,
        }
    }

    /// Returns whether a request in flight offers the grant to an earlier waiter.
    pub(super) fn is_offered(&self) -> bool {
        self.in_flight.is_some() && self.yields_until > 0
    }

    /// Returns whether the node has granted the lock, even if the grant is on offer.
    pub(super) fn has_grant(&self) -> bool {
        self.vote.is_some() || self.is_offered()
    }
}

#[derive(Clone, Copy)]
pub(super) struct NodeGrant {
    /// The time from which the lease is measured.
    pub(super) from: Time,
    pub(super) token: u64,
}

pub(super) struct Refusal {
    pub(super) sent: Time,
    pub(super) entry_number: u64,
    pub(super) is_foreign: bool,
}

impl QuorumAcquire<'_> {
    /// Sends a request to each selected node that has none in flight.
    pub(super) fn send(&mut self, now: Time, is_selected: impl Fn(&NodeState) -> bool) {
        let mut request = None;
        for index in 0..self.nodes.len() {
            let node = &mut self.nodes[index];
            if node.in_flight.is_some() || !is_selected(node) {
                continue;
            }
            if self.ticket.is_none() {
                // A refusal counts only in its own round.
                node.refusal = None;
            }
            node.number += 1;
            node.in_flight = Some(node.number);
            // The vote doesn't count until the reply confirms it.
            node.yields_until = match (node.vote.take(), node.clock) {
                (Some(_), Some((node_time, received))) => {
                    let passed = now.since(received) + self.limit;
                    node_time.saturating_add(passed.as_millis() as u64)
                }
                _ => 0,
            };
            let entry = self.ticket.map(|ticket| QueueEntry { ticket, yields_until: node.yields_until });
            // Requests that don't queue share one timer, in `round`.
            let timeout = self.quorum.members[index].node.spec.response_timeout;
            let limit = timeout.or(self.ticket.map(|_| self.limit)).map(|limit| limit.min(self.limit));
            let request = request.get_or_insert_with(|| {
                // Even if the caller wants no token, a request must propose one if it queues (it might hand the lock to
                // another waiter), or if `leave-free` is set (free turns are scheduled from token timestamps).
                // After a split vote, the token shows other clients that the grant is a new one.
                let needs_token = entry.is_some()
                    || self.is_retry
                    || self.quorum.options.leave_free > 0
                    || TokenPolicy::of(&self.attempt.spec.options) != TokenPolicy::Declined;
                self.requests.prepare(now, self.grant_lease, if needs_token { self.quorum.median_time() } else { 0 })
            });
            self.pending.push(request.clone().send(index, node.number, entry, limit));
        }
    }

    pub(super) fn on_reply(&mut self, NodeReply { index, number, sent, reply }: NodeReply) {
        let now = self.quorum.now();
        let refresh_interval = self.refresh_interval();
        let longest_poll = self.attempt.spec.options.retry.unwrap_or(POLL_LONGEST).max(Duration::from_millis(1));
        let quarantine = self.quorum.options.quarantine;
        let node = &mut self.nodes[index];
        if node.in_flight != Some(number) {
            return;
        }
        node.in_flight = None;
        node.refusal = None;
        node.error = None;
        node.touched |= reply.as_ref().err().is_none_or(|error| !error.has_no_effect());
        if let Ok((_, node_time @ 1..)) = reply {
            node.clock = Some((node_time, now));
            if node_time > node.may_yield_until {
                node.may_yield_until = 0;
            }
        }
        match reply {
            Ok((Reply::Granted { token, is_quarantined, free }, node_time)) => {
                self.lock.turns.set_free(now, free);
                node.failing = None;
                node.is_quarantined = is_quarantined && quarantine;
                node.next_request = sent.after(refresh_interval);
                if node.may_yield_until == 0 {
                    node.vote = Some(NodeGrant { from: sent, token });
                } else {
                    // The node might still run an earlier request that offers this grant to another waiter.
                    let rest = Duration::from_millis(node.may_yield_until.saturating_sub(node_time).saturating_add(1));
                    node.next_request = node.next_request.min(now.after(rest));
                }
            }
            Ok((Reply::Contended { is_quarantined, left, entry_number, holder_kind, rival, position }, _)) => {
                node.failing = None;
                node.is_quarantined = is_quarantined && quarantine;
                if holder_kind.is_foreign() {
                    self.quorum.has_foreign_holders.store(true, Ordering::Relaxed);
                    self.poll_pause =
                        next_pause(self.quorum.random(), self.poll_pause, POLL_FIRST.min(longest_poll), longest_poll);
                    node.next_request =
                        now.after(left.map_or(self.poll_pause, |left| self.poll_pause.min(left + EXPIRY_DELAY)));
                } else {
                    let stagger = WAITER_STAGGER * u32::try_from(position).unwrap_or(u32::MAX).min(50);
                    let pause = node.poll.next(&self.quorum.members[index].node, position, longest_poll);
                    let regular = sent.after(refresh_interval.min(pause));
                    node.next_request =
                        left.map_or(regular, |left| regular.min(now.after(left + EXPIRY_DELAY + stagger)));
                }
                node.refusal = Some(Refusal { sent, entry_number, is_foreign: holder_kind.is_foreign() });
                let since = match (&node.rival, rival.token) {
                    (Some((last, since)), _) if *last == rival => *since,
                    (_, 0) => now,
                    // A token is the time of its request, by the median of the nodes' clocks.
                    (_, token) => now.before(Duration::from_micros(self.quorum.median_time().saturating_sub(token))),
                };
                node.rival = Some((rival, since));
            }
            Ok((Reply::NotMember, _)) => node.next_request = now.after(RETRY_FIRST),
            Err(error) => {
                if !error.has_no_effect() {
                    node.may_yield_until = node.may_yield_until.max(node.yields_until);
                }
                let (since, pause) = node.failing.unwrap_or((now, RETRY_FIRST));
                node.failing = Some((since, (pause * 2).min(RETRY_LONGEST)));
                node.next_request = now.after(pause);
                node.error = Some(error);
            }
        }
    }

    /// Fails the requests that are still in flight.
    pub(super) fn on_timeout(&mut self) {
        let sent = self.quorum.now();
        for index in 0..self.nodes.len() {
            if let Some(number) = self.nodes[index].in_flight {
                let error = no_answer(self.limit);
                self.quorum.members[index].node.check_after_timeout();
                self.quorum.set_error(index, Some(&error));
                self.on_reply(NodeReply { index, number, sent, reply: Err(error) });
            }
        }
    }

    /// Handles a node's notifications.
    pub(super) fn on_push(&mut self, index: usize, mail: Mail) {
        let now = self.quorum.now();
        let refresh_interval = self.refresh_interval();
        let head_start =
            FOREIGN_HEAD_START + Duration::from_nanos(self.quorum.random() % FOREIGN_HEAD_START.as_nanos() as u64);
        let needs_confirmation = self.quorum.members[index].node.spec.confirm.is_some();
        let node = &mut self.nodes[index];
        if mail.must_query {
            // The connection ended. The node may have restarted, so its earlier replies are void.
            node.vote = None;
            node.refusal = None;
        }
        if mail.must_query || mail.quarantined {
            node.next_request = now;
        }
        let Some(refusal) = &node.refusal else { return };
        // Accept only a grant for the queue entry that the last refusal named, because only such a grant is certain to
        // be newer than that refusal. A grant for an earlier entry may have expired.
        if let Some(&(_, token)) = mail.granted.iter().find(|(entry_number, _)| *entry_number == refusal.entry_number) {
            if needs_confirmation || node.may_yield_until > 0 || now >= grant_deadline(refusal.sent, self.grant_lease) {
                node.next_request = now;
                return;
            }
            node.vote = Some(NodeGrant { from: refusal.sent, token });
            node.refusal = None;
            node.next_request = now.after(refresh_interval);
        } else if mail.free {
            let pause =
                if self.quorum.has_foreign_holders.load(Ordering::Relaxed) { head_start } else { Duration::ZERO };
            node.next_request = node.next_request.min(now.after(pause));
        }
    }
}
