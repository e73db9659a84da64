//! A single attempt: one that doesn't wait for the lock.
//!
//! A *round* asks each node once. If the votes are split, the attempt releases its grants, pauses for a random time and
//! starts another round. It never reports contention just because a rival has some of the nodes: that rival might do
//! the same, and then nobody would get the lock.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{FutureExt, StreamExt};
use pilotman_core::backend::{AttemptId, BackendError, Outcome, next_pause};
use pilotman_core::clock::{Sleep, Time};
use pilotman_core::unstable::logs;
use pilotman_core::{Error, ErrorKind, Result};

use super::QuorumAcquire;
use super::tally::Progress;
use crate::common::timeout::within;
use crate::quorum::lock::{NodeSet, bit};
use crate::quorum::nodes::no_quorum;

/// While the votes are split, a round waits this long for a slow node, plus three times the other nodes' response time.
const SLOW_NODE_GRACE: Duration = Duration::from_millis(5);

const CONTENDED: Result<Option<Outcome>> = Ok(Some(Outcome::Contended { retry_after: None }));

impl QuorumAcquire<'_> {
    /// Makes the first round. Returns `None` if the votes are split.
    pub(super) async fn first_round(&mut self) -> Result<Option<Outcome>> {
        self.quorum.check_clocks(self.limit).await;
        self.replies_due = self.quorum.now().after(self.limit);
        self.round(self.replies_due).await
    }

    /// Repeats the rounds until one is decided. Fails if the votes are still split shortly before the engine's timeout.
    pub(super) async fn rounds(&mut self) -> Result<Outcome> {
        let mut started = self.quorum.now();
        // The last round must be late enough to recognise a hold that is as old as this attempt; see `min_hold_age`.
        let last_start = started.after(self.limit * 7 / 6);
        let end = started.after(self.limit * 5 / 4);
        let mut longest_pause = Duration::ZERO;
        let mut outcome = self.first_round().await?;
        loop {
            if let Some(outcome) = outcome {
                return Ok(outcome);
            }
            let unresolved = self.split_error();
            if started >= last_start || !self.release_votes(end).await {
                self.on_timeout();
                return Err(unresolved);
            }
            let now = self.quorum.now();
            longest_pause = (longest_pause.max(now.since(started)) * 2).min(self.limit / 4);
            let pause = next_pause(self.quorum.random(), longest_pause, Duration::ZERO, longest_pause);
            Sleep::until(self.quorum.clock()?, now.after(pause).min(last_start)).await;
            started = self.quorum.now();
            self.is_retry = true;
            outcome = match self.round(end).await {
                // The nodes are not at fault if the round had no time left.
                Err(_) if self.quorum.now() >= end => return Err(unresolved),
                outcome => outcome?,
            };
        }
    }

    /// Asks each node that hasn't failed. A request of an earlier round stays in flight, so a slow node can still
    /// decide the outcome. Returns `None` if the votes are split.
    async fn round(&mut self, end: Time) -> Result<Option<Outcome>> {
        let started = self.quorum.now();
        let earlier: NodeSet = self.in_flight();
        let mut grace_end = None;
        let mut timer = Sleep::until(self.quorum.clock()?, end);
        self.send(started, |node| node.error.is_none());
        loop {
            let now = self.quorum.now();
            let until = match self.progress(now) {
                Progress::Won => {
                    let grant = self.make_hold().await?.ok_or_else(|| no_quorum(self.tally()))?;
                    return Ok(Some(Outcome::Granted(grant)));
                }
                Progress::Taken => return CONTENDED,
                Progress::NoQuorum => return Err(no_quorum(self.tally())),
                Progress::Pending => end,
                // The old hold might be a leftover on a minority of the nodes, which the pending replies can outvote.
                Progress::Split if self.is_single && self.is_blocked_by_old_holds() => {
                    if self.votes(now).count() + (self.in_flight().count_ones() as usize) < self.lock.needed {
                        return CONTENDED;
                    }
                    if now >= self.replies_due {
                        self.on_timeout();
                        return CONTENDED;
                    }
                    self.replies_due
                }
                Progress::Split => {
                    let grace_end = *grace_end.get_or_insert(now.after(now.since(started) * 3 + SLOW_NODE_GRACE));
                    if self.in_flight() & !earlier == 0 || now >= grace_end.min(end) {
                        return Ok(None);
                    }
                    grace_end.min(end)
                }
            };
            if timer.deadline() != until {
                timer = Sleep::until(self.quorum.clock()?, until);
            }
            let answer = poll_fn(|cx| match self.pending.poll_next_unpin(cx) {
                Poll::Ready(Some(answer)) => Poll::Ready(Some(answer)),
                _ => timer.poll_unpin(cx).map(|()| None),
            });
            match answer.await {
                Some(answer) => {
                    self.on_reply(answer);
                    // A rival that a refusal from an earlier round names may have released that grant, and may have
                    // given up because of one of ours.
                    self.send(self.quorum.now(), |node| {
                        node.refusal.as_ref().is_some_and(|refusal| refusal.sent < started && !refusal.is_foreign)
                    });
                }
                None if matches!(self.progress(self.quorum.now()), Progress::Pending) && until == end => {
                    self.on_timeout();
                    return Err(no_quorum(self.tally()));
                }
                None => {}
            }
        }
    }

    fn in_flight(&self) -> NodeSet {
        let nodes = self.nodes.iter().enumerate();
        nodes.filter(|(_, node)| node.in_flight.is_some()).fold(0, |all, (index, _)| all | bit(index))
    }

    /// Releases the attempt's own grants. Returns `false` if that is not confirmed by `end`. No round may follow then,
    /// because a delayed release would remove a grant that the round has counted.
    async fn release_votes(&mut self, end: Time) -> bool {
        let quorum = self.quorum;
        let lock = self.lock;
        let proposal = &quorum.median_time().to_string();
        let hold_id = &lock.hold_id(self.attempt.id);
        let granted = self.nodes.iter_mut().enumerate().filter_map(|(index, node)| node.vote.take().map(|_| index));
        let granted: Vec<_> = granted.collect();
        let release = |index: usize| async move {
            let node = &quorum.members[index].node;
            // A cluster ignores a release whose marker exists. So the attempt's own marker is for its last release.
            let marker = node.spec.is_clustered().then(|| lock.keys[index].released(AttemptId(quorum.random().into())));
            let (script, keys) = lock.release_on(&quorum.members, index, marker.as_deref());
            let arguments = [proposal.as_str(), hold_id.as_str(), node.publish_command()];
            let work = node.run(script, lock.keys[index].slot, &keys, &arguments);
            let answer = within(node, end.since(quorum.now()), work).await;
            // The first copy of a repeated request might still be on its way.
            answer
                .inspect_err(|error| logs::debug!(%error, "can't release a grant after a split vote"))
                .is_ok_and(|answer| !answer.repeated)
        };
        join_all(granted.into_iter().map(release)).await.into_iter().all(|is_released| is_released)
    }

    fn split_error(&self) -> Error {
        let votes = self.tally();
        if votes.conflicted() == 0 {
            return no_quorum(votes);
        }
        Error::new(ErrorKind::NoQuorum, "the votes are split, and no client is known to hold the lock")
            .with_advice("check the nodes that didn't vote, or wait for the lock")
            .with_votes(votes)
    }
}
