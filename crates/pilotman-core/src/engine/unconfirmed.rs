//! Tracks the releases and abandoned attempts that the backend has not confirmed.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Mutex;
use std::time::Duration;

use foldhash::HashMap;

use crate::Name;
use crate::backend::{Attempt, AttemptId};
use crate::clock::Time;
use crate::sync::lock;

/// How long to remember a failure if the hold has no lease.
const FAILURE_LIFETIME: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct Unconfirmed(Mutex<State>);

#[derive(Default)]
struct State {
    running: HashMap<AttemptId, Name>,
    /// Each with the time until which it may block its lock.
    failed: VecDeque<(Time, Name)>,
}

impl Unconfirmed {
    pub(super) fn begin(&self, attempt: &Attempt) {
        lock(&self.0).running.insert(attempt.id, attempt.spec.target.name.clone());
    }

    pub(super) fn confirm(&self, attempt: &Attempt) {
        lock(&self.0).running.remove(&attempt.id);
    }

    pub(super) fn fail(&self, attempt: &Attempt, now: Time) {
        let mut state = lock(&self.0);
        state.running.remove(&attempt.id);
        while state.failed.front().is_some_and(|(until, _)| *until <= now) {
            state.failed.pop_front();
        }
        let until = now.after(attempt.spec.lease.unwrap_or(FAILURE_LIFETIME));
        state.failed.push_back((until, attempt.spec.target.name.clone()));
    }

    /// Returns the sorted names of the locks that may still be held.
    pub(crate) fn names(&self, now: Time) -> Vec<String> {
        let state = lock(&self.0);
        let failed = state.failed.iter().filter(|(until, _)| now < *until).map(|(_, name)| name);
        let names: BTreeSet<_> = state.running.values().chain(failed).map(Name::as_str).collect();
        names.into_iter().map(str::to_owned).collect()
    }
}
