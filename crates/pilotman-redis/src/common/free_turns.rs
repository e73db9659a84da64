//! Tracks a lock's *free turns*: periods in which the `leave-free` option suspends hand-offs, so that programs that
//! poll can acquire the lock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use pilotman_core::Error;
use pilotman_core::backend::FreeTurns;
use pilotman_core::clock::Time;

use crate::values::millis;

/// The schedule of a lock's free turns, and the end of the current one.
#[derive(Debug, Default)]
pub(crate) struct LockTurns {
    /// The arguments of the Lua function `leave_free_if_due`, in ms: the period between turns, this lock's offset in
    /// that period, and the length of a turn. Empty unless `leave-free` is set.
    arguments: Vec<String>,
    /// The last known end of the free turn, as a [`Time`] in nanoseconds.
    free_until: AtomicU64,
}

impl LockTurns {
    /// Creates the schedule for a lock in this hash slot. Schedules are staggered by slot.
    pub(crate) fn new(turns: Option<FreeTurns>, slot: u16) -> Self {
        let arguments = turns.map_or_else(Vec::new, |turns| {
            let period = millis(turns.period());
            let shift = period * u64::from(slot) / 16384;
            [period, shift, millis(FreeTurns::LENGTH)].map(|number| number.to_string()).to_vec()
        });
        Self { arguments, free_until: AtomicU64::default() }
    }

    pub(crate) fn arguments(&self) -> impl Iterator<Item = &str> {
        self.arguments.iter().map(String::as_str)
    }

    /// Records the time left in the free turn. Zero means that no free turn is in progress.
    pub(crate) fn set_free(&self, now: Time, left: Duration) {
        if !left.is_zero() {
            self.free_until.store(now.after(left).as_nanos(), Ordering::Relaxed);
        }
    }

    /// Returns whether a free turn is known to be in progress.
    pub(crate) fn is_left_free(&self, now: Time) -> bool {
        now.as_nanos() < self.free_until.load(Ordering::Relaxed)
    }
}

/// Returns the error with which a token request fails when a free turn is due. This error makes the engine release the
/// lock instead of handing it off locally.
pub(crate) fn free_turn_error() -> Error {
    Error::unavailable("the lock is left free for other programs")
}
