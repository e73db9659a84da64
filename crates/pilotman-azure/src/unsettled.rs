//! Tracks the lease ids under which this client may hold a blob without a guard.
//!
//! No request can stop an acquire that is still on its way, and a refusal doesn't name the holder. So an abandoned
//! attempt stays unsettled until its acquire is answered or has visibly arrived.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use azure_core::error::ErrorKind as SdkKind;
use futures_util::future::join_all;
use pilotman_core::clock::Time;
use pilotman_core::{Error, Result};

use crate::blob::{Answer, Blob};
use crate::failure;
use crate::retry::retry;
use crate::store::Store;

/// When an entry is forgotten. The engine has stopped repeating its undo or release by then.
const LIFETIME: Duration = Duration::from_secs(120);

#[derive(Default)]
pub(crate) struct Unsettled(Mutex<State>);

#[derive(Default)]
struct State {
    /// By blob name and lease id.
    entries: BTreeMap<(String, String), Entry>,
    next_purge: Option<Time>,
}

#[derive(Clone, Copy)]
struct Entry {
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
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes an entry, and returns its new value.
    fn update(&self, blob: &Blob, id: &str, change: impl FnOnce(&mut Entry)) -> Option<Entry> {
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
        state.entries.insert(key(blob, id), Entry { began: now, acquires: 0, unanswered: 0, is_abandoned: false });
    }

    pub(crate) fn settle(&self, blob: &Blob, id: &str) {
        self.state().entries.remove(&key(blob, id));
    }

    /// Sends one acquire of an attempt, unless the attempt is abandoned.
    pub(crate) async fn acquire(&self, blob: &Blob, id: &str, lease: Option<Duration>) -> Answer<(String, u64)> {
        let count = |entry: &mut Entry| {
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

    /// Releases what the unanswered acquires of an abandoned attempt have got so far. Fails if one can still arrive.
    pub(crate) async fn release_unanswered(&self, store: &Store, blob: &Blob, id: &str) -> Result<()> {
        let entry = self.state().entries.get(&key(blob, id)).copied();
        let Some(entry) = entry.filter(|entry| entry.unanswered > 0) else { return Ok(()) };
        // The engine repeats this for a lease. `retry` would report each answer as progress, and keep `close` waiting.
        match blob.release(id).await {
            Ok(()) if entry.acquires == 1 => {
                self.update(blob, id, |entry| entry.unanswered = 0);
                Ok(())
            }
            Err(error) if !failure::is_lease_lost(&error) => {
                Err(store.release_error("can't release the lease", &error))
            }
            _ => Err(Error::unavailable("a request for the lease got no answer, and may still be granted")),
        }
    }

    /// Returns whether the service confirms that no unsettled id holds a leased blob. Asks only while an abandoned
    /// attempt keeps the engine from trusting a refusal.
    pub(crate) async fn confirms_rival(&self, store: &Store, blob: &Blob) -> bool {
        let ids: Vec<_> = {
            let state = self.state();
            let entries = state.entries.range(key(blob, "")..).take_while(|((name, _), _)| *name == blob.name);
            if !entries.clone().any(|(_, entry)| entry.is_abandoned) {
                return false;
            }
            entries.map(|((_, id), _)| id.clone()).collect()
        };
        let is_not_holder = |id: String| async move {
            let answer = retry(store, || blob.check_lease(&id)).await.answer;
            answer.is_err_and(|error| failure::has_code(&error, &["LeaseIdMismatchWithBlobOperation"]))
        };
        !join_all(ids.into_iter().map(is_not_holder)).await.contains(&false)
    }
}
