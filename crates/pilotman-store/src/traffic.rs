//! Keeps new attempts from crowding out the changes that are already under way.
//!
//! A conditional write succeeds only if nobody else writes for a round trip, and a failed one leaves no trace. So near
//! processes could shut out a distant one for ever, without knowing of it. Therefore a busy record works in *rounds*.
//! When a round has lasted its time, new attempts *yield* until the record has been quiet for a *pause*. Renewals,
//! releases and earlier attempts go on. Each needs one write, so they all finish, the most distant one last. The first
//! write after a pause begins the next round.
//!
//! All this is a hint. Exclusion never depends on it.

use std::collections::BTreeMap;
use std::time::Duration;

use pilotman_core::clock::Time;
use serde::{Deserialize, Serialize};

use crate::Settings;
use crate::clock::micros;
use crate::lock_record::{Entry, LockRecord, Stamp};

/// Lets in a process that the record doesn't know yet, if its round trip is at most a third of this.
const SHORTEST_PAUSE: Duration = Duration::from_millis(300);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// Covers a write that has just had a conflict, a back-off, a read and another write.
const ROUND_TRIPS_PER_PAUSE: u32 = 5;
const LONGEST_ROUND: Duration = Duration::from_secs(3);
/// Fewer writes shut nobody out, and a clock of whole seconds can't show the pauses between them.
const FEWEST_WRITES: u32 = 8;
/// A gap between two writes also lets a distant writer in, so each gap extends the round by this multiple of its length.
/// A round that never ends then has enough gaps for two or three successful tries.
const GAP_WEIGHT: u32 = 6;
/// After so many writes, short gaps no longer extend a round. They may be too short for somebody.
const MANY_WRITES: u32 = 256;
/// With fewer round trips in a lease for each holding process, renewals alone would keep the record busy.
const FEWEST_ROUND_TRIPS_PER_HOLDER: u32 = 5;
/// So many processes may always share a lock. A slow store must not turn it into a mutex.
const FEW_HOLDERS: usize = 4;

/// The writes since the last pause.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Round {
    number: u32,
    since: Stamp,
    /// Leaves out the renewals that met no other write. Many holders never leave a pause between those.
    writes: u32,
    /// A time of this process, and for how long `writes` had been unchanged then.
    #[serde(skip)]
    quiet: Option<(Time, Duration)>,
}

impl Round {
    fn quiet_for(&self, now: Time) -> Duration {
        self.quiet.map_or(Duration::ZERO, |(seen, before)| before + now.since(seen))
    }

    /// Notes what a read shows: the record is at least `age` old, and was last seen in the state `earlier`.
    pub(crate) fn observe(&mut self, earlier: Option<Self>, age: Duration, now: Time) {
        let same = earlier.filter(|old| (old.number, old.since, old.writes) == (self.number, self.since, self.writes));
        self.quiet = Some((now, same.map_or(age, |old| old.quiet_for(now).max(age))));
    }
}

/// The traffic on a record, as one process sees it at one moment.
#[derive(Clone, Copy)]
pub(crate) struct Traffic {
    round: Option<Round>,
    pub(crate) pause: Duration,
    /// An estimate of the pause that other processes leave. They don't allow for a process that isn't in the record.
    pub(crate) pause_of_others: Duration,
    /// The longest write time of the holders that haven't renewed for half a lease. They are dead, or keep having conflicts.
    overdue: Option<Duration>,
    is_round_over: bool,
    now: Time,
    store_time: Stamp,
}

impl Traffic {
    /// `lease` and `round_trip` are this process's own, which the record may not show.
    pub(crate) fn new(
        settings: &Settings,
        record: &LockRecord,
        lease: Duration,
        round_trip: Duration,
        now: Time,
        store_time: Stamp,
    ) -> Self {
        let holds = || record.holds.iter().filter(|hold| now < hold.expires && !hold.is_foreign);
        let lease = holds().map(Entry::lease).fold(lease, Ord::min);
        // A renewal may have to wait for the rest of a round, and for the pause.
        let spare_time = lease / 6;
        let farthest = holds().chain(&record.queue).filter_map(|entry| entry.write_ms).max().unwrap_or_default();
        let pause_for = |round_trip: Duration| {
            (round_trip * ROUND_TRIPS_PER_PAUSE).clamp(SHORTEST_PAUSE, LONGEST_PAUSE).max(settings.turn).min(spare_time)
        };
        let pause_of_others = pause_for(Duration::from_millis(farthest.into()));
        let pause = pause_for(round_trip).max(pause_of_others);
        let is_overdue = |hold: &&Entry| {
            hold.expires.since(now) < hold.lease() / 2
                || hold.age(store_time).is_some_and(|age| age > hold.lease() / 2 + settings.clock_resolution)
        };
        let write_time = |hold: &Entry| hold.write_ms.map_or(pause, |time| Duration::from_millis(time.into()));
        let overdue = holds().filter(is_overdue).map(write_time).max();
        // Each pause leaves the lock idle. So rounds are short only for a hold that is halfway to its renewal.
        let will_renew = |hold: &Entry| {
            hold.expires.since(now) < hold.lease() * 5 / 6
                || hold.age(store_time).is_some_and(|age| age > hold.lease() / 6)
        };
        let length = match overdue {
            Some(_) => pause,
            None => LONGEST_ROUND.min(if holds().any(will_renew) { spare_time } else { lease }),
        };
        let is_over = |round: Round| {
            // The store's clock can be set back.
            let is_ahead = round.since.saturating_sub(store_time) > micros(LONGEST_ROUND);
            round.writes >= FEWEST_WRITES && (is_ahead || store_time.saturating_sub(round.since) >= micros(length))
        };
        let round = record.round;
        let is_round_over = record.round.is_some_and(is_over);
        Self { round, pause, pause_of_others, overdue, is_round_over, now, store_time }
    }

    pub(crate) fn round_number(&self) -> Option<u32> {
        self.round.map(|round| round.number)
    }

    /// Returns when the pause will be complete if nobody writes, or `None` if new attempts may write now.
    pub(crate) fn closed_until(&self) -> Option<Time> {
        self.quiet_at(self.pause)
    }

    /// The same for an attempt that doesn't yield. It still leaves an overdue renewal time to go first.
    pub(crate) fn reserved_until(&self) -> Option<Time> {
        self.quiet_at(self.pause.min(self.overdue? * 2))
    }

    fn quiet_at(&self, gap: Duration) -> Option<Time> {
        let rest = gap.saturating_sub(self.round?.quiet_for(self.now));
        (self.is_round_over && !rest.is_zero()).then(|| self.now.after(rest))
    }

    /// Returns the round for the next version of the record.
    pub(crate) fn after_write(&self, is_routine: bool) -> Round {
        let Some(mut round) = self.round.filter(|round| round.quiet_for(self.now) < self.pause) else {
            let number = self.round_number().unwrap_or_default().wrapping_add(1);
            return Round { number, since: self.store_time, writes: 1, quiet: None };
        };
        if !is_routine {
            // A gap beyond a round trip gives distant writers a chance, which puts off the need for a pause.
            let chance = round.quiet_for(self.now).saturating_sub(self.pause / 3);
            if !self.is_round_over && self.overdue.is_none() && round.writes < MANY_WRITES {
                round.since += micros(chance * GAP_WEIGHT).min(self.store_time.saturating_sub(round.since));
            }
            round.writes = round.writes.saturating_add(1);
        }
        round
    }
}

impl LockRecord {
    /// Returns whether the renewals of one more process would put the holders at risk.
    pub(crate) fn is_full_for(&self, process: &str, round_trip: Duration) -> bool {
        let holders: BTreeMap<_, _> = self.holds.iter().map(|hold| (&*hold.owner, hold)).collect();
        if holders.len() < FEW_HOLDERS || holders.contains_key(process) {
            return false;
        }
        // Writes can be much slower than reads. The slowest of them only show a moment of load.
        let mut write_times: Vec<_> = holders.values().map(|hold| hold.write_ms.unwrap_or_default()).collect();
        write_times.sort_unstable();
        let write_time = Duration::from_millis(write_times[holders.len() / 4].into()).max(round_trip);
        let share = |hold: &&Entry| (write_time * FEWEST_ROUND_TRIPS_PER_HOLDER).div_duration_f64(hold.lease());
        holders.values().map(share).sum::<f64>() > 1.0
    }

    /// Returns whether other processes are likely to write.
    pub(crate) fn is_shared(&self) -> bool {
        // Every replica takes the lock of a job, if only to skip the run.
        let is_idle_job = self.job.is_some() && self.holds.is_empty();
        is_idle_job || !self.queue.is_empty() || self.holds.iter().any(|hold| hold.owner != self.holds[0].owner)
    }
}
