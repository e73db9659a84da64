//! The waiter table of systems without file events.
//!
//! A waiter that polls can miss every moment in which a busy lock is free. So one that has waited for a while writes an
//! entry, and the holder then pauses for one poll interval after its release. A lost entry is written again at the next
//! poll, and a stale one costs a single pause, so the table needs no lock.

use std::path::Path;
use std::time::Duration;

use pilotman_core::clock::Time;
use pilotman_core::random::{Random, SystemRandom};
use pilotman_core::unstable::logs;

use crate::disk::directory::Trust;
use crate::disk::lock_path::LockPath;
use crate::disk::open::{self, Access};
use crate::disk::sys;

const FILE_NAME: &str = ".pilotman-pollers-1";
const ENTRIES: u64 = 256;
/// A table that wasn't written for this long has no waiters. Some file systems round times to two seconds.
const IDLE_TIME: Duration = Duration::from_secs(3);

/// The key of a lock and the id of a waiter.
type PollerEntry = [[u8; 8]; 2];

/// Whether others wait for a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OtherWaiters {
    Nobody,
    Somebody,
    Unknown,
}

/// The waiters for a directory's locks.
#[derive(Debug)]
pub(crate) struct Waiters {
    path: Option<LockPath>,
    trust: Trust,
    /// Tells this backend's entries from those of others.
    id: [u8; 8],
}

impl Waiters {
    pub(crate) fn open(directory: &Path, trust: Trust) -> Self {
        Self {
            path: LockPath::new(directory, FILE_NAME.into()).ok(),
            trust,
            id: SystemRandom::new().next().to_le_bytes(),
        }
    }

    /// Asks the holder to pause after its release.
    pub(crate) fn mark(&self, key: u64) {
        if self.write(key, [key.to_le_bytes(), self.id]).is_none() {
            logs::debug!("can't write {FILE_NAME}; a busy holder may keep this waiter out");
        }
    }

    /// Removes the lock's entry, and returns whether it was another backend's.
    pub(crate) fn take(&self, key: u64) -> OtherWaiters {
        let waiter = self.read(key).and_then(|waiter| self.write(key, PollerEntry::default()).map(|()| waiter));
        if waiter.is_some_and(|waiter| waiter != self.id) { OtherWaiters::Somebody } else { OtherWaiters::Nobody }
    }

    /// Returns `Unknown`, because new waiters have no entry.
    pub(crate) fn peek(&self, _: u64) -> OtherWaiters {
        OtherWaiters::Unknown
    }

    /// Returns `true`: each call opens the file again.
    pub(crate) fn is_current(&self, _: Time) -> bool {
        true
    }

    /// Returns the waiter in the lock's entry.
    fn read(&self, key: u64) -> Option<[u8; 8]> {
        let path = self.path.as_ref()?;
        // This check is all that an uncontended release pays.
        if path.path.symlink_metadata().ok()?.modified().ok()?.elapsed().is_ok_and(|age| age > IDLE_TIME) {
            return None;
        }
        let file = open::open_existing(path, self.trust, Access::Lock).ok()??;
        let mut entry = PollerEntry::default();
        sys::read_at(file.fd(), entry.as_flattened_mut(), offset(key)).ok()?;
        (entry[0] == key.to_le_bytes()).then_some(entry[1])
    }

    fn write(&self, key: u64, entry: PollerEntry) -> Option<()> {
        let file = open::open_or_create(self.path.as_ref()?, self.trust, Access::Write, None).ok()?;
        // A file with other hard links may contain unrelated data.
        sys::info(file.fd()).ok().filter(|info| info.links == 1)?;
        sys::write_at(file.fd(), entry.as_flattened(), offset(key)).ok()
    }
}

fn offset(key: u64) -> u64 {
    key % ENTRIES * size_of::<PollerEntry>() as u64
}
