//! Follows the store's clock between its answers.
//!
//! The time of an answer may come from another clock than the time of a write, because a reverse proxy can replace
//! `Date`. Their difference is good enough for hints. Before it ends a hold, the process writes the record and reads it
//! back, which shows both clocks at once. It then goes by the earlier one. If they are far apart, it trusts neither.

use std::sync::Mutex;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pilotman_core::backend::{Finding, Severity};
use pilotman_core::clock::Time;
use pilotman_core::unstable::logs;

use crate::lock_record::Stamp;
use crate::{Settings, Snapshot, locked};

/// How long one reading of the store's clock is carried forward on this process's clock.
const READING_LIFETIME: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(crate) struct StoreClock {
    resolution: Duration,
    /// How far the two clocks may be apart. `None` if there is only one.
    tolerance: Option<Duration>,
    /// A time that the store's clock had reached at a time of this process.
    reading: Mutex<Option<(Stamp, Time)>>,
    comparison: Mutex<Option<(Comparison, Time)>>,
}

/// What a write and a read have shown about the two clocks.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Comparison {
    /// They agree, and the store applied the write at this time.
    Agree(Stamp),
    Differ(Offset),
    /// The store doesn't say when it applied the write.
    Undated,
    /// The record was gone before the read.
    Deleted,
}

/// By about how many seconds the time of an answer is ahead of the time of a write.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Offset(i128);

impl Offset {
    pub(crate) fn finding(self, severity: Severity) -> Finding {
        let seconds = self.0.abs();
        let side = if self.0 > 0 { "ahead of" } else { "behind" };
        let what = format!(
            "the Date of the store's answers is {seconds} s {side} the time of its writes, so only a wait of a whole \
             lease takes over from a dead holder"
        );
        Finding::new(severity, "clock", what).advice(
            "correct the reverse proxy's clock, or let it pass on the header; in nginx, set `proxy_pass_header Date`",
        )
    }
}

pub(crate) fn stamp(time: SystemTime) -> Stamp {
    micros(time.duration_since(UNIX_EPOCH).unwrap_or_default())
}

pub(crate) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// Returns a time that a clock has reached `elapsed` after a reading, unless the reading is too old.
fn carry_forward(reading: Stamp, elapsed: Duration) -> Option<Stamp> {
    // This process's clock may be fast by the drift.
    (elapsed < READING_LIFETIME).then(|| reading.saturating_add(micros(elapsed - elapsed / 100)))
}

impl StoreClock {
    pub(crate) fn new(settings: &Settings) -> Self {
        // The same margin as for the clocks of the store's servers.
        let tolerance = (!settings.has_one_clock).then_some(settings.clock_resolution + settings.default_lease / 10);
        Self {
            resolution: settings.clock_resolution,
            tolerance,
            reading: Mutex::default(),
            comparison: Mutex::default(),
        }
    }

    /// Returns a time that the store's clock has reached, if it was read recently.
    pub(crate) fn time(&self, now: Time) -> Option<Stamp> {
        let (reading, read_at) = (*locked(&self.reading))?;
        carry_forward(reading, now.since(read_at))
    }

    /// Notes the time of an answer that has arrived `now`.
    pub(crate) fn note(&self, time: SystemTime, now: Time) {
        // The store rounds down, so an earlier reading can be the better one.
        let time = stamp(time);
        let better = self.time(now).filter(|known| *known > time && known - time < micros(self.resolution));
        *locked(&self.reading) = Some((better.unwrap_or(time), now));
    }

    /// Returns the latest time that a write can have if an answer shows it at `answered`, and the clocks agree.
    pub(crate) fn latest_write(&self, answered: Stamp) -> Stamp {
        self.tolerance.map_or(Stamp::MAX, |tolerance| answered.saturating_add(micros(tolerance)))
    }

    /// Compares the clocks. `snapshot` has arrived `now`, and follows a write that was sent after the time `sent`.
    pub(crate) fn compare<V>(&self, sent: Stamp, snapshot: &Snapshot<V>, now: Time) -> Comparison {
        let answered = stamp(snapshot.now);
        let comparison = match snapshot.object.as_ref().and_then(|object| object.written).map(stamp) {
            None if snapshot.object.is_none() => return Comparison::Deleted,
            None => Comparison::Undated,
            Some(written) if sent <= self.latest_write(written) && written <= self.latest_write(answered) => {
                Comparison::Agree(written)
            }
            Some(written) => Comparison::Differ(Offset((i128::from(answered) - i128::from(written)) / 1_000_000)),
        };
        if let Comparison::Differ(offset) = comparison {
            logs::warn!("{}", offset.finding(Severity::Warning));
        }
        *locked(&self.comparison) = Some((comparison, now));
        comparison
    }

    /// Returns the last comparison if it is recent, with its time carried forward.
    pub(crate) fn comparison(&self, now: Time) -> Option<Comparison> {
        let (comparison, made) = (*locked(&self.comparison))?;
        match comparison {
            Comparison::Agree(written) => carry_forward(written, now.since(made)).map(Comparison::Agree),
            _ => (now.since(made) < READING_LIFETIME).then_some(comparison),
        }
    }

    /// Returns how far apart the clocks were, if they differed at the last comparison.
    pub(crate) fn last_offset(&self) -> Option<Offset> {
        let Some((Comparison::Differ(offset), _)) = *locked(&self.comparison) else { return None };
        Some(offset)
    }

    /// Returns the time by which a hold may be ended, if an answer shows `answered`. Zero proves no age.
    pub(crate) fn proven(&self, answered: Stamp, now: Time) -> Stamp {
        match self.comparison(now) {
            Some(Comparison::Agree(written)) => written.min(answered),
            _ => 0,
        }
    }

    /// Returns whether a recent comparison has failed to show that the clocks agree.
    pub(crate) fn is_distrusted(&self, now: Time) -> bool {
        matches!(self.comparison(now), Some(Comparison::Differ(_) | Comparison::Undated))
    }
}
