//! Derives hand-offs and losses from successive snapshots of the backend's locks, for `pilotman top`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use pilotman::backend::{Holder, Inspection};

use super::Snapshot;
use crate::output::records::Records;
use crate::output::table::Names;

/// The sliding window for the hand-off rate.
const WINDOW: Duration = Duration::from_secs(30);

/// Some backends report the start of a hold with a precision of only about a second.
const START_TIME_TOLERANCE: Duration = Duration::from_secs(2);

/// The sort order of locks. Ties are sorted by name.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[cfg_attr(not(feature = "top"), allow(dead_code, reason = "only the live view changes the order"))]
pub(super) enum Order {
    /// Most waiters first, then held locks.
    #[default]
    Waiting,
    /// Oldest hold first.
    Oldest,
    HandOffs,
    Name,
}

/// The locks of the last snapshot, with their history.
#[derive(Debug, Default)]
pub(super) struct LockHistory {
    locks: BTreeMap<String, Lock>,
    first_answer: Option<Instant>,
    last_answer: Option<Instant>,
}

#[derive(Debug, Default)]
pub(super) struct Lock {
    pub(super) inspection: Inspection,
    /// `None` if the last snapshot didn't read them.
    pub(super) records: Option<Records>,
    /// The number of leases that expired.
    pub(super) losses: u64,
    /// The longest remaining time seen for each holder, as an estimate of its lease.
    estimated_leases: Vec<Option<Duration>>,
    hand_offs: VecDeque<Instant>,
}

impl LockHistory {
    /// Returns when the backend last answered.
    pub(super) fn last_answer(&self) -> Option<Instant> {
        self.last_answer
    }

    pub(super) fn add_snapshot(&mut self, mut snapshot: Snapshot, now: Instant) {
        self.add(snapshot.locks, now);
        for (physical, lock) in &mut self.locks {
            lock.records = snapshot.records.remove(physical);
        }
    }

    fn add(&mut self, inspections: Vec<Inspection>, now: Instant) {
        let elapsed = self.last_answer.map(|last_answer| now.duration_since(last_answer));
        let mut unlisted = std::mem::take(&mut self.locks);
        for inspection in inspections {
            // The command line may name a lock twice.
            if self.locks.contains_key(&inspection.physical) {
                continue;
            }
            let known = unlisted.remove(&inspection.physical);
            let is_new = known.is_none();
            let mut lock = known.unwrap_or_default();
            lock.update(inspection, elapsed.filter(|_| !is_new), now);
            self.locks.insert(lock.inspection.physical.clone(), lock);
        }
        // Many backends list only held locks. Treat a lock that is no longer listed as free, and keep its history.
        for (physical, mut lock) in unlisted {
            let mut free = lock.inspection.clone();
            free.holders.clear();
            free.waiters = free.waiters.map(|_| 0);
            lock.update(free, elapsed, now);
            if lock.losses > 0 || !lock.hand_offs.is_empty() {
                self.locks.insert(physical, lock);
            }
        }
        self.first_answer.get_or_insert(now);
        self.last_answer = Some(now);
    }

    /// Returns the locks to show. Without `all`, omits those without holders, waiters or losses.
    pub(super) fn rows(&self, order: Order, all: bool) -> Vec<&Lock> {
        let mut rows: Vec<&Lock> = self.locks.values().filter(|lock| all || lock.is_of_interest()).collect();
        rows.sort_by_key(|lock| Names::Logical.of(&lock.inspection));
        match order {
            Order::Waiting => rows.sort_by_key(|lock| Reverse((lock.inspection.waiters, lock.is_held()))),
            // Free locks come last.
            Order::Oldest => rows.sort_by_key(|lock| (!lock.is_held(), lock.since().is_none(), lock.since())),
            Order::HandOffs => rows.sort_by_key(|lock| Reverse(lock.hand_offs.len())),
            Order::Name => {}
        }
        rows
    }

    /// Returns the rate of holder changes between snapshots, or `None` before the second snapshot.
    pub(super) fn hand_offs_per_second(&self, lock: &Lock) -> Option<f64> {
        let observed_for = self.last_answer?.duration_since(self.first_answer?).min(WINDOW);
        (!observed_for.is_zero()).then(|| lock.hand_offs.len() as f64 / observed_for.as_secs_f64())
    }
}

impl Lock {
    /// Adds a snapshot. `elapsed` is the time since the previous one, if any.
    fn update(&mut self, inspection: Inspection, elapsed: Option<Duration>, now: Instant) {
        let before = std::mem::replace(&mut self.inspection, inspection);
        let holders = &self.inspection.holders;
        let old_index = |holder: &Holder| before.holders.iter().position(|other| is_same(holder, other));
        let estimated_lease =
            |holder: &Holder| holder.remaining.max(old_index(holder).and_then(|at| self.estimated_leases[at]));
        let estimated_leases: Vec<_> = holders.iter().map(estimated_lease).collect();
        if let Some(elapsed) = elapsed {
            let new_holders = holders.iter().filter(|holder| old_index(holder).is_none()).count();
            let is_gone = |(holder, _): &(&Holder, _)| !holders.iter().any(|other| is_same(holder, other));
            let gone: Vec<_> = before.holders.iter().zip(&self.estimated_leases).filter(is_gone).collect();
            // A holder that is gone counts as expired if its lease ran out between the snapshots and its renewal was
            // already overdue.
            let has_expired = |holder: &Holder, estimated_lease: Option<Duration>| {
                holder.remaining.is_some_and(|remaining| remaining <= elapsed && is_at_risk(remaining, estimated_lease))
            };
            self.losses += gone.iter().filter(|(holder, lease)| has_expired(holder, **lease)).count() as u64;
            self.hand_offs.extend(std::iter::repeat_n(now, new_holders.min(gone.len())));
        }
        while self.hand_offs.front().is_some_and(|at| now.duration_since(*at) > WINDOW) {
            self.hand_offs.pop_front();
        }
        self.estimated_leases = estimated_leases;
    }

    pub(super) fn record_lines(&self) -> Vec<String> {
        self.records.as_ref().map(Records::lines).unwrap_or_default()
    }

    pub(super) fn is_held(&self) -> bool {
        !self.inspection.holders.is_empty()
    }

    fn is_of_interest(&self) -> bool {
        self.is_held() || self.inspection.waiters.is_some_and(|waiters| waiters > 0) || self.losses > 0
    }

    fn since(&self) -> Option<std::time::SystemTime> {
        self.inspection.holders.iter().filter_map(|holder| holder.since).min()
    }

    /// Returns whether the holder at this index has missed a renewal.
    #[cfg(feature = "top")]
    pub(super) fn is_at_risk(&self, holder_index: usize, remaining: Duration) -> bool {
        is_at_risk(remaining, self.estimated_leases.get(holder_index).copied().flatten())
    }
}

/// Returns whether a renewal is overdue, which means that less than half of the lease is left. Holders normally renew
/// when two thirds are left.
fn is_at_risk(remaining: Duration, estimated_lease: Option<Duration>) -> bool {
    estimated_lease.is_some_and(|estimated_lease| remaining < estimated_lease / 2)
}

/// Returns whether two holders from different snapshots have the same hold.
fn is_same(a: &Holder, b: &Holder) -> bool {
    let same_start = match (a.since, b.since) {
        (Some(a), Some(b)) => {
            a.duration_since(b).or_else(|_| b.duration_since(a)).is_ok_and(|apart| apart < START_TIME_TOLERANCE)
        }
        (a, b) => a.is_none() && b.is_none(),
    };
    (&a.owner, a.token) == (&b.owner, b.token) && same_start
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lock(name: &str, owners: &[(&str, u64)], waiters: usize) -> Inspection {
        let mut inspection = Inspection::default();
        inspection.physical = name.into();
        inspection.waiters = Some(waiters);
        inspection.holders = owners
            .iter()
            .map(|(owner, left)| {
                let mut holder = Holder::default();
                holder.owner = (*owner).into();
                holder.remaining = Some(Duration::from_secs(*left));
                holder
            })
            .collect();
        inspection
    }

    fn names(rows: &[&Lock]) -> Vec<String> {
        rows.iter().map(|lock| lock.inspection.physical.clone()).collect()
    }

    #[test]
    fn locks_are_sorted_by_waiters_with_free_ones_last() {
        let mut history = LockHistory::default();
        let snapshots =
            vec![lock("free", &[], 0), lock("b", &[("x", 9)], 0), lock("a", &[("x", 9)], 0), lock("c", &[("x", 9)], 2)];
        history.add(snapshots, Instant::now());
        assert_eq!(names(&history.rows(Order::Waiting, true)), ["c", "a", "b", "free"]);
        assert_eq!(names(&history.rows(Order::Name, false)), ["a", "b", "c"]);
    }

    #[test]
    fn hand_offs_are_counted_and_forgotten() {
        let mut history = LockHistory::default();
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        for (second, owner) in [(0, "x"), (2, "y"), (4, "y"), (6, "x"), (8, "x"), (10, "x")] {
            history.add(vec![lock("a", &[(owner, 9)], 0)], at(second));
        }
        assert_eq!(history.hand_offs_per_second(&history.locks["a"]), Some(0.2));
        history.add(vec![], at(11));
        history.add(vec![lock("a", &[("z", 9)], 0)], at(12));
        assert_eq!(history.locks["a"].hand_offs.len(), 2, "acquiring a free lock is not a hand-off");
        history.add(vec![lock("a", &[("z", 9)], 0)], at(60));
        assert_eq!(history.hand_offs_per_second(&history.locks["a"]), Some(0.0));
    }

    #[test]
    fn lock_that_is_listed_twice_keeps_its_history() {
        let mut history = LockHistory::default();
        let now = Instant::now();
        for holder in [("one", 1), ("two", 2)] {
            history.add(vec![lock("a", &[holder], 0), lock("a", &[holder], 0)], now);
        }
        assert_eq!(history.locks["a"].hand_offs.len(), 1);
    }

    #[test]
    fn expiry_counts_as_loss_but_release_does_not() {
        let mut history = LockHistory::default();
        let start = Instant::now();
        for (second, holders) in [
            (0, &[("released", 29), ("died", 29)][..]),
            (20, &[("released", 22), ("died", 9)]),
            (28, &[("released", 28), ("died", 1)]),
            (30, &[]),
        ] {
            history.add(vec![lock("a", holders, 0)], start + Duration::from_secs(second));
        }
        assert_eq!(history.locks["a"].losses, 1);
        history.add(vec![], start + Duration::from_secs(99));
        assert_eq!(names(&history.rows(Order::Waiting, false)), ["a"], "a lost lock stays visible");
    }
}
