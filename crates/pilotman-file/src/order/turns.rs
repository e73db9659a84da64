//! Free turns: intervals in which a mutex is left free so that polling programs can acquire it. The modification time
//! of a marker file next to the lock file gives the start of the latest turn.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use pilotman_core::backend::FreeTurns;
use pilotman_core::unstable::logs;
use pilotman_core::{Error, Result};

use crate::disk::failure::failed;
use crate::disk::lock_path::LockPath;
use crate::disk::open::{self, Access};
use crate::disk::sys;
use crate::shared::{Shared, unix_millis};

const TURN_MS: u64 = FreeTurns::LENGTH.as_millis() as u64;

/// The marker file and free-turn state of one mutex. Times are Unix milliseconds, which are the same in all time
/// namespaces.
#[derive(Debug)]
pub(crate) struct FreeTurnMarker {
    marker_path: LockPath,
    /// The milliseconds from the start of one free turn to the start of the next. `None` if this process starts none.
    period: Option<u64>,
    /// Shifts the start of each period, so that the locks of a directory are not all left free at once.
    period_offset: u64,
    /// When this process last acquired the lock.
    held_since: AtomicU64,
    /// The end of the current free turn, as far as this process knows.
    free_until: AtomicU64,
    /// Whether the release of the current hold must start a free turn.
    begins_on_release: AtomicBool,
}

impl FreeTurnMarker {
    /// Creates the state for a mutex.
    pub(crate) fn new(marker_path: LockPath, schedule: Option<FreeTurns>) -> Self {
        let period = schedule.map(|schedule| schedule.period().as_millis() as u64);
        Self {
            period_offset: period.map_or(0, |period| marker_path.key() % period),
            marker_path,
            period,
            held_since: AtomicU64::new(0),
            free_until: AtomicU64::new(0),
            begins_on_release: AtomicBool::new(false),
        }
    }

    /// Reads the marker file. Returns whether a free turn is in progress.
    pub(crate) fn refresh(&self) -> bool {
        let Ok(modified) = self.marker_path.path.symlink_metadata().and_then(|marker| marker.modified()) else {
            return false;
        };
        let began = modified.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
        // Ignore a start in the future: it was written before the clock was set back.
        let is_free_now = (began..began + TURN_MS).contains(&unix_millis());
        self.free_until.store(if is_free_now { began + TURN_MS } else { 0 }, Ordering::Relaxed);
        is_free_now
    }

    /// Returns the time left in the free turn, as far as this process knows.
    pub(crate) fn remaining(&self) -> Option<Duration> {
        let until = self.free_until.load(Ordering::Relaxed);
        if until == 0 {
            return None;
        }
        until.checked_sub(unix_millis()).filter(|remaining| *remaining > 0).map(Duration::from_millis)
    }

    /// Records that this process acquired the lock.
    pub(crate) fn record_acquire(&self) {
        if self.period.is_some() {
            self.held_since.store(unix_millis(), Ordering::Relaxed);
        }
    }

    /// Returns whether a period has ended since this process acquired the lock.
    fn is_due(&self) -> bool {
        let Some(period) = self.period else { return false };
        let period_number = |time: u64| time.wrapping_add(self.period_offset) / period;
        period_number(unix_millis()) > period_number(self.held_since.load(Ordering::Relaxed))
    }

    /// If a free turn is due, makes the release of the current hold start it, and returns `true`. The hold must then be
    /// released, not handed off.
    pub(crate) fn schedule_if_due(&self) -> bool {
        self.is_due() && {
            self.begins_on_release.store(true, Ordering::Relaxed);
            true
        }
    }

    /// Starts a free turn if one was scheduled, or if one is due and others wait. Call this before a release.
    pub(crate) fn begin_if_due(&self, shared: &Shared, somebody_waits: impl FnOnce() -> bool) {
        let begins_on_release = self.period.is_some() && self.begins_on_release.swap(false, Ordering::Relaxed);
        if (begins_on_release || self.is_due() && somebody_waits())
            && let Err(error) = self.begin(shared)
        {
            logs::debug!(%error, "can't leave a lock free for other programs");
        }
    }

    fn begin(&self, shared: &Shared) -> Result<()> {
        let file = open::open_or_create(&self.marker_path, shared.trust, Access::Write, None)?;
        sys::touch(file.fd())
            .map_err(|errno| -> Error { failed("can't set the time of", &self.marker_path.path, errno) })?;
        self.refresh();
        Ok(())
    }
}
