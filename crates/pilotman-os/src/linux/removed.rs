//! Honours the holds in a table that has been removed, as systemd does at a user's last logout.
//!
//! The users of such a table keep it open, so it is found through their descriptors in `/proc`. Each hold there keeps
//! its own lock taken in the new table. A wait for the whole table would let one long hold block all other locks.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use pilotman_core::unstable::lock;

use super::entries::key_of;
use super::layout::{HELD, TableEntry};
use super::process::{Liveness, Process, TABLE_CHECK_INTERVAL_MS, now};
use super::table::{Table, TablePath};

/// For how long after its removal a table can grant locks. Its users check the path only once in each interval.
const GRANTS_FOR_MS: u64 = TABLE_CHECK_INTERVAL_MS + 100;

/// Returns the tables that have been removed from this path, and that a process still has open. Processes that this one
/// may not look into are left out.
pub(super) fn open_all(location: &TablePath) -> Vec<Table> {
    let Ok(device) = location.nearest_existing_directory().metadata().map(|directory| directory.dev()) else {
        return Vec::new();
    };
    let mut tables: Vec<Table> = Vec::new();
    for table in descriptors(location).filter_map(|descriptor| Table::look_at(location, &descriptor)) {
        // Another mount namespace can have a table of its own at the same path.
        let is_ours = table.id.0 == device && table.has_this_pid_namespace();
        if is_ours && tables.iter().all(|known| known.id != table.id) {
            tables.push(table);
        }
    }
    tables
}

/// Returns the descriptors in `/proc` of the files that have been removed from this path.
fn descriptors(location: &TablePath) -> impl Iterator<Item = PathBuf> {
    let entries = |path: PathBuf| std::fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path());
    let directory = location.directory.canonicalize().unwrap_or_else(|_| location.directory.clone());
    let target = directory.join(format!("{} (deleted)", location.file));
    let all = entries("/proc".into()).flat_map(move |process| entries(process.join("fd")));
    all.filter(move |descriptor| descriptor.read_link().is_ok_and(|link| link == target))
}

/// Returns whether the users of a removed table may not have noticed the removal yet.
pub(super) fn may_still_grant(table: &Table) -> bool {
    table.changed_at().is_some_and(|removed_at| now().abs_diff(removed_at) < GRANTS_FOR_MS)
}

/// This process's memberships in the removed tables that still have holds.
#[derive(Default)]
pub(super) struct RemovedTables {
    joined: Mutex<Vec<Arc<Process>>>,
    /// Whether `joined` has entries, so that the common case can skip the mutex.
    has_entries: AtomicBool,
}

impl RemovedTables {
    pub(super) fn new(joined: Vec<Arc<Process>>) -> Self {
        Self { joined: Mutex::new(joined), has_entries: AtomicBool::new(true) }
    }

    /// Returns the tables that still have holds, and leaves the others.
    pub(super) fn with_holds(&self) -> Vec<Arc<Process>> {
        if !self.has_entries.load(Ordering::Relaxed) {
            return Vec::new();
        }
        let mut joined = lock(&self.joined);
        joined.retain(|process| holds(process).next().is_some());
        self.has_entries.store(!joined.is_empty(), Ordering::Relaxed);
        joined.clone()
    }

    /// Returns whether one of the tables has a hold on this lock.
    pub(super) fn have_hold_on(&self, key: [u64; 2]) -> bool {
        self.with_holds().iter().any(|process| holds(process).any(|hold| key_of(hold) == key))
    }
}

fn holds(process: &Process) -> impl Iterator<Item = &TableEntry> {
    process.table.used().iter().filter(|entry| {
        entry.state.load(Ordering::SeqCst) == HELD
            && process.liveness(entry.owner.load(Ordering::SeqCst)) != Liveness::Dead
    })
}
