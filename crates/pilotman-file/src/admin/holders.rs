//! Finds the holders of a lock file.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use pilotman_core::backend::Holder;
use pilotman_core::{Primitive, Result};

use crate::disk::failure::{failed, skip_unusable};
use crate::disk::file::{FileId, LockMode};
use crate::disk::lock_path::LockPath;
use crate::disk::open::{self, Access};
use crate::disk::sys;
use crate::holding::owner::{self, HolderRecord};
use crate::names;
use crate::order::gate;
use crate::shared::Shared;

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
use crate::{
    admin::live_holders::LiveHolders,
    admin::mounts::Devices,
    admin::proc_locks::{Lock, Locks},
};
#[cfg(any(not(target_os = "linux"), pilotman_portable))]
use unlisted::{Devices, LiveHolders, Lock, Locks};

/// A stub for systems without `/proc/locks`.
#[cfg(any(not(target_os = "linux"), pilotman_portable))]
mod unlisted {
    use std::time::SystemTime;

    use crate::disk::file::FileId;
    use crate::disk::lock_path::LockPath;

    #[derive(Debug, Default)]
    pub(super) struct Devices {}

    impl Devices {
        pub(super) fn listed_id(&self, _: &LockPath, id: FileId) -> FileId {
            id
        }
    }

    pub(super) struct Lock {
        pub(super) pid: u32,
        pub(super) exclusive: bool,
    }

    #[derive(Debug, Default)]
    pub(super) struct Locks;

    impl Locks {
        pub(super) fn read(_: impl Fn(FileId) -> bool) -> Self {
            Self
        }

        pub(super) fn of(&self, _: FileId) -> &[Lock] {
            &[]
        }

        pub(super) fn is_marked(&self, _: FileId) -> bool {
            false
        }

        pub(super) fn blocked_on(&self, _: FileId) -> Vec<u32> {
            Vec::new()
        }
    }

    #[derive(Debug, Default)]
    pub(super) struct LiveHolders {}

    impl LiveHolders {
        pub(super) fn holder(&self, _: FileId, taker: u32, _: Option<SystemTime>) -> Option<u32> {
            Some(taker)
        }
    }
}

/// How long to wait for another status check to end its [probe](Holders::probe). The probing process may have been
/// preempted.
const OTHER_PROBE_TIMEOUT: Duration = Duration::from_millis(50);
const OTHER_PROBE_INTERVAL: Duration = Duration::from_millis(1);

/// A lock that is held.
#[derive(PartialEq, Eq)]
struct FoundLock {
    /// The pid of the process that acquired the lock, if known.
    taker: Option<u32>,
    exclusive: bool,
}

/// The holds on one file.
pub(crate) struct Holds {
    /// The id under which the kernel lists the file.
    id: FileId,
    locks: Vec<FoundLock>,
    record: Option<HolderRecord>,
}

impl Holds {
    /// Returns whether all these holds existed at the time of `earlier`.
    pub(crate) fn are_among(&self, earlier: &Self) -> bool {
        (self.id, &self.record) == (earlier.id, &earlier.record)
            && self.locks.iter().all(|lock| earlier.locks.contains(lock))
    }
}

/// A snapshot of the system's locks on lock files.
pub(crate) struct Holders<'a> {
    shared: &'a Shared,
    devices: Devices,
    locks: Locks,
    live_holders: LiveHolders,
}

impl<'a> Holders<'a> {
    /// Reads the locks on `files`, or on all files if it is `None`.
    pub(crate) fn read(shared: &'a Shared, files: Option<&[LockPath]>) -> Self {
        let devices = Devices::default();
        let listed_id = |file: &LockPath| Some(devices.listed_id(file, sys::id_at(&file.raw).ok()??));
        let ids: Option<HashSet<FileId>> = files.map(|files| files.iter().filter_map(listed_id).collect());
        let locks = Locks::read(|file| ids.as_ref().is_none_or(|ids| ids.contains(&file)));
        Self { shared, devices, locks, live_holders: LiveHolders::default() }
    }

    /// Returns the holders of a file. `primitive` gives the kind of lock; `Read` and `Write` are equivalent here.
    pub(crate) fn of(&self, lock_path: &LockPath, primitive: Primitive) -> Result<Vec<Holder>> {
        Ok(self.holds(lock_path, primitive)?.map_or_else(Vec::new, |holds| self.describe_all(&holds, primitive)))
    }

    /// Returns the holds on a file, or `None` if it is free. Unlike [`Self::of`], this searches no processes.
    pub(crate) fn holds(&self, lock_path: &LockPath, primitive: Primitive) -> Result<Option<Holds>> {
        let Some(file) = sys::id_at(&lock_path.raw).map_err(|errno| failed("can't check", &lock_path.path, errno))?
        else {
            return Ok(None);
        };
        let can_be_shared = !matches!(primitive, Primitive::Mutex | Primitive::Permit(_));
        let id = self.devices.listed_id(lock_path, file);
        let mut found = self.listed_without_probes(id, can_be_shared);
        // If the ids differ, the listed locks may be on another file. Keep only those that a probe confirms.
        if found.is_empty() || id != file {
            let may_be_shared = can_be_shared || found.iter().any(|found| !found.exclusive);
            let Some(probed) = self.probe(lock_path, may_be_shared)? else { return Ok(None) };
            found.retain(|found| found.exclusive == probed.exclusive);
            if found.is_empty() {
                found.push(probed);
            }
        }
        let mut record = None;
        if found.iter().any(|found| found.exclusive) {
            record = skip_unusable(owner::read(&lock_path.with_suffix(names::OWNER)?, self.shared))?;
        }
        Ok(Some(Holds { id, locks: found, record }))
    }

    pub(crate) fn describe_all(&self, holds: &Holds, primitive: Primitive) -> Vec<Holder> {
        let describe = |found: &FoundLock| {
            let mut holder = self.describe(holds.id, found, holds.record.as_ref());
            holder.primitive = Some(match primitive {
                Primitive::Mutex => "mutex",
                Primitive::Permit(_) => "permit",
                _ if found.exclusive => "write",
                _ => "read",
            });
            holder
        };
        holds.locks.iter().map(describe).collect()
    }

    /// Returns the pids of the processes that are blocked in `flock` on the file of `holds`, with zero for a hidden
    /// pid. They run other programs, because this backend never blocks in that call.
    pub(crate) fn blocked_behind(&self, holds: &Holds) -> Vec<u32> {
        self.locks.blocked_on(holds.id)
    }

    /// Returns the waiting writer that has locked the `gate` file. It keeps readers out even if nobody holds the lock.
    pub(crate) fn waiting_writer(&self, gate: &LockPath) -> Result<Option<Holder>> {
        let Some(id) = sys::id_at(&gate.raw).ok().flatten().filter(|_| gate::is_closed(gate, self.shared)) else {
            return Ok(None);
        };
        let id = self.devices.listed_id(gate, id);
        let writer = listed(&self.locks, id).into_iter().find(|found| found.exclusive);
        let writer = writer.unwrap_or(FoundLock { taker: None, exclusive: true });
        Ok(Some(self.describe(id, &writer, None).into_waiting_writer()))
    }

    /// Returns the locks that the kernel lists. Reads the list again while one of them may be another status check's
    /// [probe](Self::probe): a shared lock on the file of a mutex or permit, or any lock on a reader-writer lock's file
    /// that is marked as probed.
    fn listed_without_probes(&self, id: FileId, can_be_shared: bool) -> Vec<FoundLock> {
        let start = Instant::now();
        let mut newer_locks = None;
        let mut is_last_read = false;
        loop {
            let locks = newer_locks.as_ref().unwrap_or(&self.locks);
            let may_be_probe = |lock: &Lock| if can_be_shared { locks.is_marked(id) } else { !lock.exclusive };
            if is_last_read || !locks.of(id).iter().any(may_be_probe) {
                return listed(locks, id);
            }
            std::thread::sleep(OTHER_PROBE_INTERVAL);
            is_last_read = start.elapsed() >= OTHER_PROBE_TIMEOUT;
            newer_locks = Some(Locks::read(|file| file == id));
        }
    }

    /// Detects a holder by trying to lock the file. This is needed when the kernel lists none: the kernel hides holders
    /// in other containers. If the lock is free, the probe briefly takes it; see [`LockFile::try_lock_despite_probes`].
    ///
    /// A shared lock is detected only with `can_be_shared`. That takes an exclusive lock, which a single attempt on a
    /// mutex or permit mistakes for a holder.
    ///
    /// [`LockFile::try_lock_despite_probes`]: crate::disk::file::LockFile::try_lock_despite_probes
    fn probe(&self, lock_path: &LockPath, can_be_shared: bool) -> Result<Option<FoundLock>> {
        let fail = |errno| failed("can't probe", &lock_path.path, errno);
        let Some(file) = open::open_existing(lock_path, self.shared.trust, Access::Lock)? else { return Ok(None) };
        if can_be_shared {
            file.mark_as_probed();
        }
        // Only on a reader-writer lock can two probes conflict.
        let try_lock =
            |mode| if can_be_shared { file.try_lock_despite_probes(mode, true) } else { file.try_lock(mode) };
        let exclusive = !try_lock(LockMode::Shared).map_err(fail)?;
        let held = exclusive || (can_be_shared && !try_lock(LockMode::Exclusive).map_err(fail)?);
        // Unlock before the file is closed. Closing removes the probe's mark, and an unmarked probe would look like a
        // holder. The close then wakes waiters that failed because of the probe.
        file.unlock().map_err(fail)?;
        Ok(held.then_some(FoundLock { taker: None, exclusive }))
    }

    fn describe(&self, id: FileId, found: &FoundLock, record: Option<&HolderRecord>) -> Holder {
        let mut holder = Holder::default();
        // Ignore a record with a different pid: a dead holder left it behind.
        let record = record.filter(|record| found.taker.is_none_or(|taker| taker == record.pid));
        let since = record.map(|record| record.since);
        let live_pid = found.taker.and_then(|taker| self.live_holders.holder(id, taker, since));
        let host = record.map_or_else(sys::host, |record| record.host.clone());
        let labels =
            record.and_then(|record| record.labels.as_ref()).map_or(String::new(), |labels| format!(" {labels}"));
        holder.owner = match (found.taker, live_pid, record) {
            (Some(taker), Some(pid), _) => {
                let command = record.filter(|_| pid == taker).map(|record| record.command.clone());
                let command = command.or_else(|| command_of(pid)).unwrap_or_else(|| "unknown".into());
                let inherited = if pid == taker { String::new() } else { format!(", inherited from pid {taker}") };
                format!("pid {pid} on {host} ({command}){labels}{inherited}")
            }
            (_, _, Some(record)) => {
                format!("last recorded holder: pid {} on {host} ({}){labels}", record.pid, record.command)
            }
            (Some(taker), None, None) => format!("pid {taker} on {host} (ended; a child of it may hold the lock)"),
            (None, ..) => "a process that is not visible from here".into(),
        };
        holder.acquired_by = found.taker.or(record.map(|record| record.pid)).map(|pid| format!("pid {pid} on {host}"));
        holder.is_anonymous = holder.acquired_by.is_none();
        holder.owner_id = record.and_then(|record| record.owner_id.clone());
        holder.pid = live_pid;
        holder.host = live_pid.map(|_| pilotman_core::backend::host_name());
        holder.since = since;
        holder.token = record.and_then(|record| record.token);
        holder
    }
}

/// Returns whether two descriptions are of the same hold.
pub(crate) fn is_same_hold(one: &Holder, other: &Holder) -> bool {
    (one.primitive, one.since, one.token) == (other.primitive, other.since, other.token) && is_same_taker(one, other)
}

/// Returns whether the same process acquired both holds. The descriptions can differ even then, because the search for
/// the process that inherited a lock may succeed in one status check and give up in the next.
pub(crate) fn is_same_taker(one: &Holder, other: &Holder) -> bool {
    one.owner == other.owner || (one.acquired_by.is_some() && one.acquired_by == other.acquired_by)
}

fn listed(locks: &Locks, id: FileId) -> Vec<FoundLock> {
    // The kernel shows no pid for a process of another pid namespace.
    let found = |lock: &Lock| FoundLock { taker: Some(lock.pid).filter(|pid| *pid > 0), exclusive: lock.exclusive };
    locks.of(id).iter().map(found).collect()
}

/// Returns the command name of a running process.
fn command_of(pid: u32) -> Option<String> {
    let name = std::fs::read(format!("/proc/{pid}/comm")).ok()?;
    Some(String::from_utf8_lossy(&name).trim_end().to_owned())
}

#[cfg(all(test, target_os = "linux", not(pilotman_portable)))]
mod tests {
    use super::*;
    use crate::FileOptions;

    #[test]
    fn every_description_of_a_hold_names_the_process_that_acquired_it() {
        let directory = tempfile::tempdir().unwrap();
        let backend = crate::FileBackend::new(FileOptions::new(directory.path()).record_holder(true)).unwrap();
        let shared = backend.shared.clone();
        let locks = pilotman_core::Locks::new(backend);
        let _guard = pollster::block_on(locks.with_physical_names().mutex("a").acquire()).unwrap();
        let path = LockPath::new(directory.path(), "a".into()).unwrap();
        let holders = Holders::read(&shared, None);
        let Holds { id, record, .. } = holders.holds(&path, Primitive::Mutex).unwrap().unwrap();
        let describe = |id, taker, record| holders.describe(id, &FoundLock { taker, exclusive: true }, record);
        let pid = std::process::id();
        let unlocked = FileId { device: 0, inode: 0 };
        let live = describe(id, Some(pid), record.as_ref());
        for other in [describe(id, None, record.as_ref()), describe(unlocked, Some(pid), None)] {
            assert!(other.owner != live.owner && is_same_taker(&live, &other), "{live:?} {other:?}");
        }
        for other in [describe(id, Some(u32::MAX), None), describe(id, None, None), live.clone().into_waiting_writer()]
        {
            assert!(!is_same_taker(&live, &other), "{live:?} {other:?}");
        }
    }

    #[test]
    fn holds_are_new_if_the_file_or_its_locks_changed() {
        let directory = tempfile::tempdir().unwrap();
        let shared = Shared::new(FileOptions::new(directory.path()));
        let path = LockPath::new(directory.path(), "a.rw".into()).unwrap();
        let holds = || Holders::read(&shared, None).holds(&path, Primitive::Read).unwrap().unwrap();
        let take = |mode| {
            let file = open::open_or_create(&path, shared.trust, Access::Lock, None).unwrap();
            assert!(file.try_lock(mode).unwrap());
            file
        };
        let first = take(LockMode::Shared);
        let second = take(LockMode::Shared);
        let readers = holds();
        second.unlock().unwrap();
        assert!(holds().are_among(&readers), "a reader left");
        assert!(first.try_lock(LockMode::Exclusive).unwrap());
        let writer = holds();
        assert!(!writer.are_among(&readers), "a writer came");
        std::fs::remove_file(&path.path).unwrap();
        let _next = take(LockMode::Exclusive);
        assert!(!holds().are_among(&writer), "the file was replaced");
    }
}
