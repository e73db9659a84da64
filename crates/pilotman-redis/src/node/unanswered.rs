//! Keeps an acquire that got no reply from outliving its release.
//!
//! On one connection, a release runs after the acquire. But an acquire can be stuck in an old connection while its
//! release takes a new one. A new connection kills its predecessor, but not every user may do that. So such a release
//! fails, and its caller repeats it, until the server has closed the old connection or one lease has passed.
//!
//! A cluster's driver and a program's connection also reconnect by themselves. They do so only after a connection has
//! ended, and that is taken as the end of its requests.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use foldhash::HashMap;
use pilotman_core::backend::{Attempt, AttemptId, BackendError, Effect};
use pilotman_core::clock::Time;
use pilotman_core::unstable::lock;
use pilotman_core::{Error, Result};

use super::{Answer, Conn, Live, Node, ScriptCall};
use crate::failure::unexpected_reply;
use crate::lease::DEFAULT_LEASE;
use crate::values::number;

/// The attempts that have an acquire without a reply.
#[derive(Default)]
pub(super) struct UnansweredAcquires {
    by_id: Mutex<HashMap<AttemptId, UnansweredAcquire>>,
    /// Spares an ordinary release the mutex.
    has_entries: AtomicBool,
    /// The generation of the last connection that was replaced without being closed.
    last_left_open: AtomicU64,
}

#[derive(Clone, Copy)]
struct UnansweredAcquire {
    /// The generation of the oldest connection that may still deliver an acquire.
    generation: u64,
    expiry: Time,
}

impl UnansweredAcquires {
    pub(super) fn record_left_open(&self, generation: u64) {
        self.last_left_open.fetch_max(generation, Ordering::AcqRel);
    }

    fn insert(&self, id: AttemptId, mut entry: UnansweredAcquire, now: Time) {
        let mut by_id = lock(&self.by_id);
        // Not every attempt gets an answered release. Pruning only before the map grows keeps the cost constant.
        if by_id.len() == by_id.capacity() {
            by_id.retain(|_, entry| now < entry.expiry);
            let len = by_id.len();
            by_id.reserve(len);
        }
        if let Some(earlier) = by_id.get(&id).filter(|earlier| now < earlier.expiry) {
            entry.generation = entry.generation.min(earlier.generation);
        }
        by_id.insert(id, entry);
        self.has_entries.store(true, Ordering::Release);
    }

    fn get(&self, id: AttemptId) -> Option<UnansweredAcquire> {
        if self.has_entries.load(Ordering::Acquire) { lock(&self.by_id).get(&id).copied() } else { None }
    }

    fn remove(&self, id: AttemptId) {
        let mut by_id = lock(&self.by_id);
        by_id.remove(&id);
        self.has_entries.store(!by_id.is_empty(), Ordering::Release);
    }
}

/// Records an acquire as unanswered, unless [`Self::end`] reports a reply.
pub(super) struct AcquireGuard<'a> {
    node: &'a Node,
    generation: u64,
    attempt: Option<&'a Attempt>,
}

impl<'a> AcquireGuard<'a> {
    /// `attempt` is `None` for a request that acquires nothing.
    pub(super) fn new(node: &'a Node, live: &Live, attempt: Option<&'a Attempt>) -> Self {
        Self { node, generation: live.generation, attempt }
    }

    pub(super) fn end<T>(mut self, result: &redis::RedisResult<T>) {
        self.attempt.take_if(|_| result.as_ref().err().is_none_or(|error| error.code().is_some()));
    }
}

impl Drop for AcquireGuard<'_> {
    fn drop(&mut self) {
        if let Some(attempt) = self.attempt {
            let now = self.node.now();
            let expiry = now.after(attempt.spec.lease.unwrap_or(DEFAULT_LEASE));
            self.node.unanswered.insert(attempt.id, UnansweredAcquire { generation: self.generation, expiry }, now);
        }
    }
}

impl Node {
    /// Runs the release of an attempt. Fails if one of its acquires may still arrive.
    pub(crate) async fn release(self: &Arc<Self>, id: AttemptId, call: &ScriptCall<'_>) -> Result<Answer> {
        let answer = self.call(call, None).await?;
        if let Some(entry) = self.unanswered.get(id) {
            if entry.generation != answer.live.generation && self.now() < entry.expiry {
                Box::pin(self.ensure_ended(entry.generation, &answer.live)).await?;
                // The acquire may have run between the release and the end of its connection.
                Box::pin(self.call(call, None)).await?;
            }
            self.unanswered.remove(id);
        }
        Ok(answer)
    }

    /// Fails unless the connections from `generation` on have ended, apart from the current one.
    async fn ensure_ended(self: &Arc<Self>, generation: u64, live: &Live) -> Result<()> {
        let has_ended = match live.conn {
            // Each connection of this process subscribes to the same channel.
            Conn::SingleServer(_) => {
                let own = u64::from(!live.needs_subscription.load(Ordering::Relaxed));
                let reply = self.command(redis::cmd("PUBSUB").arg("NUMSUB").arg(self.channel())).await?;
                let count = reply.as_map_iter().and_then(|mut counts| number(counts.next()?.1));
                count.ok_or_else(|| unexpected_reply("PUBSUB NUMSUB", &reply))? <= own
            }
            Conn::Cluster(_) | Conn::Existing { .. } => {
                generation > self.unanswered.last_left_open.load(Ordering::Acquire)
            }
        };
        if has_ended {
            return Ok(());
        }
        let advice = match live.conn {
            Conn::Existing { .. } => "check the network between this program and Redis",
            _ => "grant the Redis user +client|kill, so that it can close that connection",
        };
        Err(Error::unavailable("an acquire is stuck in an old connection to Redis, and may still take the lock")
            .with_advice(advice)
            .with_effect(Effect::Unknown))
    }
}
