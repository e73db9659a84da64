//! Waits in the nodes' queues.
//!
//! To resolve split votes, a waiter offers to *yield* its votes: each node is then allowed to pass its grant to an
//! earlier waiter. A vote doesn't count while it is on offer.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::select_all;
use futures_util::{FutureExt, StreamExt};
use pilotman_core::Result;
use pilotman_core::backend::Grant;
use pilotman_core::clock::{Sleep, Time};

use super::QuorumAcquire;
use super::node::NodeState;
use super::tally::Progress;
use crate::common::pacing::RETRY_FIRST;
use crate::common::timeout::within;
use crate::lease::initial_lease;
use crate::push::{Mail, Registration};
use crate::quorum::lock::{NodeReply, lease};
use crate::quorum::nodes::no_quorum;

/// How long a waiter without a quorum waits before it offers its votes to earlier waiters. Doubles after each offer.
pub(super) const TIE_BREAK_DELAY: Duration = Duration::from_millis(2);

enum Event {
    Answer(NodeReply),
    Mail(usize, Mail),
    Timer,
}

impl QuorumAcquire<'_> {
    /// Waits in the queues until a quorum grants the lock.
    pub(super) async fn wait(&mut self) -> Result<Grant> {
        self.wait_for_admission().await;
        self.quorum.check_clocks(self.limit).await;
        self.ticket = Some(self.quorum.median_time());
        self.grant_lease = initial_lease(lease(self.attempt));
        let quorum = self.quorum.clone();
        let clock = quorum.clock()?;
        let attempt = self.attempt.id;
        let registered: Vec<Registration<'_>> =
            quorum.members.iter().map(|member| member.node.pushes.register(attempt)).collect();
        quorum.environment()?.events.asking(attempt);
        loop {
            let now = quorum.now();
            match self.progress(now) {
                Progress::Won => {
                    if let Some(grant) = self.make_hold().await? {
                        return Ok(grant);
                    }
                    continue;
                }
                Progress::NoQuorum => {
                    self.remember_votes();
                    return Err(no_quorum(self.tally()));
                }
                Progress::Taken | Progress::Split | Progress::Pending => {}
            }
            self.break_tie_if_due(now);
            let keeps_votes = self.awaits_slow_quorum();
            let may_ask = |node: &NodeState| !(keeps_votes && node.vote.is_some());
            self.send(now, |node| may_ask(node) && node.next_request <= now);
            let idle = self.nodes.iter().filter(|node| may_ask(node) && node.in_flight.is_none());
            let next = idle.map(|node| node.next_request).chain(self.tie_break_at).min().unwrap_or(Time::NEVER);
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
            // Report contention without waiting for all replies, because a node may hang.
            let is_contended = has_reply && self.is_contended();
            let is_first_report = is_contended && !std::mem::replace(&mut self.was_contended, true);
            if is_first_report || has_reply && self.nodes.iter().all(|node| node.in_flight.is_none()) {
                self.remember_votes();
            }
            if is_contended {
                self.report_rival();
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

    /// Returns whether the waiter must keep its votes until its offers are answered, because those complete a quorum.
    ///
    /// If a reply takes longer than the refresh interval, each vote is due for another offer as soon as it is
    /// confirmed. The votes would then never count together, and the waiter would block the lock without getting it.
    fn awaits_slow_quorum(&self) -> bool {
        // The first offers don't wait for each other, so that a hung node can't delay the end of a tie.
        let has_backed_off = self.tie_break_interval >= self.refresh_interval();
        has_backed_off && self.last_grant_count >= self.lock.needed && self.nodes.iter().any(NodeState::is_offered)
    }

    /// In a new client, waits until a majority of the nodes has passed the checks of `Quorum::admit`. Votes cast
    /// before then wouldn't count, and the ticket needs the nodes' clocks.
    async fn wait_for_admission(&mut self) {
        let quorum = self.quorum;
        let is_new = quorum.members.iter().filter(|member| member.was_ever_admitted()).count() < quorum.majority();
        if is_new && within(&quorum.members[0].node, self.limit, quorum.ready()).await.is_err() {
            // Count every node as failing from now on, as if a request had timed out. Otherwise the time spent here
            // would delay the acquire's failure.
            for node in &mut self.nodes {
                node.failing = Some((quorum.now(), RETRY_FIRST));
            }
        }
    }
}
