//! Enforces a caller's permit count when callers open the same semaphore with different counts.
//!
//! A caller gets a permit only while the number of held permits is below its own count. Each permit is a file, and the
//! caller tries to lock only the first `count` files. So held permits with higher numbers must be counted separately.

use std::collections::HashSet;
use std::time::{Duration, SystemTime};

use pilotman_core::Result;

use crate::disk::directory::{Trust, entries};
use crate::disk::failure::{failed, skip_unusable};
use crate::disk::file::{LockFile, LockMode};
use crate::disk::lock_path::LockPath;
use crate::disk::open::{self, Access};
use crate::disk::sys::{self, Errno};

/// Two changes of a directory within this time may have the same timestamp.
const MTIME_RESOLUTION: Duration = Duration::from_millis(50);

/// Counts the held permits if some permit files lie beyond the caller's own permit count. Keeps the files open.
#[derive(Debug, Default)]
pub(crate) struct HeldPermitCounter {
    /// The directory's modification time when `files` was filled. `None` forces a rescan.
    mtime: Option<SystemTime>,
    /// All permit files, open but not locked. Empty if none lies beyond the caller's count.
    files: Vec<(u32, LockFile)>,
}

impl HeldPermitCounter {
    /// Returns whether at least `count` permits are held, not counting the one just acquired (`acquired_index`).
    pub(crate) fn is_full(
        &mut self,
        permits: &LockPath,
        trust: Trust,
        count: u32,
        acquired_index: u32,
        own_permits: &HashSet<u32>,
    ) -> Result<bool> {
        let fail = |error: std::io::Error| {
            failed("can't check", &permits.path, Errno::from_io_error(&error).unwrap_or(Errno::IO))
        };
        let mtime = std::fs::metadata(&permits.path).and_then(|found| found.modified()).map_err(fail)?;
        if self.mtime != Some(mtime) {
            // The time lies in the future if the clock was set back. Each scan wakes the waiters, including this one.
            let distance = mtime.elapsed().unwrap_or_else(|ahead| ahead.duration());
            self.files = open_permit_files(permits, trust, count)?;
            self.mtime = (distance > MTIME_RESOLUTION).then_some(mtime);
        }
        let mut held = 0;
        for (index, file) in &self.files {
            if *index != acquired_index
                && (own_permits.contains(index) || is_held(file).map_err(|error| fail(error.into()))?)
            {
                held += 1;
            }
        }
        Ok(held >= count)
    }
}

/// Opens all permit files. Returns an empty list if none lies beyond `count`.
fn open_permit_files(permits: &LockPath, trust: Trust, count: u32) -> Result<Vec<(u32, LockFile)>> {
    let numbers = permit_numbers(permits)?;
    if numbers.last().is_none_or(|last| *last < count) {
        return Ok(Vec::new());
    }
    let mut files = Vec::new();
    for number in numbers {
        let lock_path = LockPath::new(&permits.path, number.to_string().into())?;
        files.extend(skip_unusable(open::open_existing(&lock_path, trust, Access::Lock))?.map(|file| (number, file)));
    }
    Ok(files)
}

/// Probes a permit with a shared lock, so that [`LockFile::try_lock_despite_probes`] can tell the probe from a holder.
/// The file stays open, because closing it would wake waiters.
fn is_held(file: &LockFile) -> sys::Result<bool> {
    let free = file.try_lock(LockMode::Shared)?;
    if free {
        file.unlock()?;
    }
    Ok(!free)
}

/// Returns the numbers of all permits that were ever acquired, in order.
pub(crate) fn permit_numbers(permits: &LockPath) -> Result<Vec<u32>> {
    let mut numbers: Vec<u32> = entries(&permits.path)?.iter().filter_map(|name| name.to_str()?.parse().ok()).collect();
    numbers.sort_unstable();
    Ok(numbers)
}
