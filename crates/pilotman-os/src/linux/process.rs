//! This process's membership in a lock table, and liveness checks for other members.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use pilotman_core::backend::{AttemptId, Events};
use pilotman_core::unstable::{lock, logs};

use super::dying;
use super::fork;
use super::layout::{DIED, ENTRIES, Member, TID, TableEntry};
use super::lock_id::LockId;
use super::removed::RemovedTables;
use super::robust::Robust;
use super::stalled_owner::StalledOwners;
use super::table::Table;
use super::wait::TableWait;

/// How often to check that the table still exists, in milliseconds.
pub(super) const TABLE_CHECK_INTERVAL_MS: u64 = 1000;

/// This process's membership in a lock table.
pub(crate) struct Process {
    pub(crate) table: Arc<Table>,
    pub(crate) robust: &'static Robust,
    /// The id of the *lock thread*, which owns this process's robust futex and wakes its waiters.
    pub(crate) tid: u32,
    /// The index of this process's slot (its [`Member`]) in the table.
    index: u32,
    /// The [`TableEntry::owner`] value of this process's entries.
    pub(crate) owner: u64,
    /// The value of [`fork::generation`] when this membership was created. A forked child sees a different value.
    fork_generation: u32,
    /// Where the search for a free table entry starts. This field's mutex also ensures that the process holds only
    /// one bucket lock (*latch*) at a time, because the kernel's robust list can name only one pending futex.
    pub(super) next_free: Mutex<usize>,
    pub(super) waits: Mutex<HashMap<AttemptId, Arc<TableWait>>>,
    /// The holds that are watched for loss, each with the index of its entry.
    pub(super) observed: Mutex<HashMap<AttemptId, (u32, Events)>>,
    /// The size of `observed`, readable without its mutex.
    pub(super) observed_count: AtomicUsize,
    /// When the path of the table was last checked, in milliseconds since 1970.
    last_check: AtomicU64,
    pub(super) stalled_owners: StalledOwners,
    /// Failed releases, to be retried. Each has the lock, the attempt, and `true` for a hold or `false` for a wait.
    pub(super) pending: Mutex<Vec<(LockId, AttemptId, bool)>>,
    /// The tables that were at this path before.
    pub(super) removed: RemovedTables,
    /// Whether this process has found no second table of its user in use.
    pub(super) has_only_table: AtomicBool,
}

/// The state of the process that owns an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Liveness {
    Alive,
    /// The kernel reports it dead, but one of its threads may still act.
    Dying,
    Dead,
}

impl Process {
    /// Creates the state for the member that the lock thread `tid` has claimed.
    pub(super) fn new(
        table: Arc<Table>,
        robust: &'static Robust,
        tid: u32,
        index: u32,
        removed: RemovedTables,
    ) -> Self {
        let generation = table.members[index as usize].generation.load(Ordering::SeqCst);
        Self {
            robust,
            tid,
            index,
            owner: u64::from(generation) << 32 | u64::from(index + 1),
            fork_generation: fork::generation(),
            // Processes start their searches 16 entries apart.
            next_free: Mutex::new(index as usize * 16 % ENTRIES),
            waits: Mutex::default(),
            observed: Mutex::default(),
            observed_count: AtomicUsize::new(0),
            stalled_owners: StalledOwners::default(),
            last_check: AtomicU64::new(now()),
            pending: Mutex::default(),
            removed,
            has_only_table: AtomicBool::new(false),
            table,
        }
    }

    pub(crate) fn member(&self) -> &Member {
        &self.table.members[self.index as usize]
    }

    /// Returns whether this membership was created by the current process, rather than inherited through a fork.
    pub(crate) fn is_this_process(&self) -> bool {
        self.fork_generation == fork::generation()
    }

    /// Returns whether this table is still the file at its path. The answer is up to a second old.
    pub(crate) fn is_current(&self, now: u64) -> bool {
        if now.abs_diff(self.last_check.load(Ordering::Relaxed)) < TABLE_CHECK_INTERVAL_MS {
            return true;
        }
        if self.table.is_replaced() {
            // Don't record the check: the next caller must find out, too.
            return false;
        }
        self.last_check.store(now, Ordering::Relaxed);
        true
    }

    /// Makes the next call of [`Self::is_current`] check the path.
    pub(super) fn recheck(&self) {
        self.last_check.store(0, Ordering::Relaxed);
    }

    /// Returns whether this table was removed or replaced. The answer is up to a second old.
    pub(crate) fn is_stale(&self) -> bool {
        !self.is_current(now())
    }

    /// Wakes the lock thread of a process, so that it checks the table.
    pub(super) fn wake(&self, member: &Member) {
        member.inbox.fetch_add(1, Ordering::SeqCst);
        if let Err(errno) = rustix::thread::futex::wake(&member.inbox, rustix::thread::futex::Flags::empty(), 1) {
            logs::debug!(%errno, "can't wake a waiter; it will retry after its timeout");
        }
    }

    pub(super) fn wake_owner(&self, owner: u64) {
        if let Some(member) = self.member_of(owner) {
            self.wake(member);
        }
    }

    /// Returns the member that an [`TableEntry::owner`] value names, or `None` if another process has reused its slot.
    pub(super) fn member_of(&self, owner: u64) -> Option<&Member> {
        let index = (owner as u32).checked_sub(1)?;
        let member = self.table.members.get(index as usize)?;
        (u64::from(member.generation.load(Ordering::SeqCst)) == owner >> 32).then_some(member)
    }

    pub(crate) fn liveness(&self, owner: u64) -> Liveness {
        let Some(member) = self.member_of(owner) else { return Liveness::Dead };
        let word = member.word.load(Ordering::SeqCst);
        if word & TID != 0 {
            Liveness::Alive
        } else if word & DIED != 0 && !has_stopped(member) {
            Liveness::Dying
        } else {
            Liveness::Dead
        }
    }

    /// Returns whether all threads of all dead processes have ended.
    pub(super) fn dead_members_have_stopped(&self) -> bool {
        let members = self.table.members.iter();
        members.filter(|member| is_dead(member.word.load(Ordering::SeqCst))).all(has_stopped)
    }

    /// Marks ended processes as dead where the kernel failed to. The kernel misses a death if it has already reclaimed
    /// the process's memory, and so can't read the robust list.
    pub(super) fn mark_dead(&self, owners: impl Iterator<Item = u64>) {
        for owner in owners {
            let Some(member) = self.member_of(owner) else { continue };
            let word = member.word.load(Ordering::SeqCst);
            // Look the member up again: another process may have claimed it before `word` was read. If one claims it
            // later, the word changes and the exchange fails.
            if word & TID != 0
                && self.member_of(owner).is_some()
                && dying::is_gone(member.pid.load(Ordering::SeqCst), member.start.load(Ordering::SeqCst))
                && member.word.compare_exchange(word, DIED, Ordering::SeqCst, Ordering::SeqCst).is_ok()
            {
                logs::warn!(
                    pid = member.pid.load(Ordering::SeqCst),
                    "the kernel did not report the death of a process"
                );
            }
        }
    }

    pub(crate) fn entry(&self, index: u32) -> Option<&TableEntry> {
        self.table.entries.get(index as usize)
    }

    /// Returns whether this process has holds or waits. If so, a replaced table is still needed.
    pub(crate) fn has_holds_or_waits(&self) -> bool {
        let is_ours = |entry: &TableEntry| entry.owner.load(Ordering::SeqCst) == self.owner;
        self.table.used().iter().any(is_ours) || !lock(&self.waits).is_empty()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if !self.is_this_process() {
            // In a forked child, the member, the thread and the mapping belong to the parent.
            return;
        }
        // Once woken, the lock thread sees that this `Process` is gone, and leaves the table.
        self.wake(self.member());
    }
}

pub(super) fn is_dead(word: u32) -> bool {
    word & DIED != 0 && word & TID == 0
}

/// Returns whether all threads of a dead member have ended. This has nothing to do with `SIGSTOP`.
pub(super) fn has_stopped(member: &Member) -> bool {
    dying::has_stopped(member.pid.load(Ordering::SeqCst), member.start.load(Ordering::SeqCst))
}

/// Frees a member whose futex word is `word`. Returns whether this call freed it (another process might be first).
pub(super) fn free_member(member: &Member, word: u32) -> bool {
    let claimed = member.claimed.load(Ordering::SeqCst);
    let vacated = member.word.compare_exchange(word, 0, Ordering::SeqCst, Ordering::SeqCst).is_ok();
    if vacated {
        // This exchange fails if another process has claimed the member in the meantime.
        let _ = member.claimed.compare_exchange(claimed, 0, Ordering::SeqCst, Ordering::SeqCst);
    }
    vacated
}

/// Returns the milliseconds since 1970 from a coarse clock, which is fast to read and up to a few milliseconds behind.
pub(crate) fn now() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::RealtimeCoarse);
    now.tv_sec as u64 * 1000 + now.tv_nsec as u64 / 1_000_000
}
