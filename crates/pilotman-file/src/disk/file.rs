//! An open lock file: locking it, and detecting that it was removed or replaced.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use pilotman_core::LossReason;
use pilotman_core::clock::Time;
use pilotman_core::unstable::logs;

use crate::disk::byte_locks;
use crate::disk::sys::{self, Fd, Handle, RawPath, Result};

/// Identifies a file by its device and inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct FileId {
    pub(crate) device: u64,
    pub(crate) inode: u64,
}

/// How often an attempt, or the release of a dropped guard, checks the path of an open file. In between, an attempt only
/// checks the file's link count, which costs half as much. An awaited release always checks the path.
const PATH_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// When a check last succeeded.
#[derive(Debug, Default)]
pub(crate) struct LastCheck(AtomicU64);

impl LastCheck {
    pub(crate) fn record(&self, now: Time) {
        self.0.store(now.as_nanos(), Ordering::Relaxed);
    }

    /// Returns whether the check is due.
    pub(crate) fn is_stale(&self, now: Time) -> bool {
        let last_check = self.0.load(Ordering::Relaxed);
        last_check == 0 || now.since(Time::from_nanos(last_check)) >= PATH_CHECK_INTERVAL
    }
}

/// How long a non-waiting attempt retries while a *probe* has the lock. A probe is a status check that locks the file
/// briefly to learn whether it is free.
const PROBE_TIMEOUT: Duration = Duration::from_millis(10);
const PROBE_INTERVAL: Duration = Duration::from_micros(50);

/// How a file is locked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LockMode {
    Shared,
    Exclusive,
}

/// An open lock file. Its lock belongs to its handle, not to the process.
#[derive(Debug)]
pub(crate) struct LockFile {
    fd: Arc<Handle>,
    pub(crate) id: FileId,
    /// Whether the descriptor was handed out. A child may have inherited it, and would share every later lock taken
    /// through this file description.
    is_fd_shared: AtomicBool,
    /// When the file was last seen at its path.
    last_check: LastCheck,
    /// Whether the file is on a network file system, where the server manages its locks.
    pub(crate) is_remote: bool,
}

impl LockFile {
    pub(crate) fn new(fd: Handle, id: FileId, is_remote: bool) -> Self {
        let is_fd_shared = AtomicBool::new(false);
        Self { fd: Arc::new(fd), id, is_fd_shared, last_check: LastCheck::default(), is_remote }
    }

    pub(crate) fn fd(&self) -> Fd<'_> {
        sys::borrow(&self.fd)
    }

    /// Returns the descriptor, for a child to inherit.
    #[cfg(unix)]
    pub(crate) fn share_descriptor(&self) -> Arc<Handle> {
        self.is_fd_shared.store(true, Ordering::Relaxed);
        self.fd.clone()
    }

    /// Returns `true` if the descriptor was never handed out for a child to inherit.
    pub(crate) fn is_private(&self) -> bool {
        !self.is_fd_shared.load(Ordering::Relaxed)
    }

    /// Acquires the lock if it is free. Never blocks.
    pub(crate) fn try_lock(&self, mode: LockMode) -> Result<bool> {
        sys::try_lock(self.fd(), mode)
    }

    /// Acquires the lock if it is free, for a caller that won't try again. Unlike [`Self::try_lock`], this method
    /// retries if the lock is only held briefly by a status check.
    pub(crate) fn try_lock_despite_probes(&self, mode: LockMode, is_rw_lock: bool) -> Result<bool> {
        if self.try_lock(mode)? {
            return Ok(true);
        }
        let start = Instant::now();
        if is_rw_lock {
            // Retry once even if the file is not marked as probed: the status check may have just ended, and
            // `mark_as_probed` doesn't work everywhere.
            std::thread::yield_now();
            loop {
                let was_probed = self.is_probed();
                let locked = self.try_lock(mode)?;
                if locked || !(was_probed || self.is_probed()) || start.elapsed() >= PROBE_TIMEOUT {
                    return Ok(locked);
                }
                std::thread::sleep(PROBE_INTERVAL);
            }
        }
        // A status check takes a shared lock, whereas a mutex or permit holder takes an exclusive one. So if a shared
        // lock succeeds, only a status check can be in the way.
        while self.try_lock(LockMode::Shared)? {
            if self.try_lock(mode)? {
                return Ok(true);
            }
            self.unlock()?;
            if start.elapsed() >= PROBE_TIMEOUT {
                break;
            }
            std::thread::sleep(PROBE_INTERVAL);
        }
        Ok(false)
    }

    /// Marks the file of a reader-writer lock as probed, so that attempts can tell a status check from a holder. The
    /// mark is a byte-range lock on the first byte, and lasts until this file is closed.
    pub(crate) fn mark_as_probed(&self) {
        // On a file server, a byte-range lock would conflict with `flock`.
        if !self.is_remote
            && let Err(errno) = byte_locks::share(self, 0..1)
        {
            logs::debug!(%errno, "can't mark a status check; a simultaneous single attempt may fail");
        }
    }

    fn is_probed(&self) -> bool {
        !self.is_remote && matches!(byte_locks::find(self, 0..1), Ok(Some(_)))
    }

    pub(crate) fn unlock(&self) -> Result<()> {
        sys::unlock(self.fd())
    }

    /// Returns whether this is the file at `path`.
    pub(crate) fn is_at(&self, path: &RawPath) -> Result<bool> {
        sys::is_at(self.fd(), self.id, path)
    }

    /// Returns whether this is still the file at `path`. If it is not, locking it excludes nobody. A removal is noticed
    /// at once, which matters because .NET removes the file with each release. Other changes, such as a move, are
    /// noticed within [`PATH_CHECK_INTERVAL`], or at once if `force_path_check` is set.
    pub(crate) fn is_in_place(&self, path: &RawPath, now: Time, force_path_check: bool) -> Result<bool> {
        if !force_path_check && !self.last_check.is_stale(now) {
            return sys::is_linked(self.fd());
        }
        let in_place = self.is_at(path)?;
        if in_place {
            self.last_check.record(now);
        }
        Ok(in_place)
    }

    /// Returns why a hold on this file is lost, if it is.
    pub(crate) fn loss(&self, path: &RawPath) -> Option<LossReason> {
        match self.is_at(path) {
            Ok(true) if self.is_remote && sys::is_dropped_by_server(self.fd()) => Some(LossReason::Gone),
            Ok(true) => None,
            Ok(false) => Some(LossReason::Replaced),
            Err(errno) => {
                logs::debug!(%errno, "can't check a lock file");
                None
            }
        }
    }

    /// Returns whether the path is due for a check.
    pub(crate) fn is_path_check_due(&self, now: Time) -> bool {
        self.last_check.is_stale(now)
    }

    /// Causes a file event for waiters, because unlocking causes none. Only Linux has such events.
    pub(crate) fn trigger_event(&self) {
        // Reading a byte causes an event. An empty file has no byte to read, so open and close it instead.
        #[cfg(all(target_os = "linux", not(pilotman_portable)))]
        if !matches!(sys::read_at(self.fd(), &mut [0; 1], 0), Ok(1)) {
            use rustix::fs::{Mode, OFlags};

            let path = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&*self.fd));
            // Without /proc, waiters rely on their timers.
            drop(rustix::fs::open(path, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty()));
        }
    }
}

#[cfg(all(test, target_os = "linux", not(pilotman_portable), target_pointer_width = "64"))]
mod tests {
    use super::*;

    #[test]
    fn single_attempt_on_rw_lock_waits_for_status_check() {
        let path = tempfile::NamedTempFile::new().unwrap();
        let stat = rustix::fs::fstat(&path).unwrap();
        let [probe, attempt] = [(); 2].map(|()| LockFile::new(path.reopen().unwrap().into(), FileId::of(&stat), false));
        assert!(probe.try_lock(LockMode::Exclusive).unwrap());
        assert!(!attempt.is_probed(), "a holder was mistaken for a status check");
        probe.mark_as_probed();
        for mode in [LockMode::Shared, LockMode::Exclusive].repeat(5) {
            let start = Instant::now();
            assert!(!attempt.try_lock_despite_probes(mode, true).unwrap());
            assert!(start.elapsed() >= PROBE_TIMEOUT);
        }
    }
}
