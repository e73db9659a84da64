//! Deletes the overdue notes and records on a server that can evict, because they have no expiry there.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use pilotman_core::Result;
use pilotman_core::clock::Time;
use pilotman_core::unstable::logs;

use super::Node;
use crate::scripts::{SWEEP, SWEEP_KEYS};
use crate::values::text;

const INTERVAL: Duration = Duration::from_secs(60);
/// The interval while more is left. It also applies to a cluster, where one sweep reaches only one slot.
const SHORT_INTERVAL: Duration = Duration::from_secs(1);
/// The most keys that one sweep deletes.
const BATCH_SIZE: usize = 100;

impl Node {
    /// Starts a sweep of this slot if one is due. Call this after an acquire, so that only writers sweep.
    pub(super) fn sweep_if_due(self: &Arc<Self>, slot: u16, now: Time) {
        let interval = if self.spec.is_clustered() { SHORT_INTERVAL } else { INTERVAL };
        let postpone = |next| (now.as_nanos() >= next).then(|| now.after(interval).as_nanos());
        if !self.takes_notes() || self.next_sweep.try_update(Ordering::AcqRel, Ordering::Acquire, postpone).is_err() {
            return;
        }
        let node = self.clone();
        self.spawn(async move {
            match tokio::time::timeout(INTERVAL, node.sweep(slot)).await {
                Ok(Ok(BATCH_SIZE)) => node.next_sweep.store(now.after(SHORT_INTERVAL).as_nanos(), Ordering::Release),
                Ok(Ok(_)) => {}
                Ok(Err(error)) => logs::debug!(%error, "a sweep failed"),
                Err(_) => logs::debug!("a sweep timed out"),
            }
        });
    }

    /// Returns how many keys were overdue.
    async fn sweep(self: &Arc<Self>, slot: u16) -> Result<usize> {
        let [notes, due] = ["notes", "due"].map(|purpose| self.spec.shared_key(purpose, slot));
        // From the start of the notes, a short-lived process would always see the same ones.
        let arguments = [(self.random() >> 40).to_string(), BATCH_SIZE.to_string()];
        let overdue = self.run(&SWEEP, slot, &[&notes, &due], &[&arguments[0], &arguments[1]]).await?.value;
        let entries: Vec<_> = overdue.as_sequence().unwrap_or_default().iter().filter_map(text).collect();
        let prefix = self.spec.key_format.internal_prefix();
        let (mut keys, entries): (Vec<&str>, Vec<&str>) =
            entries.iter().filter_map(|entry| Some((key_of(entry, &prefix)?, entry.as_str()))).unzip();
        if !entries.is_empty() {
            keys.push(&due);
            self.run(&SWEEP_KEYS, slot, &keys, &entries).await?;
        }
        Ok(entries.len())
    }
}

/// Returns the key of an entry, unless that isn't an internal key; see `sweep_keys.lua`.
fn key_of<'a>(entry: &'a str, internal_prefix: &str) -> Option<&'a str> {
    let key = match entry.split_once(' ')? {
        ("notes", key) => key,
        ("record", rest) => rest.splitn(3, ' ').nth(2)?,
        _ => return None,
    };
    key.starts_with(internal_prefix).then_some(key)
}
