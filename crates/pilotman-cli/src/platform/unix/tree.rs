//! Finds and signals all processes of the job, in any group or session.
//!
//! This process is the job's *subreaper*: it adopts the job's orphans, which PID 1 would otherwise adopt. So the whole
//! tree is dead once this process has no children.

use std::thread;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getpgid, getsid};
use pilotman::clock::Time;
use rustix::process::{WaitId, WaitIdOptions, WaitOptions, wait, waitid, waitpid};

use super::procfs::{self, Stat, children, stat};
use crate::platform::common::now;

/// The pause between rounds of `SIGKILL` doubles up to this.
pub(super) const LONGEST_PAUSE: Duration = Duration::from_millis(10);

/// How many searches in a row must find no descendant before the tree counts as dead. A search can miss a process whose
/// parent is just ending.
const EMPTY_SEARCHES: u32 = 3;

/// Makes this process adopt its orphaned descendants. On other systems, and before Linux 3.4, only the job's process
/// group is reachable.
pub(super) fn adopt_orphans() -> Result<(), Errno> {
    #[cfg(all(target_os = "linux", not(pilotman_portable)))]
    if let Err(refusal) = nix::sys::prctl::set_child_subreaper(true)
        && refusal != Errno::EINVAL
    {
        return Err(refusal);
    }
    Ok(())
}

pub(super) fn has_children() -> bool {
    let peek = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    !matches!(waitid(WaitId::All, peek), Err(rustix::io::Errno::CHILD))
}

/// Kills all descendants and waits for them to exit. Nested guardians have until `guardian_deadline` to release their
/// locks and exit. Returns a warning if this user has no permission to kill a descendant.
pub(crate) fn kill_leftovers(guardian_deadline: Time) -> Option<String> {
    kill_all_except(&[], &[], guardian_deadline);
    let pid = descendants(&[]).into_iter().find(|process| kill(process.pid, None) == Err(Errno::EPERM))?.pid;
    Some(format!(
        "can't kill process {pid} of the job, which continues without the lock; it may belong to another user"
    ))
}

/// Like [`kill_leftovers`], but spares the members of the process groups in `groups`. Also spares the processes in
/// `subtrees` and their descendants.
pub(super) fn kill_all_except(groups: &[Pid], subtrees: &[Pid], guardian_deadline: Time) {
    let mut pause = LONGEST_PAUSE / 64;
    let mut empty_searches = 0;
    while empty_searches < EMPTY_SEARCHES {
        match wait(WaitOptions::NOHANG) {
            Ok(Some(_)) | Err(rustix::io::Errno::INTR) => continue,
            // There is no child, and so no descendant.
            Err(_) => return,
            Ok(None) => {}
        }
        // A child exists. If /proc doesn't show it, keep waiting until it exits.
        let is_hidden = || cfg!(all(target_os = "linux", not(pilotman_portable))) && children(Pid::this()).is_empty();
        let is_empty = signal_all_except(Signal::SIGKILL, groups, subtrees, guardian_deadline) == 0 && !is_hidden();
        empty_searches = if is_empty { empty_searches + 1 } else { 0 };
        thread::sleep(pause);
        pause = (pause * 2).min(LONGEST_PAUSE);
    }
}

/// Returns the one of `signals` that has stopped a part of the group of `child`, although `child` itself runs.
/// `timeout` ignores the terminal's signals, and `su` blocks them.
pub(super) fn hidden_stop(child: Pid, signals: [Signal; 2]) -> Option<Signal> {
    let status = procfs::read(child, "status").filter(|_| procfs::has_own_proc())?;
    let status = String::from_utf8_lossy(&status);
    let has = |set: &str, signal: Signal| {
        let mask = status.lines().find_map(|line| u128::from_str_radix(line.strip_prefix(set)?.trim(), 16).ok());
        mask.is_some_and(|mask| mask & (1 << (signal as u32 - 1)) != 0)
    };
    signals.into_iter().find(|&signal| {
        // A blocked signal stays pending until the group is continued.
        has("SigBlk:", signal) && has("ShdPnd:", signal)
            || (has("SigIgn:", signal) || has("SigCgt:", signal)) && has_stopped_member(child, signal)
    })
}

/// Returns whether `signal` has stopped a descendant in this group.
pub(super) fn has_stopped_member(group: Pid, signal: Signal) -> bool {
    let mut stopped = descendants(&[]).into_iter().filter(|process| process.stat.stopped_by == Some(signal as u64));
    stopped.any(|process| getpgid(Some(process.pid)) == Ok(group))
}

/// A `SIGTERM` whose receivers have been found.
pub(super) struct Termination {
    found: Vec<Descendant>,
    skipped_groups: Vec<Pid>,
}

impl Termination {
    /// Finds all descendants outside the group `except`. Skips the processes to which a nested `pilotman run` forwards
    /// the signal, because many programs skip their cleanup after a second `SIGTERM`.
    pub(super) fn prepare(except: Option<Pid>) -> Self {
        let found = descendants(&[]);
        let mut skipped_groups = nested_groups(&found);
        skipped_groups.extend(except);
        Self { found, skipped_groups }
    }

    pub(super) fn send(self) {
        signal_found(self.found, Signal::SIGTERM, &self.skipped_groups, Time::ZERO);
    }
}

/// Returns the groups to which nested calls of `pilotman run` forward `SIGTERM`: those of their guardians and jobs.
fn nested_groups(found: &[Descendant]) -> Vec<Pid> {
    let mut groups = Vec::new();
    let can_forward = |pid: Pid| kill(pid, None).is_ok() && stat(pid).is_some_and(|stat| stat.reacts_to_term);
    for guardian in found.iter().filter(|process| process.stat.is_guardian).map(|process| process.pid) {
        if procfs::wrapper_of_guardian(guardian.as_raw()).is_some_and(can_forward) && can_forward(guardian) {
            // The job is the guardian's oldest child, unless that child is in another session: then it is a daemon that
            // has outlived the job.
            let job = children(guardian).into_iter().min_by_key(|child| stat(*child).map(|stat| stat.started));
            groups.push(guardian);
            groups.extend(job.filter(|job| getsid(Some(*job)) == getsid(Some(guardian))));
        }
    }
    groups
}

/// Sends `signal` to all descendants outside `groups` and `subtrees`. Returns how many were signalled, plus the nested
/// guardians that were skipped because the next round comes before `guardian_deadline`.
pub(super) fn signal_all_except(signal: Signal, groups: &[Pid], subtrees: &[Pid], guardian_deadline: Time) -> usize {
    signal_found(descendants(subtrees), signal, groups, guardian_deadline)
}

fn signal_found(mut found: Vec<Descendant>, signal: Signal, groups: &[Pid], guardian_deadline: Time) -> usize {
    // Signal parents first, or a shell would start its next command when its child dies. Signal nested guardians last,
    // because their death frees their locks.
    found.sort_by_key(|process| process.stat.is_guardian);
    let is_target = |process: &&Descendant| !getpgid(Some(process.pid)).is_ok_and(|group| groups.contains(&group));
    let is_skipped = |process: &Descendant| process.stat.is_guardian && guardian_deadline.since(now()) > LONGEST_PAUSE;
    found.iter().filter(is_target).filter(|process| is_skipped(process) || process.signal(signal).is_ok()).count()
}

/// A descendant of this process.
struct Descendant {
    pid: Pid,
    stat: Stat,
}

/// Returns the live descendants, parents before their children. Omits the subtrees of `skipped`.
fn descendants(skipped: &[Pid]) -> Vec<Descendant> {
    let mut found = Vec::new();
    find_descendants(Pid::this(), skipped, &mut found);
    found
}

fn find_descendants(parent: Pid, skipped: &[Pid], found: &mut Vec<Descendant>) {
    for pid in children(parent).into_iter().filter(|pid| !skipped.contains(pid)) {
        let this = Pid::this();
        // The system may hide processes of other users, but a direct child is certainly a descendant.
        let fallback = || {
            (parent == this).then_some(Stat {
                parent,
                started: 0,
                is_alive: true,
                is_guardian: false,
                reacts_to_term: false,
                stopped_by: None,
            })
        };
        // This process may have just adopted the descendant. Any other parent means that the pid was reused.
        if let Some(stat) = stat(pid).or_else(fallback).filter(|stat| stat.parent == parent || stat.parent == this) {
            if stat.is_alive {
                found.push(Descendant { pid, stat });
            }
            find_descendants(pid, skipped, found);
        }
    }
}

impl Descendant {
    /// Signals the process, unless its pid was reused.
    fn signal(&self, signal: Signal) -> Result<(), Errno> {
        // A direct child's pid can't be reused until this process reaps the child, so a plain `kill` is safe.
        #[cfg(all(target_os = "linux", not(pilotman_portable)))]
        if self.stat.parent != Pid::this() {
            use rustix::process::{PidfdFlags, pidfd_open, pidfd_send_signal};

            let pid = rustix::process::Pid::from_raw(self.pid.as_raw()).ok_or(Errno::ESRCH)?;
            let handle = pidfd_open(pid, PidfdFlags::empty());
            // Skip a reused pid. Skip a zombie too: it accepts signals until it is reaped, so it would count as alive.
            if !stat(self.pid).is_some_and(|now| now.is_alive && now.started == self.stat.started) {
                return Err(Errno::ESRCH);
            }
            let rustix_signal = rustix::process::Signal::from_named_raw(signal as i32).ok_or(Errno::EINVAL)?;
            match handle.and_then(|handle| pidfd_send_signal(handle, rustix_signal)) {
                Ok(()) => return Ok(()),
                Err(rustix::io::Errno::SRCH) => return Err(Errno::ESRCH),
                // Linux before 5.3, or a sandbox, doesn't have these calls.
                Err(_) => {}
            }
        }
        kill(self.pid, signal)
    }
}

/// Reaps the orphans that have ended, but not `child`. Returns whether any orphans are still running.
pub(super) fn reap_orphans(child: Pid) -> bool {
    loop {
        let mut orphans = children(Pid::this());
        orphans.retain(|orphan| *orphan != child);
        if orphans.is_empty() {
            return false;
        }
        let reap = |orphan: &Pid| waitpid(rustix::process::Pid::from_raw(orphan.as_raw()), WaitOptions::NOHANG);
        orphans.retain(|orphan| !matches!(reap(orphan), Ok(Some(_))));
        // If all have ended, list again: their children are orphans now.
        if !orphans.is_empty() {
            return true;
        }
    }
}
