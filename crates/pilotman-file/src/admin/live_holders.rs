//! Finds the live process that holds a lock. The kernel lists only the process that acquired the lock. That process
//! may have exited (and had its pid reused) after a descendant inherited the lock.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{HashMap, HashSet};
use std::io::ErrorKind;
use std::time::{Duration, SystemTime};

use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use rustix::time::{ClockId, clock_gettime};

use crate::admin::proc_locks::parse_line;
use crate::disk::file::FileId;

/// The processor time that one status check may spend on reading descriptors. A machine can have so many that reading
/// all of them takes seconds. With a limit in wall time, the result would depend on the machine's load.
const SEARCH_BUDGET: Duration = Duration::from_millis(50);

/// The unit of times in `/proc`.
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// Searches the open files of processes for locks. Reads each process at most once, and only if needed.
#[derive(Debug, Default)]
pub(crate) struct LiveHolders {
    /// All pids, in ascending order.
    pids: OnceCell<Vec<u32>>,
    processes: RefCell<HashMap<u32, ProcessLocks>>,
    /// How much of [`SEARCH_BUDGET`] is used up.
    spent: Cell<Duration>,
}

/// The locks of a process's open files.
#[derive(Debug, Default)]
struct ProcessLocks {
    /// Each locked file, with the process that acquired the lock.
    locks: HashSet<(FileId, u32)>,
    /// Whether the process may have more locks: it belongs to another user, or the budget ran out.
    is_partial: bool,
    /// Read once, because the kernel visits all of the process's threads for it.
    start_time: OnceCell<Option<SystemTime>>,
}

impl LiveHolders {
    /// Returns the current holder of the lock acquired by the process `taker`, or `None` if none is found. `since`
    /// is the time of the acquire, if known.
    pub(crate) fn holder(&self, id: FileId, taker: u32, since: Option<SystemTime>) -> Option<u32> {
        let mut processes = self.processes.borrow_mut();
        let mut holds = |pid: u32| {
            let process = processes.entry(pid).or_insert_with(|| self.locks_of(pid));
            // A process that started after the acquire has only reused the taker's pid.
            let start = || *process.start_time.get_or_init(|| start_time(pid));
            let is_too_young = || since.zip(start()).is_some_and(|(since, start)| start - CLOCK_TICK > since);
            process.locks.contains(&(id, taker)) || (pid == taker && process.is_partial && !is_too_young())
        };
        if holds(taker) {
            return Some(taker);
        }
        // Descendants usually have the pids that follow the taker's, so start there.
        let pids = self.pids.get_or_init(all_pids);
        let (earlier, later) = pids.split_at(pids.partition_point(|pid| *pid < taker));
        later.iter().chain(earlier).copied().take_while(|_| self.spent.get() < SEARCH_BUDGET).find(|pid| holds(*pid))
    }

    fn locks_of(&self, pid: u32) -> ProcessLocks {
        let start = thread_time();
        let spent_before = self.spent.get();
        let spent = || spent_before + thread_time().saturating_sub(start);
        let mut process = ProcessLocks::default();
        let entries = std::fs::read_dir(format!("/proc/{pid}/fdinfo"));
        // With the mount option `hidepid`, `/proc` omits the processes of other users.
        process.is_partial =
            entries.as_ref().is_err_and(|error| error.kind() == ErrorKind::PermissionDenied || exists(pid));
        for entry in entries.into_iter().flatten().flatten() {
            if spent() >= SEARCH_BUDGET {
                process.is_partial = true;
                break;
            }
            // The file may have been closed meanwhile.
            let Ok(info) = std::fs::read_to_string(entry.path()) else { continue };
            let lines = info.lines().filter_map(|line| parse_line(line.strip_prefix("lock:")?));
            process.locks.extend(lines.map(|(id, lock)| (id, lock.pid)));
        }
        self.spent.set(spent());
        process
    }
}

fn exists(pid: u32) -> bool {
    i32::try_from(pid).ok().and_then(Pid::from_raw).is_some_and(|pid| test_kill_process(pid) != Err(Errno::SRCH))
}

/// Returns when a process started, or `None` if `/proc` hides it.
fn start_time(pid: u32) -> Option<SystemTime> {
    let stat = std::fs::read(format!("/proc/{pid}/stat")).ok()?;
    // Field 22 counts the ticks from the boot to the start. Field 2, the command in parentheses, may contain anything.
    let ticks: u64 = String::from_utf8_lossy(&stat).rsplit_once(')')?.1.split_whitespace().nth(19)?.parse().ok()?;
    // Read the wall clock first, so that a delay makes the process look older, not younger.
    let boot = SystemTime::now().checked_sub(clock_gettime(ClockId::Boottime).try_into().ok()?)?;
    boot.checked_add(Duration::from_millis(ticks.checked_mul(CLOCK_TICK.as_millis() as u64)?))
}

fn all_pids() -> Vec<u32> {
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut pids: Vec<u32> = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    pids.sort_unstable();
    pids
}

/// Returns the processor time that this thread has used.
fn thread_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use pilotman_testkit::wait::eventually;
    use std::os::unix::process::CommandExt;

    #[test]
    fn unreadable_process_that_started_after_the_acquire_is_not_the_holder() {
        let unreadable = LiveHolders { spent: SEARCH_BUDGET.into(), ..LiveHolders::default() };
        let before = SystemTime::now() - Duration::from_secs(1);
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let holder = |since| unreadable.holder(FileId { device: 0, inode: 0 }, child.id(), Some(since));
        let found = [holder(before), holder(SystemTime::now())];
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(found, [None, Some(child.id())]);
    }

    #[test]
    fn lock_is_attributed_to_the_child_that_inherited_it() {
        let file = tempfile::tempfile().unwrap();
        rustix::fs::flock(&file, rustix::fs::FlockOperation::LockExclusive).unwrap();
        let id = FileId::of(&rustix::fs::fstat(&file).unwrap());
        let me = std::process::id();
        assert_eq!(LiveHolders::default().holder(id, me, None), Some(me));
        let mut child = {
            let mut command = std::process::Command::new("sleep");
            // SAFETY: a plain system call.
            #[allow(unsafe_code)]
            unsafe {
                command.pre_exec(move || Ok(rustix::io::fcntl_setfd(&file, rustix::io::FdFlags::empty())?));
            }
            // The command owns the file, so this process closes the file at the end of the block.
            command.arg("60").spawn().unwrap()
        };
        // A child of another test also has the file between its fork and its exec.
        eventually("the child is the holder", || LiveHolders::default().holder(id, me, None) == Some(child.id()));
        let exhausted = LiveHolders { spent: SEARCH_BUDGET.into(), ..LiveHolders::default() };
        assert_eq!(exhausted.holder(id, me, None), Some(me), "the search went on without a budget");
        assert_eq!(exhausted.holder(id, u32::MAX, None), None);
        assert_eq!(exhausted.processes.borrow().len(), 2, "other processes were read without a budget");
        child.kill().unwrap();
        child.wait().unwrap();
        eventually("nobody is the holder", || LiveHolders::default().holder(id, me, None).is_none());
    }
}
