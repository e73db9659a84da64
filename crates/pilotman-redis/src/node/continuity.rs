//! Tracks whether a primary still has the data that this process gave it.
//!
//! A *reset* is an event after which it may not: a restart, a promotion or a flush. Only a holder knows what was lost, so
//! it [writes its holds back](crate::single). To give it time for that, other processes *pause* their acquires when they
//! come back to a server that they can't recognize.
//!
//! A cluster has a state for each *shard*: a range of slots, named by its first slot. Anything else is the shard 0.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use pilotman_core::clock::Time;
use pilotman_core::unstable::lock;
use tokio::sync::Notify;

use super::identity::ServerIdentity;
use crate::lease::DEFAULT_LEASE;

/// How long acquires pause. Holders try to connect five times in that time.
const PAUSE: Duration = Duration::from_secs(1);
/// The pause after a cluster's primary has hung. Holders must replace their connections then, which can take seconds.
const PAUSE_AFTER_HANG: Duration = Duration::from_secs(6);
/// An older break causes no pause, because the holds of that time have been written back or have expired since.
const BREAK_MEMORY: Duration = DEFAULT_LEASE;
/// How often a cluster's primary is checked in full while it gets requests.
const SHARD_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// What one check has shown of a primary.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Sighting {
    pub(super) identity: Option<ServerIdentity>,
    /// Stands in for the identity on a connection that reconnects silently, if the user may not run `INFO`.
    pub(super) client_id: Option<i64>,
    /// A random value, which the first client to miss it sets. `None` if it is missing and can't be set.
    pub(super) mark: Option<Vec<u8>>,
}

impl Sighting {
    pub(super) fn has_run_id(&self) -> bool {
        self.identity.as_ref().is_some_and(|identity| !identity.run_id.is_empty())
    }

    fn shows_same_server(&self, earlier: &Self, has_broken: bool) -> bool {
        match (&self.identity, &earlier.identity) {
            (Some(identity), Some(earlier)) if self.has_run_id() => identity.continues(earlier),
            // Client ids start over after a restart, so they prove nothing after a break.
            _ => !has_broken && self.client_id == earlier.client_id,
        }
    }
}

/// How a sighting differs from the one before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    None,
    /// The same server has lost its mark.
    Flush,
    /// It may be another server, or the same one after a restart or a promotion.
    OtherReset,
}

/// What an acquire must do before it is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// The primary hasn't been identified since a break.
    Check,
    PauseUntil(Time),
}

#[derive(Default)]
struct Shard {
    last: Option<Sighting>,
    /// The time of the latest *break* that no sighting has followed: a connection ended, or a request failed.
    broken_at: Option<Time>,
    /// Whether the primary hung during that break.
    has_hung: bool,
    pause_end: Time,
    next_full_check: Time,
}

#[derive(Default)]
pub(super) struct Continuity {
    shards: Mutex<BTreeMap<u16, Shard>>,
    /// Whether any shard may have an obstacle. It spares an ordinary acquire the mutex, under which it changes.
    has_obstacle: AtomicBool,
    resets: AtomicU64,
    pub(super) on_reset: Notify,
}

impl Continuity {
    /// Returns the number of resets so far, on any shard.
    pub(super) fn resets(&self) -> u64 {
        self.resets.load(Ordering::Acquire)
    }

    /// Records a break of one shard, or of all that were ever used.
    pub(super) fn record_break(&self, shard: Option<u16>, now: Time) {
        let mut shards = lock(&self.shards);
        match shard {
            Some(shard) => shards.entry(shard).or_default().broken_at = Some(now),
            None => shards.values_mut().for_each(|shard| shard.broken_at = Some(now)),
        }
        self.has_obstacle.store(true, Ordering::Release);
    }

    /// Records a break in which a cluster's primary has stopped answering, and only new connections reach the shard.
    pub(super) fn record_hang(&self, shard: u16, now: Time) {
        lock(&self.shards).entry(shard).or_default().has_hung = true;
        self.record_break(Some(shard), now);
    }

    /// Records what a check has shown, which was sent at `sent`.
    pub(super) fn record_sighting(&self, shard: u16, sighting: Sighting, sent: Time, now: Time) -> Change {
        let mut shards = lock(&self.shards);
        let shard = shards.entry(shard).or_default();
        let broken_at = shard.broken_at;
        // The check says nothing about a break that came after it.
        shard.broken_at.take_if(|broken_at| *broken_at <= sent);
        let earlier = shard.last.replace(sighting.clone());
        let is_same_server = match &earlier {
            Some(earlier) => sighting.shows_same_server(earlier, broken_at.is_some()),
            None => broken_at.is_none(),
        };
        // Without a break there is no pause, or a proxy that shows several run ids would never get an acquire.
        if !is_same_server && broken_at.is_some_and(|broken_at| now < broken_at.after(BREAK_MEMORY)) {
            let pause = if shard.has_hung { PAUSE_AFTER_HANG } else { PAUSE };
            shard.pause_end = shard.pause_end.max(now.after(pause));
        }
        shard.has_hung &= shard.broken_at.is_some();
        drop(shards);

        let change = match earlier.map(|earlier| earlier.mark) {
            _ if !is_same_server => Change::OtherReset,
            None => Change::None,
            Some(mark) if mark == sighting.mark => Change::None,
            Some(Some(_)) => Change::Flush,
            // The server refused the mark, perhaps until a flush made room for it.
            Some(None) => Change::OtherReset,
        };
        if change != Change::None {
            self.resets.fetch_add(1, Ordering::AcqRel);
            self.on_reset.notify_waiters();
        }
        change
    }

    /// Returns the last sighting of a shard, unless there has been a break since.
    pub(super) fn unbroken_sighting(&self, shard: u16) -> Option<Sighting> {
        lock(&self.shards).get(&shard).filter(|shard| shard.broken_at.is_none())?.last.clone()
    }

    /// Returns whether the caller should check a shard of a cluster in full.
    pub(super) fn claim_full_check(&self, shard: u16, now: Time) -> bool {
        let mut shards = lock(&self.shards);
        let shard = shards.entry(shard).or_default();
        let is_due = now >= shard.next_full_check;
        if is_due {
            shard.next_full_check = now.after(SHARD_CHECK_INTERVAL);
        }
        is_due
    }

    /// Returns `false` if no shard has an obstacle.
    pub(super) fn may_have_obstacle(&self) -> bool {
        self.has_obstacle.load(Ordering::Acquire)
    }

    pub(super) fn obstacle(&self, shard: u16, now: Time) -> Option<Obstacle> {
        let of = |shard: &Shard| match shard.broken_at {
            Some(_) => Some(Obstacle::Check),
            None => (now < shard.pause_end).then_some(Obstacle::PauseUntil(shard.pause_end)),
        };
        let shards = lock(&self.shards);
        if shards.values().all(|shard| of(shard).is_none()) {
            self.has_obstacle.store(false, Ordering::Release);
        }
        shards.get(&shard).and_then(of)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Time {
        Time::ZERO.after(Duration::from_secs(seconds))
    }

    fn sighting(run_id: &str, mark: &str) -> Sighting {
        let identity = ServerIdentity { run_id: run_id.to_owned(), ..ServerIdentity::default() };
        Sighting { identity: Some(identity), client_id: None, mark: Some(mark.into()) }
    }

    /// Returns the change and the obstacle when `second` is seen at 100 s.
    fn outcome(first: Option<Sighting>, broken_at: Option<u64>, second: Sighting) -> (Change, Option<Obstacle>) {
        let continuity = Continuity::default();
        if let Some(first) = first {
            assert_eq!(continuity.record_sighting(0, first, at(0), at(0)), Change::None);
        }
        if let Some(broken_at) = broken_at {
            continuity.record_break(Some(0), at(broken_at));
            assert_eq!(continuity.obstacle(0, at(100)), Some(Obstacle::Check));
            assert_eq!(continuity.obstacle(1, at(100)), None);
        }
        let change = continuity.record_sighting(0, second, at(100), at(100));
        assert_eq!(continuity.resets(), u64::from(change != Change::None));
        let obstacle = continuity.obstacle(0, at(100));
        assert_eq!(continuity.obstacle(0, at(101)), None);
        assert!(!continuity.may_have_obstacle());
        (change, obstacle)
    }

    #[test]
    fn only_a_recent_break_and_an_unknown_server_pause_acquires() {
        let known = || Some(sighting("a", "m"));
        let pause = (Change::OtherReset, Some(Obstacle::PauseUntil(at(101))));
        assert_eq!(outcome(None, None, sighting("a", "m")), (Change::None, None), "a first connection");
        assert_eq!(outcome(None, Some(99), sighting("a", "m")), pause, "a failure to connect");
        assert_eq!(outcome(known(), Some(99), sighting("a", "m")), (Change::None, None), "a dropped connection");
        assert_eq!(outcome(known(), Some(99), sighting("b", "m")), pause, "a restart from a snapshot");
        assert_eq!(outcome(Some(sighting("", "m")), Some(99), sighting("", "m")), pause, "a break without INFO");
        assert_eq!(outcome(known(), Some(10), sighting("b", "n")), (Change::OtherReset, None), "a restart long ago");
        assert_eq!(outcome(known(), None, sighting("b", "m")), (Change::OtherReset, None), "two run ids");
        assert_eq!(outcome(known(), Some(99), sighting("a", "n")), (Change::Flush, None), "a flush");
    }

    #[test]
    fn check_does_not_mend_a_later_break() {
        let continuity = Continuity::default();
        continuity.record_sighting(0, sighting("a", "m"), at(0), at(0));
        continuity.record_break(None, at(2));
        continuity.record_sighting(0, sighting("a", "m"), at(1), at(3));
        assert_eq!(continuity.obstacle(0, at(3)), Some(Obstacle::Check));
    }
}
