//! Renews holds in batches, and writes back those that the server has lost.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;

use futures_util::future::join_all;
use pilotman_core::backend::{Holding, Renewal};
use pilotman_core::unstable::logs;
use pilotman_core::{Error, LossReason, Result};
use redis::Value;

use super::backend::RedisBackend;
use super::hold;
use super::lock::RedisLock;
use crate::common::kind::Kind;
use crate::dotnet;
use crate::failure::unexpected_reply;
use crate::push::HoldId;
use crate::scripts::{self, Script};
use crate::values::millis;

/// The maximum number of holds that one script call renews. A larger batch would block the server for too long.
const BATCH_SIZE: usize = 128;

/// A hold and its index in the renewal request.
type IndexedHold<'a> = (usize, &'a Holding);

fn lock_of(hold: &Holding) -> &RedisLock {
    hold.attempt.spec.prepared()
}

/// The script that renews holds of a lock.
fn renewal_script(lock: &RedisLock) -> &'static Script {
    lock.script(&scripts::MUTEX_RENEW, &scripts::SHARED_RENEW, &dotnet::RENEW)
}

impl RedisBackend {
    pub(super) async fn renew_or_write_back(&self, holds: &[Arc<Holding>]) -> Vec<Result<Renewal>> {
        // A reset renews all holds at once, except those whose renewal is under way. That one may have run before the
        // reset, or be stuck on its way to the old server, so it starts over.
        let renewals = tokio::select! {
            biased;
            () = self.node.next_reset(self.node.resets()) => self.renew_in_batches(holds).await,
            renewals = self.renew_in_batches(holds) => renewals,
        };
        // This comes before the loss is reported, because the lock's next local waiter asks the server right after.
        let gone = holds.iter().zip(&renewals).filter(|(_, renewal)| matches!(renewal, Ok(Renewal::Gone(_))));
        join_all(gone.map(|(hold, _)| self.write_back(hold))).await;
        renewals
    }

    /// A failure is only logged, because the holder must learn of its loss in any case.
    pub(super) async fn write_back(&self, hold: &Holding) {
        if let Err(error) = self.in_batch(pin!(hold::write_back(&self.node, hold))).await {
            let name = hold.attempt.spec.target.name.as_str();
            logs::warn!(%error, lock.name = name, lock.backend = "redis", "a lost lock can't be kept blocked");
        }
    }

    async fn renew_in_batches(&self, holds: &[Arc<Holding>]) -> Vec<Result<Renewal>> {
        let clustered = self.node.spec.is_clustered();
        let mut groups: BTreeMap<(&str, u16), Vec<IndexedHold<'_>>> = BTreeMap::new();
        for (index, hold) in holds.iter().enumerate() {
            let lock = lock_of(hold);
            let slot = if clustered { lock.keys.slot } else { 0 };
            groups.entry((renewal_script(lock).name, slot)).or_default().push((index, hold));
        }
        let batches: Vec<_> = groups.values().flat_map(|group| group.chunks(BATCH_SIZE)).collect();
        // Run the batches concurrently, so that they are pipelined on the connection.
        let renewals = batches.iter().map(|&batch| async move { self.in_batch(pin!(self.renew_batch(batch))).await });
        let answers = join_all(renewals).await;
        let mut results: Vec<Result<Renewal>> = Vec::new();
        results.resize_with(holds.len(), || Err(unexpected_reply("a renewal", &Value::Nil)));
        for (batch, answer) in batches.iter().zip(answers) {
            for (nth, (index, _)) in batch.iter().enumerate() {
                results[*index] = answer.as_ref().map(|found| found[nth].clone()).map_err(Error::clone);
            }
        }
        results
    }

    /// Renews holds that share a script and, in a cluster, a slot.
    async fn renew_batch(&self, holds: &[IndexedHold<'_>]) -> Result<Vec<Renewal>> {
        let Some(&(_, first)) = holds.first() else { return Ok(Vec::new()) };
        let lease = millis(first.attempt.spec.lease.unwrap_or(Self::DEFAULT_LEASE)).to_string();
        let members: Vec<_> = holds.iter().map(|(_, hold)| lock_of(hold).member(hold.attempt.id)).collect();
        let arguments: Vec<&str> = std::iter::once(lease.as_str()).chain(members.iter().map(HoldId::as_str)).collect();
        let keys = self.renewal_keys(holds);
        let lock = lock_of(first);
        let sent = self.node.now();
        let resets = self.node.resets();
        let answer = self.node.run(renewal_script(lock), lock.keys.slot, &keys, &arguments).await?;
        let Value::Array(parts) = &answer.value else { return Err(unexpected_reply("a renewal", &answer.value)) };
        if parts.len() != holds.len() + 2 {
            return Err(unexpected_reply("a renewal", &answer.value));
        }
        self.node.read_current_clock(&parts[..2], sent);
        self.node.confirm(&answer.live).await?;
        let mut renewals = Vec::with_capacity(holds.len());
        for ((_, hold), found) in holds.iter().zip(&parts[2..]) {
            if *found == Value::Int(1) {
                hold::record_found(hold, resets, None);
                renewals.push(Renewal::Renewed { valid_from: Some(sent) });
            } else {
                renewals.push(Renewal::Gone(LossReason::Gone));
            }
        }
        Ok(renewals)
    }

    fn renewal_keys<'a>(&self, holds: &[IndexedHold<'a>]) -> Vec<&'a str> {
        let takes_notes = self.node.takes_notes();
        let mut keys = Vec::with_capacity(2 * holds.len());
        for (position, (_, hold)) in holds.iter().enumerate() {
            let lock = lock_of(hold);
            keys.push(lock.keys.lock.as_str());
            if lock.is_dotnet_rw {
                keys.push(lock.keys.queue.as_str());
            }
            if lock.kind != Kind::Mutex {
                keys.push(lock.keys.details.as_str());
            }
            // The mutexes of a batch share the key of their notes, which comes last.
            if takes_notes && (lock.kind != Kind::Mutex || position + 1 == holds.len()) {
                keys.extend(lock.note_keys(&self.node.spec).iter().map(String::as_str));
            }
        }
        keys
    }
}
