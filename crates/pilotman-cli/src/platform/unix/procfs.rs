//! Reads facts about processes from Linux's `/proc`. On other systems, it finds nothing.

use std::cell::Cell;
use std::ffi::CStr;
use std::os::fd::{AsFd, OwnedFd};

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// The guardian's name in process lists.
pub(super) const GUARDIAN: &CStr = c"pilotman-guard";

thread_local!(static RESERVED_DESCRIPTOR: Cell<Option<OwnedFd>> = const { Cell::new(None) });

/// Reserves a descriptor, so that this thread can read `/proc` even at the limit on open files.
pub(super) fn reserve_descriptor() {
    // Ignore a failure: without a free descriptor, acquiring the lock fails too.
    RESERVED_DESCRIPTOR.set(std::io::stdin().as_fd().try_clone_to_owned().ok());
}

/// Closes the reserved descriptor while `read` runs. `read` must have at most one file open at a time.
fn with_descriptor<T>(read: impl FnOnce() -> T) -> T {
    let was_reserved = RESERVED_DESCRIPTOR.take().is_some();
    let result = read();
    if was_reserved {
        reserve_descriptor();
    }
    result
}

/// Reads a file in the directory of a process.
pub(super) fn read(pid: Pid, file: &str) -> Option<Vec<u8>> {
    cfg!(all(target_os = "linux", not(pilotman_portable)))
        .then(|| with_descriptor(|| std::fs::read(format!("/proc/{pid}/{file}"))).ok())?
}

/// Returns whether Linux's `/proc` is mounted and shows this PID namespace. In another namespace's `/proc`, the same
/// pids refer to different processes.
pub(super) fn has_own_proc() -> bool {
    cfg!(all(target_os = "linux", not(pilotman_portable)))
        && std::fs::read_link("/proc/self").is_ok_and(|pid| *pid.as_os_str() == *Pid::this().to_string())
}

/// Returns the children of all threads of a process.
pub(super) fn children(parent: Pid) -> Vec<Pid> {
    if !has_own_proc() {
        return Vec::new();
    }
    let mut children = Vec::new();
    for thread in pids_in(&format!("/proc/{parent}/task")) {
        match with_descriptor(|| std::fs::read_to_string(format!("/proc/{parent}/task/{thread}/children"))) {
            Ok(list) => children.extend(list.split_ascii_whitespace().filter_map(|pid| pid.parse::<i32>().ok())),
            // This kernel has no such file, so scan all processes.
            Err(_) if !std::fs::exists("/proc/thread-self/children").unwrap_or(false) => {
                return pids_in("/proc").into_iter().filter(|pid| parent_of(*pid) == Some(parent)).collect();
            }
            // The thread has just ended.
            Err(_) => {}
        }
    }
    children.into_iter().map(Pid::from_raw).collect()
}

/// Lists the processes or threads in a directory of `/proc`.
fn pids_in(directory: &str) -> Vec<Pid> {
    with_descriptor(|| {
        let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).map(Pid::from_raw).collect()
    })
}

/// Returns a process and its ancestors.
fn lineage(pid: Pid) -> impl Iterator<Item = Pid> {
    std::iter::successors(Some(pid), |pid| parent_of(*pid))
}

/// Returns whether this process descends from `ancestor`. Without `/proc`, returns whether `ancestor` is alive.
pub(crate) fn is_descendant_of(ancestor: u32) -> bool {
    let ancestor = Pid::from_raw(ancestor.cast_signed());
    if has_own_proc() {
        lineage(Pid::this()).skip(1).any(|pid| pid == ancestor)
    } else {
        kill(ancestor, None) != Err(Errno::ESRCH)
    }
}

/// Returns whether `pid` is known to be no part of the job: it is the session's leader, or descends from that leader
/// but not from this process.
pub(super) fn is_outside_job(pid: Pid) -> bool {
    let Ok(leader) = nix::unistd::getsid(None) else { return false };
    pid == leader || has_own_proc() && lineage(pid).find(|pid| [Pid::this(), leader].contains(pid)) == Some(leader)
}

/// Returns the wrapper of `pid`, if `pid` is a guardian whose wrapper is alive.
pub(crate) fn wrapper_of_guardian(pid: i32) -> Option<Pid> {
    let guardian = Pid::from_raw(pid);
    let parent = stat(guardian).filter(|stat| stat.is_guardian)?.parent;
    // If the wrapper has died, the guardian's new parent has a different command line.
    (read(parent, "cmdline") == read(guardian, "cmdline")).then_some(parent)
}

/// Returns the parent of a process.
pub(super) fn parent_of(pid: Pid) -> Option<Pid> {
    stat(pid).map(|stat| stat.parent)
}

/// Fields of `/proc/PID/stat`.
pub(super) struct Stat {
    pub(super) parent: Pid,
    /// The start time in ticks since boot. Together with the pid, it identifies the process.
    pub(super) started: u64,
    pub(super) is_alive: bool,
    /// Whether it is the guardian of a nested `pilotman run`.
    pub(super) is_guardian: bool,
    /// Whether it is neither stopped nor ignoring `SIGTERM`.
    pub(super) reacts_to_term: bool,
    /// The signal that has stopped it. This is 0 if its parent has collected the stop, or it belongs to another user.
    pub(super) stopped_by: Option<u64>,
}

pub(super) fn stat(pid: Pid) -> Option<Stat> {
    parse_stat(&read(pid, "stat")?)
}

fn parse_stat(stat: &[u8]) -> Option<Stat> {
    // The name may contain anything, but nothing after it contains a parenthesis.
    let start = stat.iter().position(|&byte| byte == b'(')? + 1;
    let end = stat.iter().rposition(|&byte| byte == b')')?;
    let fields: Vec<_> = std::str::from_utf8(stat.get(end + 1..)?).ok()?.split_ascii_whitespace().collect();
    // Indices in `fields`: 0 is the state, 1 the parent, 17 the thread count, 19 the start time, 30 the mask of
    // ignored signals and 49 the status for `wait`.
    let number = |index: usize| fields.get(index)?.parse::<u64>().ok();
    Some(Stat {
        parent: Pid::from_raw(fields.get(1)?.parse().ok()?),
        started: number(19)?,
        // Other threads may still run after the main thread has ended.
        is_alive: *fields.first()? != "Z" || number(17)? > 1,
        is_guardian: stat.get(start..end)? == GUARDIAN.to_bytes(),
        reacts_to_term: *fields.first()? != "T"
            && number(30).is_some_and(|ignored| ignored & (1 << (Signal::SIGTERM as u32 - 1)) == 0),
        stopped_by: number(49).filter(|_| fields.first() == Some(&"T")),
    })
}

#[cfg(all(test, target_os = "linux", not(pilotman_portable)))]
mod tests {
    use super::*;

    #[test]
    fn process_status_is_parsed() {
        let line = |name: &str, state: &str, threads: u32| {
            let before = "1 2 3 0 -1 4194560 1 2 3 4 5 6 7 8 20 0";
            parse_stat(format!("7 ({name}) {state} {before} {threads} 0 4711 1000 5 6\n").as_bytes()).unwrap()
        };
        let shell = line("a) Z (b", "S", 1);
        assert_eq!(
            (shell.parent, shell.started, shell.is_alive, shell.is_guardian),
            (Pid::from_raw(1), 4711, true, false)
        );
        assert!(!line("sh", "Z", 1).is_alive);
        assert!(line("sh", "Z", 2).is_alive, "only the main thread has ended");
        assert!(line("pilotman-guard", "S", 1).is_guardian);
        assert!(stat(Pid::this()).unwrap().is_alive);
    }
}
