//! Tracks the lease ids under which this client may hold a blob without a guard.
//!
//! No request can stop an acquire that is still on its way, and a refusal doesn't name the holder. So an abandoned
//! attempt stays unsettled until its acquire is answered or has visibly arrived.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use azure_core::error::ErrorKind as SdkKind;
use pilotman_core::clock::Time;
use pilotman_core::unstable::lock;

use crate::blob::{Answer, Blob};

/// When an entry is forgotten. The engine has stopped repeating its undo or release by then.
const LIFETIME: Duration = Duration::from_secs(120);

#[derive(Default)]
pub(crate) struct Unsettled(Mutex<State>);

#[derive(Default)]
struct State {
    /// By blob name and lease id.
    entries: BTreeMap<(String, String), UnsettledLease>,
    next_purge: Option<Time>,
}

#[derive(Clone, Copy)]
struct UnsettledLease {
    began: Time,
    /// How many acquires may have been granted.
    acquires: u32,
    /// How many of the acquires may still reach the service.
    unanswered: u32,
    is_abandoned: bool,
}

fn key(blob: &Blob, id: &str) -> (String, String) {
    (blob.name.clone(), id.to_owned())
}

impl Unsettled {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }

    /// Changes an entry, and returns its new value.
    fn update(&self, blob: &Blob, id: &str, change: impl FnOnce(&mut UnsettledLease)) -> Option<UnsettledLease> {
        let mut state = self.state();
        let entry = state.entries.get_mut(&key(blob, id))?;
        change(entry);
        Some(*entry)
    }

    /// Notes the start of an attempt or a release.
    pub(crate) fn begin(&self, blob: &Blob, id: &str, now: Time) {
        let mut state = self.state();
        if state.next_purge.is_none_or(|due| due <= now) {
            state.entries.retain(|_, entry| now.since(entry.began) < LIFETIME);
            state.next_purge = Some(now.after(LIFETIME / 8));
        }
        state
            .entries
            .insert(key(blob, id), UnsettledLease { began: now, acquires: 0, unanswered: 0, is_abandoned: false });
    }

    pub(crate) fn settle(&self, blob: &Blob, id: &str) {
        self.state().entries.remove(&key(blob, id));
    }

    /// Sends one acquire of an attempt, unless the attempt is abandoned.
    pub(crate) async fn acquire(&self, blob: &Blob, id: &str, lease: Option<Duration>) -> Answer<(String, u64)> {
        let count = |entry: &mut UnsettledLease| {
            if !entry.is_abandoned {
                entry.acquires += 1;
                entry.unanswered += 1;
            }
        };
        if self.update(blob, id, count).is_none_or(|entry| entry.is_abandoned) {
            return Err(azure_core::Error::new(SdkKind::Other, "the attempt was abandoned"));
        }
        let answer = blob.acquire(id, lease).await;
        // After a broken connection or a gateway's answer, the request may still be on its way.
        if !answer.as_ref().is_err_and(|error| matches!(error.kind(), SdkKind::Io)) {
            let is_rejected =
                answer.as_ref().is_err_and(|error| error.http_status().is_some_and(|status| status.is_client_error()));
            self.update(blob, id, |entry| {
                entry.unanswered = entry.unanswered.saturating_sub(1);
                entry.acquires = entry.acquires.saturating_sub(is_rejected.into());
            });
        }
        answer
    }

    /// Stops an attempt from sending more acquires. Returns when it began.
    pub(crate) fn abandon(&self, blob: &Blob, id: &str) -> Option<Time> {
        self.update(blob, id, |entry| entry.is_abandoned = true).map(|entry| entry.began)
    }

    /// Returns how many acquires of an attempt may have been granted, or `None` if all have been answered.
    pub(crate) fn acquires_if_unanswered(&self, blob: &Blob, id: &str) -> Option<u32> {
        self.state().entries.get(&key(blob, id)).filter(|entry| entry.unanswered > 0).map(|entry| entry.acquires)
    }

    /// Notes that no acquire of an attempt can still reach the service.
    pub(crate) fn note_arrival(&self, blob: &Blob, id: &str) {
        self.update(blob, id, |entry| entry.unanswered = 0);
    }

    /// Returns all unsettled ids of a blob, or `None` if none of them belongs to an abandoned attempt.
    pub(crate) fn ids_if_abandoned(&self, blob: &Blob) -> Option<Vec<String>> {
        let state = self.state();
        let entries = state.entries.range(key(blob, "")..).take_while(|((name, _), _)| *name == blob.name);
        let has_abandoned = entries.clone().any(|(_, entry)| entry.is_abandoned);
        has_abandoned.then(|| entries.map(|((_, id), _)| id.clone()).collect())
    }
}
