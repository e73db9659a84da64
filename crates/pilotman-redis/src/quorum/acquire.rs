//! Acquires a lock on a quorum, either in one round of requests or by waiting in the nodes' queues.
//!
//! In this module, a *vote* usually means a grant. Its lease is measured from just before its request was sent. If the
//! vote arrives as a notification, the lease is measured from the last request that the node refused. To resolve split
//! votes, an attempt offers to *yield* its votes: each node is then allowed to pass its grant to an earlier waiter. A
//! vote doesn't count while it is on offer. An attempt wins once a quorum of its votes is valid at the same time, and
//! the hold lasts until the first of those votes expires.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::select_all;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use pilotman_core::backend::{Attempt, Grant, Outcome, next_pause};
use pilotman_core::clock::{Sleep, Time};
use pilotman_core::{Error, ErrorKind, Result, Verdict};

use super::hold::{HoldStart, QuorumHold};
use super::lock::{NodeReply, NodeSet, PendingReplies, QuorumLock, Reply, bit, lease, request_limit};
use super::nodes::{Quorum, no_quorum};
use super::request::{QueueEntry, Requests};
use super::{follow_up, release, tokens};
use crate::lock::{grant_deadline, initial_lease};
use crate::push::{Mail, Registration};
use crate::waiting::{
    EXPIRY_DELAY, FOREIGN_HEAD_START, POLL_FIRST, POLL_LONGEST, QueuePoll, REFRESH_INTERVAL, RETRY_FIRST,
    RETRY_LONGEST, WAITER_STAGGER, no_answer, within,
};

mod tally;

use tally::{Progress, Winner};

/// How long an attempt without a quorum waits before it offers its votes to earlier waiters. Doubles after each offer.
const TIE_BREAK_DELAY: Duration = Duration::from_millis(2);
/// If the outcome depends on a slow node, the attempt waits this long, plus three times the other nodes' response time.
const SLOW_NODE_GRACE: Duration = Duration::from_millis(5);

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
    /// The deadline of a single attempt (one that doesn't wait for the lock).
    attempt_deadline: Time,
    /// When to offer the votes to earlier waiters.
    tie_break_at: Option<Time>,
    tie_break_interval: Duration,
    requests: Arc<Requests>,
    /// The number of grants at the last check.
    last_grant_count: usize,
    /// The current pause between polls while another library holds the lock.
    poll_pause: Duration,
}

/// The state of an attempt on one node.
struct NodeState {
    vote: Option<NodeGrant>,
    /// The last reply, if it was a refusal.
    refusal: Option<Refusal>,
    /// Whether the node is quarantined, so that its grants don't count.
    is_quarantined: bool,
    /// The sequence number of the last request.
    number: u64,
    /// The sequence number of the request in flight.
    in_flight: Option<u64>,
    next_request: Time,
    error: Option<Error>,
    /// When the node began to fail, and the pause before the next retry.
    failing: Option<(Time, Duration)>,
    /// When the offers in failed requests expire, in ms on the node's clock. Until then, the node might still run one.
    may_yield_until: u64,
    /// When the offer in the in-flight request expires; 0 if that request makes no offer.
    yields_until: u64,
    /// The server's time in ms from its last reply, and the local time at which that reply arrived.
    clock: Option<(u64, Time)>,
    /// Whether a request may have left a grant or a queue entry on the node.
    touched: bool,
    poll: QueuePoll,
}

impl NodeState {
    /// Returns whether a request in flight offers the grant to an earlier waiter.
    fn is_offered(&self) -> bool {
        self.in_flight.is_some() && self.yields_until > 0
    }

    /// Returns whether the node has granted the lock, even if the grant is on offer.
    fn has_grant(&self) -> bool {
        self.vote.is_some() || self.is_offered()
    }
}

#[derive(Clone, Copy)]
struct NodeGrant {
    /// The time from which the lease is measured.
    from: Time,
    token: u64,
}

struct Refusal {
    sent: Time,
    entry_number: u64,
    holder: String,
}

/// Sends one request to each node. Returns `None` if the votes are split so that nobody has a quorum.
pub(super) async fn once(quorum: &Arc<Quorum>, attempt: &Attempt, is_single: bool) -> Result<Option<Outcome>> {
    let mut acquire = QuorumAcquire::new(quorum, attempt, is_single)?;
    let outcome = acquire.request_all().await;
    acquire.end(&outcome);
    outcome
}

/// Makes a single attempt. If the votes are split, the earliest attempt gets the lock.
pub(super) async fn attempt(quorum: &Arc<Quorum>, attempt: &Attempt) -> Result<Outcome> {
    let mut acquire = QuorumAcquire::new(quorum, attempt, true)?;
    let mut outcome = acquire.request_all().await;
    if let Ok(None) = outcome {
        outcome = acquire.break_tie().await;
    }
    acquire.end(&outcome);
    outcome.map(|outcome| outcome.unwrap_or(Outcome::Contended { retry_after: None }))
}

/// Waits in the queues until a quorum grants the lock.
pub(super) async fn wait(quorum: &Arc<Quorum>, attempt: &Attempt) -> Result<Grant> {
    let mut acquire = QuorumAcquire::new(quorum, attempt, false)?;
    acquire.wait_for_admission().await;
    quorum.check_clocks(acquire.limit).await;
    acquire.take_ticket();
    loop {
        if let Some(grant) = acquire.wait_until(Time::NEVER).await? {
            return Ok(grant);
        }
    }
}

impl<'a> QuorumAcquire<'a> {
    fn new(quorum: &'a Arc<Quorum>, attempt: &'a Attempt, is_single: bool) -> Result<Self> {
        quorum.environment()?;
        let now = quorum.now();
        let state = || NodeState {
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
        };
        let lease = lease(attempt);
        Ok(Self {
            quorum,
            attempt,
            lock: attempt.spec.prepared(),
            nodes: quorum.members.iter().map(|_| state()).collect(),
            pending: FuturesUnordered::new(),
            ticket: None,
            grant_lease: lease,
            limit: request_limit(attempt),
            attempt_deadline: Time::NEVER,
            tie_break_at: None,
            tie_break_interval: TIE_BREAK_DELAY,
            requests: Requests::new(quorum, attempt, is_single),
            last_grant_count: 0,
            poll_pause: POLL_FIRST,
        })
    }

    /// In a new client, waits until a majority of the nodes has passed the checks of [`Quorum::admit`]. Votes cast
    /// before then wouldn't count, and the ticket needs the nodes' clocks.
    async fn wait_for_admission(&mut self) {
        let quorum = self.quorum;
        let is_new = quorum.members.iter().filter(|member| member.was_ever_admitted()).count() < quorum.majority();
        if is_new && Box::pin(within(&quorum.members[0].node, self.limit, quorum.ready())).await.is_err() {
            // Count every node as failing from now on, as if a request had timed out. Otherwise the time spent here
            // would delay the acquire's failure.
            self.nodes.iter_mut().for_each(|node| node.failing = Some((quorum.now(), RETRY_FIRST)));
        }
    }

    /// Takes a ticket, so that later requests join the nodes' queues.
    fn take_ticket(&mut self) {
        self.ticket = Some(self.quorum.median_time());
        self.grant_lease = initial_lease(lease(self.attempt));
    }

    fn refresh_interval(&self) -> Duration {
        (self.grant_lease / 3).min(REFRESH_INTERVAL)
    }

    /// Sends a request to each node that is due.
    fn send_due(&mut self, now: Time) {
        let mut request = None;
        for index in 0..self.nodes.len() {
            let node = &mut self.nodes[index];
            if node.in_flight.is_some() || node.next_request > now {
                continue;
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
            // Requests that don't queue share one timer, in `request_all`.
            let timeout = self.quorum.members[index].node.spec.response_timeout;
            let limit = timeout.or(self.ticket.map(|_| self.limit)).map(|limit| limit.min(self.limit));
            let request = request.get_or_insert_with(|| {
                // Even if the caller wants no token, a request must propose one if it queues (it might hand the lock to
                // another waiter), or if `leave-free` is set (free turns are scheduled from token timestamps).
                let needs_token = entry.is_some()
                    || self.quorum.options.leave_free > 0
                    || !self.attempt.spec.options.declines_token();
                self.requests.prepare(now, self.grant_lease, if needs_token { self.quorum.median_time() } else { 0 })
            });
            self.pending.push(request.clone().send(index, node.number, entry, limit));
        }
    }

    fn on_reply(&mut self, NodeReply { index, number, sent, reply }: NodeReply) {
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
            Ok((Reply::Contended { is_quarantined, left, entry_number, holder_kind, holder, position }, _)) => {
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
                node.refusal = Some(Refusal { sent, entry_number, holder });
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
    fn on_timeout(&mut self, sent: Time) {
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
    fn on_push(&mut self, index: usize, mail: Mail) {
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

    async fn request_all(&mut self) -> Result<Option<Outcome>> {
        let contended = Ok(Some(Outcome::Contended { retry_after: None }));
        self.quorum.check_clocks(self.limit).await;
        let started = self.quorum.now();
        self.attempt_deadline = started.after(self.limit);
        let end = self.attempt_deadline;
        let mut grace_end = None;
        let mut timer = Sleep::until(self.quorum.clock()?, end);
        self.send_due(started);
        loop {
            let now = self.quorum.now();
            let mut until = end;
            match self.progress(now) {
                Progress::Won => match self.make_hold().await? {
                    Some(grant) => return Ok(Some(Outcome::Granted(grant))),
                    None => return Err(no_quorum(self.tally())),
                },
                Progress::NoQuorum => return Err(no_quorum(self.tally())),
                Progress::Lost(Winner::Undecided) => {
                    // If two attempts gave up here, neither would get the lock.
                    until = *grace_end.get_or_insert_with(|| now.after(now.since(started) * 3 + SLOW_NODE_GRACE));
                    if now >= until {
                        return contended;
                    }
                }
                Progress::Lost(Winner::Another) => return contended,
                Progress::Lost(Winner::Nobody) => return Ok(None),
                Progress::Pending => {}
            }
            if timer.deadline() != until.min(end) {
                timer = Sleep::until(self.quorum.clock()?, until.min(end));
            }
            let answer = poll_fn(|cx| match self.pending.poll_next_unpin(cx) {
                Poll::Ready(answer) => Poll::Ready(Some(answer)),
                Poll::Pending => timer.poll_unpin(cx).map(|()| None),
            });
            match answer.await {
                Some(Some(answer)) => self.on_reply(answer),
                Some(None) => return Err(no_quorum(self.tally())),
                None if until < end => {}
                None => self.on_timeout(started),
            }
        }
    }

    /// Resolves split votes in favour of the earliest attempt. Returns `None` if this attempt doesn't win.
    async fn break_tie(&mut self) -> Result<Option<Outcome>> {
        self.take_ticket();
        let now = self.quorum.now();
        self.nodes.iter_mut().for_each(|node| node.next_request = now);
        if let Some(grant) = self.wait_until(self.attempt_deadline).await? {
            return Ok(Some(Outcome::Granted(grant)));
        }
        let votes = self.tally();
        // A pending reply doesn't count as missing until the deadline.
        let may_have_quorum =
            votes.failed() + votes.needed <= votes.nodes.len() && self.quorum.now() < self.attempt_deadline;
        if votes.verdict() == Verdict::NoQuorum && !may_have_quorum { Err(no_quorum(votes)) } else { Ok(None) }
    }

    /// Releases the grants of a contended attempt. After an error, the engine abandons the attempt instead.
    fn end(&mut self, outcome: &Result<Option<Outcome>>) {
        match outcome {
            Ok(Some(Outcome::Granted(_))) => return,
            Ok(_) => self.release(),
            Err(_) => {}
        }
        self.remember_votes();
    }

    /// Waits in the queues for a quorum. If `end` is finite, returns `None` at that time or when another client wins.
    async fn wait_until(&mut self, end: Time) -> Result<Option<Grant>> {
        let quorum = self.quorum.clone();
        let (clock, attempt) = (quorum.clock()?, self.attempt.id);
        let registered: Vec<Registration<'_>> =
            quorum.members.iter().map(|member| member.node.pushes.register(attempt)).collect();
        loop {
            let now = quorum.now();
            match self.progress(now) {
                Progress::Won => {
                    if let Some(grant) = self.make_hold().await? {
                        return Ok(Some(grant));
                    }
                    continue;
                }
                Progress::NoQuorum => {
                    self.remember_votes();
                    return Err(no_quorum(self.tally()));
                }
                Progress::Lost(Winner::Another | Winner::Undecided) if end != Time::NEVER => return Ok(None),
                Progress::Lost(_) | Progress::Pending => {}
            }
            if now >= end {
                return Ok(None);
            }
            self.break_tie_if_due(now);
            self.send_due(now);
            let idle = self.nodes.iter().filter(|node| node.in_flight.is_none());
            let next = idle.map(|node| node.next_request).chain(self.tie_break_at).chain([end]).min().unwrap_or(end);
            let mut timer = Sleep::until(clock.clone(), next);
            let mails = registered.iter().map(|registered| Box::pin(registered.mail()));
            let mut mails = select_all(mails);
            let event = poll_fn(|cx| {
                if let Poll::Ready(Some(answer)) = self.pending.poll_next_unpin(cx) {
                    return Poll::Ready(Event::Answer(answer));
                }
                if let Poll::Ready((mail, index, _)) = mails.poll_unpin(cx) {
                    return Poll::Ready(Event::Mail(index, mail));
                }
                timer.poll_unpin(cx).map(|()| Event::Timer)
            })
            .await;
            drop(mails);
            let has_reply = matches!(event, Event::Answer(_));
            match event {
                Event::Answer(answer) => self.on_reply(answer),
                Event::Mail(index, mail) => self.on_push(index, mail),
                Event::Timer => {}
            }
            if has_reply && self.nodes.iter().all(|node| node.in_flight.is_none()) {
                self.remember_votes();
            }
            // Report contention without waiting for all replies, because a node may hang.
            if has_reply && self.tally().verdict() == Verdict::Conflicted {
                quorum.environment()?.events.contended(attempt);
            }
        }
    }

    /// If the votes still fall short of a quorum, offers them to earlier waiters. The interval between offers grows
    /// until another vote arrives.
    fn break_tie_if_due(&mut self, now: Time) {
        let grant_count = self.nodes.iter().filter(|node| node.has_grant()).count();
        let has_new_grant = grant_count > self.last_grant_count;
        self.last_grant_count = grant_count;
        match self.tie_break_at {
            _ if grant_count == 0 => self.tie_break_at = None,
            Some(due) if !has_new_grant && now >= due => {
                self.tie_break_interval = (self.tie_break_interval * 2).min(self.refresh_interval());
                self.tie_break_at = Some(now.after(self.tie_break_interval));
                for node in &mut self.nodes {
                    // A failing node has its own back-off.
                    if node.failing.is_none() {
                        node.next_request = now;
                    }
                }
            }
            Some(_) if !has_new_grant => {}
            _ => {
                self.tie_break_interval = TIE_BREAK_DELAY;
                self.tie_break_at = Some(now.after(TIE_BREAK_DELAY));
            }
        }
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
                        .may_have_taken_effect())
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
        follow_up::schedule(self.quorum, &hold);
        Ok(Some(Grant {
            token: (token > 0).then_some(token),
            valid_from: Some(from),
            lease: self.ticket.map(|_| self.grant_lease),
            state: Some(Box::new(hold)),
        }))
    }

    /// Releases every grant and queue entry that this attempt may have on the nodes.
    fn release(&mut self) {
        // Requests that were already sent run on the node before the release does.
        let reached = self.requests.stop();
        self.pending.clear();
        let was_queued = self.ticket.is_some();
        let mut nodes: NodeSet = 0;
        for (index, node) in self.nodes.iter().enumerate() {
            let was_refused = node.refusal.is_some() && !was_queued;
            let had_no_effect = node.error.as_ref().is_some_and(Error::has_no_effect) && !was_queued;
            if (node.touched || node.in_flight.is_some()) && !was_refused && !had_no_effect {
                nodes |= bit(index);
            }
        }
        release::in_background(self.quorum, self.attempt, nodes & reached, was_queued);
    }
}

enum Event {
    Answer(NodeReply),
    Mail(usize, Mail),
    Timer,
}
