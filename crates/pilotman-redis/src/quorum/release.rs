//! Releases a hold or an attempt on all nodes.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{FutureExt, StreamExt};
use pilotman_core::backend::{Attempt, Released};
use pilotman_core::clock::Sleep;
use pilotman_core::unstable::logs;
use pilotman_core::{LossReason, Result, Vote};
use redis::Value;

use super::hold::QuorumHold;
use super::in_flight::InFlight;
use super::lock::{NodeSet, QuorumLock, bit, lease, request_limit};
use super::nodes::{Quorum, no_quorum};
use crate::common::timeout::within;
use crate::failure::{not_released, unexpected_reply};
use crate::node::ScriptCall;
use crate::push::HoldId;
use crate::scripts::ScriptWords;
use crate::values::{Decimal, decimal};

/// The pause after a failed release. It doubles up to [`MAX_RETRY_PAUSE`].
const FIRST_RETRY_PAUSE: Duration = Duration::from_millis(50);
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(2);
/// If a slow node is unlikely to change the outcome, a release waits only this long for it.
const SLOW_NODE_GRACE: Duration = Duration::from_millis(50);

/// The state shared by a release's per-node requests.
struct QuorumRelease {
    quorum: Arc<Quorum>,
    attempt: Attempt,
    hold_id: HoldId,
    /// The nodes that may have a queue entry.
    queued: NodeSet,
    /// Whether to only wake the next waiter instead of handing the lock off.
    leaves_free: bool,
    /// The proposed token of the next holder.
    proposal: Decimal,
}

/// Returns whether a retry can't change this result.
fn is_final(result: &Result<bool>) -> bool {
    result.as_ref().err().is_none_or(|error| !error.is_retryable())
}

impl QuorumRelease {
    fn new(quorum: &Arc<Quorum>, attempt: &Attempt, queued: NodeSet) -> Arc<Self> {
        Arc::new(Self {
            quorum: quorum.clone(),
            attempt: attempt.clone(),
            hold_id: attempt.spec.prepared::<QuorumLock>().hold_id(attempt.id),
            queued,
            leaves_free: quorum.should_skip_hand_off(),
            proposal: decimal(quorum.median_time()),
        })
    }

    /// Sends the release to one node. Returns whether the attempt held the lock there.
    async fn send(&self, index: usize) -> Result<bool> {
        let lock: &QuorumLock = self.attempt.spec.prepared();
        let id = self.attempt.id;
        let node = &self.quorum.members[index].node;
        if !node.is_connected() {
            Box::pin(self.quorum.connect(index)).await?;
        }
        let entry =
            if self.queued & bit(index) == 0 { String::new() } else { lock.entry(index, id, self.quorum.process()) };
        let mut arguments =
            ScriptWords::<8>::from_iter([self.proposal.as_str(), &self.hold_id, node.publish_command()]);
        // Omit unused arguments to save server time.
        if self.leaves_free || !entry.is_empty() || lock.turns.arguments().next().is_some() {
            arguments.extend([if self.leaves_free { "1" } else { "0" }, &entry]);
            arguments.extend(lock.turns.arguments());
        }
        let release_marker = node.spec.is_clustered().then(|| lock.keys[index].released(id));
        let (script, keys) = lock.release_on(&self.quorum.members, index, release_marker.as_deref());
        let call = ScriptCall::new(script, lock.keys[index].slot, &keys, &arguments);
        let answer = node.release(id, &call).await?;
        match answer.value {
            Value::Int(1) => Ok(true),
            // The hold was not found. If the request was resent, its first copy may have released the hold, so count
            // that as a success.
            Value::Int(0) => Ok(answer.repeated),
            value => Err(unexpected_reply("a release", &value)),
        }
    }

    /// Releases on one node. Retries transient failures for the length of one lease.
    async fn send_until_done(self: Arc<Self>, index: usize) {
        let member = &self.quorum.members[index];
        let lease = lease(&self.attempt);
        let _exit_delay = delay_exit(&self.quorum, bit(index));
        let until = self.quorum.now().after(lease);
        let mut pause = FIRST_RETRY_PAUSE;
        while member.was_ever_admitted() && self.quorum.now() < until {
            match within(&member.node, self.attempt.spec.operation_timeout(), self.send(index)).await {
                Err(error) if error.is_retryable() => logs::debug!(%error, "a release failed on a node; retrying"),
                _ => return,
            }
            self.quorum.pause(pause).await;
            pause = (pause * 2).min(MAX_RETRY_PAUSE);
        }
    }

    /// Records replies until the release is confirmed, all nodes have replied, or the time is up.
    async fn collect_replies(&self, pending: &mut Pending, tally: &mut ReleaseTally) -> Result<()> {
        let quorum = &self.quorum;
        let mut timer = pin!(Sleep::new(quorum.clock()?, request_limit(&self.attempt)));
        while !tally.is_confirmed() {
            if tally.is_likely_decided() {
                let until = timer.deadline().min(quorum.now().after(SLOW_NODE_GRACE));
                timer.set(Sleep::until(quorum.clock()?, until));
            }
            let next = poll_fn(|cx| match pending.poll_next_unpin(cx) {
                Poll::Pending => timer.as_mut().poll(cx).map(|()| None),
                next => next,
            });
            let Some((index, result)) = next.await else { return Ok(()) };
            tally.record(index, result);
        }
        // Take only the replies that have arrived. This poll uses a no-op waker, so later replies don't wake the caller.
        while let Some((index, result)) = tokio::task::unconstrained(pending.next()).now_or_never().flatten() {
            tally.record(index, result);
        }
        Ok(())
    }

    /// Awaits the remaining replies, and then repeats the release on the nodes that are still `unfinished`.
    fn finish_in_background(self: &Arc<Self>, mut pending: Pending, mut unfinished: NodeSet) {
        let exit_delay = delay_exit(&self.quorum, unfinished);
        let release = self.clone();
        self.quorum.background.defer(Box::pin(async move {
            let _exit_delay = exit_delay;
            let drain = async {
                while let Some((index, result)) = pending.next().await {
                    if is_final(&result) {
                        unfinished &= !bit(index);
                    }
                }
                Ok(())
            };
            // After a timeout, the silent nodes remain unfinished.
            let _ = within(&release.quorum.members[0].node, request_limit(&release.attempt), drain).await;
            join_all(release.quorum.indices(unfinished).map(|index| release.clone().send_until_done(index))).await;
        }));
    }
}

/// Makes the process's exit wait for a release on these nodes. A node that was never admitted has nothing to release.
fn delay_exit(quorum: &Quorum, nodes: NodeSet) -> Option<impl Send + use<>> {
    let may_hold = quorum.indices(nodes).any(|index| quorum.members[index].was_ever_admitted());
    quorum.environment().ok().filter(|_| may_hold).map(|environment| environment.events.delay_exit())
}

/// Releases on these nodes without waiting for them.
pub(super) fn in_background(quorum: &Arc<Quorum>, attempt: &Attempt, nodes: NodeSet, was_queued: bool) {
    if nodes == 0 {
        return;
    }
    let release = QuorumRelease::new(quorum, attempt, if was_queued { NodeSet::MAX } else { 0 });
    for index in quorum.indices(nodes) {
        quorum.background.start(release.clone().send_until_done(index));
    }
}

/// The nodes' replies to one release.
///
/// As in a renewal, only the nodes that count toward the quorum can report the hold gone. A silent node proves nothing,
/// and neither does one that never had the hold.
struct ReleaseTally {
    needed: usize,
    /// The nodes on which the hold counts toward the quorum.
    counted: NodeSet,
    /// The nodes that had the hold.
    held: NodeSet,
    /// The nodes that replied that they don't have the hold.
    missing: NodeSet,
    /// The nodes that may still have something to release.
    unfinished: NodeSet,
    votes: Vec<Vote>,
}

impl ReleaseTally {
    /// `touched` are the nodes to which the attempt has sent a request.
    fn new(node_count: usize, needed: usize, counted: NodeSet, touched: NodeSet) -> Self {
        let all_nodes = NodeSet::MAX >> (NodeSet::BITS as usize - node_count);
        let votes = vec![Vote::Open; node_count];
        Self { needed, counted, held: 0, missing: 0, unfinished: touched & all_nodes, votes }
    }

    fn record(&mut self, index: usize, result: Result<bool>) {
        if is_final(&result) {
            self.unfinished &= !bit(index);
        }
        self.votes[index] = match result {
            Ok(true) => {
                self.held |= bit(index);
                Vote::Granted
            }
            Ok(false) => {
                self.missing |= bit(index);
                Vote::Conflicted
            }
            Err(error) => Vote::Failed(error),
        };
    }

    fn is_quorum(&self, nodes: NodeSet) -> bool {
        nodes.count_ones() as usize >= self.needed
    }

    /// Returns whether a quorum has released the hold, so that no further reply matters.
    fn is_confirmed(&self) -> bool {
        self.is_quorum(self.held)
    }

    fn has_enough_replies(&self) -> bool {
        self.is_quorum(self.held | self.missing)
    }

    /// Returns whether the silent nodes are unlikely to change the outcome: no counted node has lost the hold, or so many
    /// lack it that the others are no quorum.
    fn is_likely_decided(&self) -> bool {
        let is_beyond_hope = self.missing.count_ones() as usize > self.votes.len() - self.needed;
        self.has_enough_replies() && (self.counted & self.missing == 0 || is_beyond_hope)
    }

    /// Returns whether the hold has lasted until its release, as far as the replies show.
    fn was_held(&self) -> bool {
        self.is_confirmed() || self.has_enough_replies() && self.is_quorum(self.counted & !self.missing)
    }

    /// Returns whether every node has replied that can have anything of the attempt. One that was never admitted can't.
    fn is_undone(&self, quorum: &Quorum) -> bool {
        let has_replied = |index| (self.held | self.missing) & bit(index) != 0;
        (0..self.votes.len()).all(|index| has_replied(index) || !quorum.members[index].was_ever_admitted())
    }
}

/// The requests of a release that are under way. Each gives its node's index and result.
type Pending = InFlight<(usize, Result<bool>)>;

/// Releases on all nodes, and returns when enough have replied. Retries continue in the background.
pub(super) async fn everywhere(quorum: &Arc<Quorum>, attempt: &Attempt, hold: Option<&QuorumHold>) -> Result<Released> {
    let (counted, touched, queued) =
        hold.map_or((0, NodeSet::MAX, NodeSet::MAX), |hold| (hold.counted(), hold.touched(), hold.end()));
    let needed = attempt.spec.prepared::<QuorumLock>().needed;
    let release = QuorumRelease::new(quorum, attempt, queued);
    let mut pending = Pending::default();
    for index in 0..quorum.members.len() {
        let release = release.clone();
        pending.push(Box::pin(async move { (index, release.send(index).await) }));
    }

    let mut tally = ReleaseTally::new(quorum.members.len(), needed, counted, touched);
    release.collect_replies(&mut pending, &mut tally).await?;
    if tally.unfinished != 0 {
        release.finish_in_background(pending, tally.unfinished);
    }

    if tally.was_held() {
        // The nodes have already handed the lock to any waiter, so the engine need not give way to other processes.
        return Ok(Released::Free { others_wait: false });
    }
    if tally.has_enough_replies() || hold.is_none() && tally.is_undone(quorum) {
        return Ok(Released::Gone(LossReason::Gone));
    }
    Err(not_released(no_quorum(quorum.votes(needed, tally.votes)), lease(attempt)))
}
