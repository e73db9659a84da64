//! Follows the store's clock between its answers.

use std::sync::Mutex;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pilotman_core::clock::Time;

use crate::locked;
use crate::record::Stamp;

/// How long one reading of the store's clock is carried forward on this process's clock.
const READING_LIFETIME: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(crate) struct StoreClock {
    resolution: Duration,
    /// A time that the store's clock had reached at a time of this process.
    reading: Mutex<Option<(Stamp, Time)>>,
}

pub(crate) fn stamp(time: SystemTime) -> Stamp {
    micros(time.duration_since(UNIX_EPOCH).unwrap_or_default())
}

pub(crate) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

impl StoreClock {
    pub(crate) fn new(resolution: Duration) -> Self {
        Self { resolution, reading: Mutex::default() }
    }

    /// Returns a time that the store's clock has reached, if it was read recently.
    pub(crate) fn time(&self, now: Time) -> Option<Stamp> {
        let (reading, read_at) = (*locked(&self.reading))?;
        let elapsed = now.since(read_at);
        // This process's clock may be fast by the drift.
        (elapsed < READING_LIFETIME).then(|| reading.saturating_add(micros(elapsed - elapsed / 100)))
    }

    /// Notes the time of an answer that has arrived `now`.
    pub(crate) fn note(&self, time: SystemTime, now: Time) {
        // The store rounds down, so an earlier reading can be the better one.
        let time = stamp(time);
        let better = self.time(now).filter(|known| *known > time && known - time < micros(self.resolution));
        *locked(&self.reading) = Some((better.unwrap_or(time), now));
    }
}
