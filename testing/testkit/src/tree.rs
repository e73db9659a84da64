//! Stops, resumes and kills a process's descendants, for servers whose children run in separate process groups.

use std::fs;
use std::io;
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

/// An uninterruptible sleep that lasts longer than this is assumed not to be disk I/O.
const MAX_DISK_WAIT: Duration = Duration::from_millis(300);
/// How long to wait for signalled processes to stop or exit.
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A process as the kernel describes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Entry {
    id: i32,
    state: char,
    parent: i32,
    group: i32,
}

/// The stopped descendants of a stopped process. A stopped parent can't reap its children, so the descendants' pids
/// can't be reused.
#[derive(Debug, Default)]
pub(crate) struct Stopped {
    entries: Vec<Entry>,
}

impl Stopped {
    /// Stops all descendants of a process that has received `SIGSTOP`, and waits until all have stopped.
    ///
    /// Registers their process groups with the watchdog, a helper that kills them if the test is killed. A running
    /// child would exit by itself when its server exits, but a stopped one can't.
    pub(crate) fn stop_descendants_of(root: Pid) -> io::Result<Self> {
        let (root, start) = (root.as_raw_nonzero().get(), Instant::now());
        let mut stopped = Self::default();
        loop {
            let all = processes()?;
            let tree = descendants_of(&all, root);
            let allow_d_state = start.elapsed() > MAX_DISK_WAIT;
            let mut all_stopped = all.iter().all(|entry| entry.id != root || is_stopped(entry, allow_d_state));
            for entry in tree {
                all_stopped &= is_stopped(&entry, allow_d_state);
                if stopped.entries.iter().all(|known| known.id != entry.id) {
                    all_stopped = false;
                    stopped.entries.push(entry);
                    signal(entry.id, Signal::STOP)?;
                    if entry.group == entry.id {
                        crate::watchdog::watch(entry.group.unsigned_abs())?;
                    }
                }
            }
            if all_stopped {
                return Ok(stopped);
            }
            if start.elapsed() > TIMEOUT {
                return Err(io::Error::new(io::ErrorKind::TimedOut, format!("timed out stopping process tree {root}")));
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Resumes the stopped processes.
    pub(crate) fn thaw(self) -> io::Result<()> {
        self.entries.iter().try_for_each(|entry| signal(entry.id, Signal::CONT))?;
        self.unregister_from_watchdog()
    }

    /// Kills the processes. Their parents must exit before [`Self::wait_gone`] can return.
    pub(crate) fn kill(&self) -> io::Result<()> {
        self.entries.iter().try_for_each(|entry| signal(entry.id, Signal::KILL))
    }

    /// Waits until the processes have exited and released their shared resources.
    pub(crate) fn wait_gone(self) -> io::Result<()> {
        let start = Instant::now();
        while self.entries.iter().any(|entry| read_entry(entry.id).is_some_and(|current| current.state != 'Z')) {
            if start.elapsed() > TIMEOUT {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "timed out waiting for killed processes to exit"));
            }
            thread::sleep(POLL_INTERVAL);
        }
        self.unregister_from_watchdog()
    }

    fn unregister_from_watchdog(self) -> io::Result<()> {
        let mut leaders = self.entries.iter().filter(|entry| entry.group == entry.id);
        leaders.try_for_each(|entry| crate::watchdog::forget(entry.group.unsigned_abs()))
    }
}

/// Waits until all processes of a group that has received `SIGSTOP` have stopped. The signal doesn't take effect at
/// once, so they may still respond until this function returns.
pub(crate) fn wait_stopped(group: Pid) -> io::Result<()> {
    let (group, start) = (group.as_raw_nonzero().get(), Instant::now());
    while processes()?.iter().any(|entry| entry.group == group && !is_stopped(entry, start.elapsed() > MAX_DISK_WAIT)) {
        if start.elapsed() > TIMEOUT {
            return Err(io::Error::new(io::ErrorKind::TimedOut, format!("timed out stopping process group {group}")));
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Returns whether all threads of a process have stopped. With `allow_d_state`, an uninterruptible sleep (state `D`)
/// also counts: if a `vfork` child is stopped before `exec`, its parent stays in state `D`. It never enters the stopped
/// state, but doesn't run either.
fn is_stopped(entry: &Entry, allow_d_state: bool) -> bool {
    let is_stopped = |state| matches!(state, 'T' | 't' | 'Z' | 'X') || allow_d_state && state == 'D';
    is_stopped(entry.state) && thread_states(entry.id).all(is_stopped)
}

/// Returns whether a thread of this process or of a descendant runs, or waits for a processor or a disk.
pub(crate) fn is_busy(root: u32) -> bool {
    let (Ok(root), Ok(all)) = (i32::try_from(root), processes()) else { return false };
    let tree = descendants_of(&all, root).into_iter().map(|entry| entry.id).chain([root]);
    tree.flat_map(thread_states).any(|state| matches!(state, 'R' | 'D'))
}

fn thread_states(id: i32) -> impl Iterator<Item = char> {
    let threads = fs::read_dir(format!("/proc/{id}/task")).into_iter().flatten().flatten();
    // If a thread's state can't be read, it has exited.
    threads.filter_map(|thread| Some(parse(0, &fs::read_to_string(thread.path().join("stat")).ok()?)?.state))
}

fn signal(id: i32, signal: Signal) -> io::Result<()> {
    let Some(pid) = Pid::from_raw(id) else { return Ok(()) };
    match kill_process(pid, signal) {
        // The process exited just before its parent stopped.
        Err(rustix::io::Errno::SRCH) => Ok(()),
        result => Ok(result?),
    }
}

/// Returns all descendants of `root`.
fn descendants_of(all: &[Entry], root: i32) -> Vec<Entry> {
    let mut found: Vec<Entry> = Vec::new();
    let mut parents = vec![root];
    while let Some(parent) = parents.pop() {
        for entry in all.iter().filter(|entry| entry.parent == parent) {
            parents.push(entry.id);
            found.push(*entry);
        }
    }
    found
}

/// Returns all processes, as listed in `/proc`. On systems other than Linux, returns an empty list.
fn processes() -> io::Result<Vec<Entry>> {
    if !cfg!(target_os = "linux") {
        return Ok(Vec::new());
    }
    let names = fs::read_dir("/proc")?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    Ok(names.filter_map(read_entry).collect())
}

fn read_entry(id: i32) -> Option<Entry> {
    parse(id, &fs::read_to_string(format!("/proc/{id}/stat")).ok()?)
}

fn parse(id: i32, stat: &str) -> Option<Entry> {
    // These fields follow the process name, which is in parentheses and may contain `)`. So split at the last `)`.
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    let state = fields.next()?.chars().next()?;
    Some(Entry { id, state, parent: fields.next()?.parse().ok()?, group: fields.next()?.parse().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_name_may_contain_parentheses() {
        let expected = Entry { id: 7, state: 'S', parent: 3, group: 5 };
        assert_eq!(parse(7, "7 (a) R 1 1 (x) S 3 5 5 0 -1"), Some(expected));
        assert_eq!(parse(7, "7 (a"), None);
    }

    #[test]
    fn all_descendants_are_found() {
        let entry = |id, parent| Entry { id, state: 'S', parent, group: id };
        let all = [entry(2, 1), entry(3, 2), entry(4, 3), entry(5, 1), entry(6, 2)];
        let mut ids: Vec<i32> = descendants_of(&all, 2).iter().map(|entry| entry.id).collect();
        ids.sort_unstable();
        assert_eq!(ids, [3, 4, 6]);
    }
}
