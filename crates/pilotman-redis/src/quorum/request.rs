//! Sends an acquire request to one node.
//!
//! There is one future per node, so it must stay small: arguments are shared between nodes, and rare steps are boxed.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use pilotman_core::backend::{Attempt, BackendError, BoxFuture, Effect};
use pilotman_core::clock::Time;
use pilotman_core::{Error, Result};

use super::lock::{NodeReply, NodeSet, QuorumLock, Reply, bit, parse_reply};
use super::nodes::Quorum;
use crate::common::foreign::refuse_data;
use crate::common::timeout::within;
use crate::failure::unexpected_reply;
use crate::node::ScriptCall;
use crate::push::HoldId;
use crate::scripts::ScriptWords;
use crate::values::{Decimal, decimal, millis};

/// The state shared by all requests of one attempt.
pub(super) struct Requests {
    quorum: Arc<Quorum>,
    attempt: Attempt,
    hold_id: HoldId,
    /// Whether the caller tries only once, and doesn't wait for the lock.
    is_single: bool,
    is_stopped: AtomicBool,
    /// The nodes that were sent a request, as a bitmask.
    reached: AtomicU64,
}

/// A request that goes to several nodes at once.
pub(super) struct Broadcast {
    requests: Arc<Requests>,
    started: Time,
    /// The proposed token; 0 if the attempt needs no token.
    proposal: u64,
    proposal_text: Decimal,
    lease: Decimal,
}

/// Asks a node to queue the attempt if it can't grant the lock.
#[derive(Clone, Copy)]
pub(super) struct QueueEntry {
    /// The time at which the wait began, which orders the queue.
    pub(super) ticket: u64,
    /// Until this time (in ms, by the node's clock), the node is allowed to take back its grant and give it to an
    /// earlier waiter. 0 means that it is never allowed to.
    pub(super) yields_until: u64,
}

impl Requests {
    pub(super) fn new(quorum: &Arc<Quorum>, attempt: &Attempt, is_single: bool) -> Arc<Self> {
        let hold_id = attempt.spec.prepared::<QuorumLock>().hold_id(attempt.id);
        Arc::new(Self {
            quorum: quorum.clone(),
            attempt: attempt.clone(),
            hold_id,
            is_single,
            is_stopped: Default::default(),
            reached: Default::default(),
        })
    }

    /// Prepares the next request.
    pub(super) fn prepare(self: &Arc<Self>, started: Time, lease: Duration, proposal: u64) -> Arc<Broadcast> {
        let proposal_text = decimal(proposal);
        let lease = decimal(millis(lease));
        Arc::new(Broadcast { requests: self.clone(), started, proposal, proposal_text, lease })
    }

    /// Cancels unsent requests, because they could arrive after the release. Returns the nodes that were sent one.
    pub(super) fn stop(&self) -> NodeSet {
        self.is_stopped.store(true, Ordering::Release);
        self.reached.load(Ordering::Acquire)
    }
}

impl Broadcast {
    /// Returns the future that sends this request to a node. `number` is the request's sequence number among the
    /// attempt's requests to that node.
    pub(super) fn send(
        self: Arc<Self>,
        index: usize,
        number: u64,
        entry: Option<QueueEntry>,
        limit: Option<Duration>,
    ) -> BoxFuture<'static, NodeReply> {
        Box::pin(async move {
            let Requests { quorum, is_stopped, .. } = &*self.requests;
            let run = pin!(self.run(index, number, entry));
            let reply = match limit {
                Some(limit) => Box::pin(within(&quorum.members[index].node, limit, run)).await,
                None => run.await,
            };
            // The error of a cancelled request says nothing about the node.
            if reply.is_ok() || !is_stopped.load(Ordering::Acquire) {
                quorum.set_error(index, reply.as_ref().err());
            }
            NodeReply { index, number, sent: self.started, reply }
        })
    }

    /// Returns the node's reply and the time on the node's clock, in ms.
    async fn run(&self, index: usize, number: u64, entry: Option<QueueEntry>) -> Result<(Reply, u64)> {
        let quorum = &self.requests.quorum;
        // If the node's membership record doesn't match, join again and retry, for three tries in all.
        for _ in 0..3 {
            let now = quorum.now();
            if !quorum.members[index].is_ready(now) {
                Box::pin(quorum.admit(index)).await?;
            }
            quorum.ensure_may_vote(index).await?;
            quorum.record_use(index, now);
            match self.exchange(index, number, entry).await? {
                (Reply::NotMember, _) => {}
                reply => return Ok(reply),
            }
            Box::pin(quorum.join(index)).await?;
        }
        Err(Error::rejected("the node keeps losing its membership record")
            .with_advice("check whether a program flushes it"))
    }

    async fn exchange(&self, index: usize, number: u64, entry: Option<QueueEntry>) -> Result<(Reply, u64)> {
        let Requests { quorum, attempt, hold_id, is_single, is_stopped, reached } = &*self.requests;
        let lock: &QuorumLock = attempt.spec.prepared();
        let member = &quorum.members[index];
        let node = &member.node;
        let keys = &lock.keys[index];
        let mut queue_arguments = Vec::new();
        if let Some(QueueEntry { ticket, yields_until }) = entry {
            Box::pin(node.listen(keys.slot, &keys.channels)).await?;
            queue_arguments.push(lock.entry(index, attempt.id, quorum.process()));
            queue_arguments.extend([ticket, number, yields_until].map(|number| number.to_string()));
        }
        let prefix = member.record_prefix();
        let mut arguments = ScriptWords::<12>::from_iter([
            &*prefix,
            &self.proposal_text,
            hold_id,
            quorum.process(),
            &self.lease,
            node.publish_command(),
            &lock.permits,
        ]);
        arguments.extend(queue_arguments.iter().map(String::as_str));
        if *is_single && !attempt.spec.options.will_wait {
            // The marker of an attempt that doesn't wait; see `scripts/quorum/acquire.lua`.
            arguments.push("");
        }
        if is_stopped.load(Ordering::Acquire) {
            return Err(Error::unsent("the attempt ended before the node was ready"));
        }
        reached.fetch_or(bit(index), Ordering::AcqRel);
        let sent = quorum.now();
        let takes_notes = node.takes_notes();
        let script_keys = lock.keys_for(&quorum.members, index, takes_notes);
        let call = ScriptCall::new(&lock.layout.scripts_for(takes_notes).acquire, keys.slot, &script_keys, &arguments);
        let answer = node.call(&call, Some(attempt)).await?;
        let (reply, micros) =
            parse_reply(&answer.value, self.proposal).ok_or_else(|| unexpected_reply("an acquire", &answer.value))?;
        if let Reply::Contended { holder_kind, .. } = reply {
            refuse_data(&node.spec, &attempt.spec.target.name, &keys.lock, holder_kind)
                .map_err(|error| error.with_effect(Effect::none_if(entry.is_none())))?;
        }
        match reply {
            Reply::NotMember => return Ok((reply, 0)),
            Reply::Granted { is_quarantined, .. } | Reply::Contended { is_quarantined, .. } => {
                member.record_clock_reading(&answer, micros, sent);
                if !is_quarantined {
                    quorum.set_voting(index);
                }
            }
        }
        if matches!(reply, Reply::Granted { .. }) && node.spec.confirm.is_some() {
            Box::pin(node.confirm(&answer.live)).await?;
        }
        Ok((reply, micros / 1000))
    }
}

#[cfg(test)]
mod tests {
    use pilotman_core::backend::{AttemptId, Spec};
    use pilotman_core::{LockOptions, Name, Primitive, Target};

    use super::*;
    use crate::{RedisNode, Redlock};

    #[test]
    fn per_node_future_is_small() {
        let quorum = Quorum::new(Redlock::new([RedisNode::endpoint("a").unwrap()]));
        let target = Target { name: Name::new("m").unwrap(), primitive: Primitive::Mutex };
        let prepared = Arc::new(QuorumLock::new(&quorum.members, &target).unwrap());
        let spec = Arc::new(Spec { target, options: LockOptions::default(), lease: None, prepared });
        let requests = Requests::new(&quorum, &Attempt { id: AttemptId(1), spec, waits: false }, true);
        // The future is never polled, so nothing connects.
        let size = size_of_val(&*requests.prepare(Time::ZERO, Duration::ZERO, 0).send(0, 1, None, None));
        println!("{size} bytes");
        assert!(size <= 2560, "{size} bytes");
    }
}
