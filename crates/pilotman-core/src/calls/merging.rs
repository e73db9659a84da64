//! Lets one request answer many calls that ask the same question, such as who leads an election.
//!
//! A request that is already under way can't answer a new call, because the server may have decided before that call
//! began. So a few calls on one key send their own requests, and the others form a *party* for the next one. However many
//! calls arrive, a key thus has only a few requests under way, and a quiet program never waits for a party.

use std::hash::Hash;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use foldhash::HashMap;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::clock::Clock;
use crate::select::within;
use crate::sync::lock;

/// With fewer, a call would often wait for another one's answer although the server keeps up.
const MAX_REQUESTS: usize = 4;

/// The calls of one kind, by what they ask about. `M` is a member of a party.
pub(crate) struct Merger<K, M>(Mutex<HashMap<K, Line<M>>>);

struct Line<M> {
    /// One permit for each request.
    permits: Arc<Semaphore>,
    /// The calls that the next request will answer.
    party: Vec<M>,
    /// The number of [`Turn`]s. The last one removes the line.
    turns: usize,
}

/// What a call does.
pub(crate) enum Role<K: Hash + Eq, M> {
    /// It sends its own request, and keeps the turn until the answer.
    Alone(Turn<K, M>),
    /// It is the first of a party, and must start a task that [gathers](Host::gather) and answers that party.
    Host(Host<K, M>),
    Guest,
}

/// The right to have one request under way.
pub(crate) struct Turn<K: Hash + Eq, M> {
    merger: Arc<Merger<K, M>>,
    key: K,
    permit: Option<OwnedSemaphorePermit>,
    /// The fork generation, which differs in a forked child.
    generation: u32,
}

/// The duty to answer a party. If it is dropped too early, it drops the members, so that none waits for ever.
pub(crate) struct Host<K: Hash + Eq, M>(Option<Turn<K, M>>);

impl<K, M> Default for Merger<K, M> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Hash + Eq + Clone, M> Merger<K, M> {
    /// Adds a call. If it has to join a party, it does so as `member`.
    pub(crate) fn enter(self: &Arc<Self>, key: K, member: M) -> Role<K, M> {
        let mut lines = lock(&self.0);
        let new_line = || Line { permits: Arc::new(Semaphore::new(MAX_REQUESTS)), party: Vec::new(), turns: 0 };
        let line = lines.entry(key.clone()).or_insert_with(new_line);
        if !line.party.is_empty() {
            line.party.push(member);
            return Role::Guest;
        }
        line.turns += 1;
        let permit = line.permits.clone().try_acquire_owned().ok();
        let turn = Turn { merger: self.clone(), key, permit, generation: crate::fork::generation() };
        if turn.permit.is_some() {
            return Role::Alone(turn);
        }
        line.party.push(member);
        Role::Host(Host(Some(turn)))
    }
}

impl<K: Hash + Eq, M> Host<K, M> {
    /// Waits until an earlier request has ended, and returns the party. One that gets no answer holds the party up only
    /// for `patience`.
    pub(crate) async fn gather(mut self, clock: &Arc<dyn Clock>, patience: Duration) -> (Vec<M>, Turn<K, M>) {
        let waiting = self.0.as_ref().expect("a host has its turn until it has gathered");
        let permits = waiting.with_line(|line| line.permits.clone());
        let permit = within(clock, patience, permits.acquire_owned()).await;
        let mut turn = self.0.take().expect("a host has its turn until it has gathered");
        turn.permit = permit.and_then(Result::ok);
        (turn.take_party(), turn)
    }
}

impl<K: Hash + Eq, M> Drop for Host<K, M> {
    fn drop(&mut self) {
        drop(self.0.as_ref().map(Turn::take_party));
    }
}

impl<K: Hash + Eq, M> Turn<K, M> {
    fn with_line<T>(&self, access: impl FnOnce(&mut Line<M>) -> T) -> T {
        access(lock(&self.merger.0).get_mut(&self.key).expect("a line lasts as long as its turns"))
    }

    fn take_party(&self) -> Vec<M> {
        self.with_line(|line| std::mem::take(&mut line.party))
    }
}

impl<K: Hash + Eq, M> Drop for Turn<K, M> {
    fn drop(&mut self) {
        // In a forked child, a thread of the parent may have held the mutexes.
        if self.generation != crate::fork::generation() {
            return std::mem::forget(self.permit.take());
        }
        let mut lines = lock(&self.merger.0);
        let Some(line) = lines.get_mut(&self.key) else { return };
        line.turns -= 1;
        if line.turns == 0 {
            lines.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::ManualClock;

    fn occupy(merger: &Arc<Merger<(), u8>>) -> Vec<Role<(), u8>> {
        let alone: Vec<_> = (0..MAX_REQUESTS).map(|_| merger.enter((), 0)).collect();
        assert!(alone.iter().all(|role| matches!(role, Role::Alone(_))));
        alone
    }

    #[test]
    fn call_that_arrives_after_the_gathering_joins_the_next_party() {
        let merger = Arc::default();
        let mut alone = occupy(&merger);
        let Role::Host(host) = merger.enter((), 1) else { panic!("the first of a party is its host") };
        assert!(matches!(merger.enter((), 2), Role::Guest));
        alone.pop();
        let clock: Arc<dyn Clock> = ManualClock::new();
        let (party, turn) = pollster::block_on(host.gather(&clock, Duration::MAX));
        assert_eq!(party, [1, 2]);
        assert!(matches!(merger.enter((), 3), Role::Host(_)));

        drop((turn, alone));
        assert!(lock(&merger.0).is_empty());
    }

    #[test]
    fn dropped_host_leaves_no_party_behind() {
        let merger = Arc::default();
        let _alone = occupy(&merger);
        drop(merger.enter((), 1));
        assert!(matches!(merger.enter((), 2), Role::Host(_)));
    }
}
