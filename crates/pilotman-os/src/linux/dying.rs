//! Finds out whether a process that the kernel reports dead has really stopped.
//!
//! The kernel reports the death when the process's *lock thread*, the owner of its robust futex, ends. That can happen
//! a moment before the other threads end. One of those threads may be in a long system call that writes to the
//! protected resource. So the lock is handed off only when all threads have stopped.

use std::fs;

/// SIGKILL as a bit of a signal mask.
const SIGKILL_BIT: u64 = 1 << 8;

/// Reads a process's file in `/proc`. Returns `None` if the process doesn't exist or is hidden.
pub(crate) fn read_proc(pid: u32, file: &str) -> Option<Vec<u8>> {
    // In the `/proc` of another PID namespace (`nsenter --pid` without `--mount`), `pid` names an unrelated process.
    let own_pid: u32 = fs::read_link("/proc/self").ok()?.to_str()?.parse().ok()?;
    fs::read(format!("/proc/{pid}/{file}")).ok().filter(|_| own_pid == std::process::id())
}

/// The fields that we need from a process's file `stat`.
#[derive(Debug, PartialEq, Eq)]
struct Stat {
    threads: usize,
    /// The start time, in clock ticks.
    start: u64,
}

impl Stat {
    /// Returns `None` if the process doesn't exist or is hidden.
    fn of(pid: u32) -> Option<Self> {
        Self::parse(&read_proc(pid, "stat")?)
    }

    fn parse(stat: &[u8]) -> Option<Self> {
        // The command name may contain anything, even half a character where the kernel truncated it. No later field
        // contains a parenthesis.
        let stat = String::from_utf8_lossy(stat);
        let (_, fields) = stat.rsplit_once(')')?;
        // The numbers are those of proc_pid_stat(5), and `fields` begins with field 3.
        let field = |number: usize| fields.split_ascii_whitespace().nth(number - 3);
        Some(Self { threads: field(20)?.parse().ok()?, start: field(22)?.parse().ok()? })
    }
}

/// Returns a process's start time in clock ticks, or `None` if the process doesn't exist or is hidden.
pub(crate) fn start_time_of(pid: u32) -> Option<u64> {
    Stat::of(pid).map(|stat| stat.start)
}

/// Returns whether all threads of the process have stopped running. A process that called `exec`, or that `/proc`
/// doesn't show, counts as stopped. `start` is the start time that the process recorded when it joined the lock table,
/// or zero if that time was unknown.
pub(crate) fn has_stopped(pid: u32, start: u64) -> bool {
    let Some(stat) = Stat::of(pid).filter(|stat| start == 0 || stat.start == start) else { return true };
    let Ok(tasks) = fs::read_dir(format!("/proc/{pid}/task")) else { return true };
    let tasks: Vec<_> = tasks.flatten().collect();
    // If a thread ends during the listing, the kernel can also leave out one that still runs. A dying process gains no
    // threads, so the list is whole if it has as many as there were before.
    if tasks.len() < stat.threads {
        return false;
    }
    !tasks
        .iter()
        .filter_map(|task| fs::read(task.path().join("status")).ok())
        .any(|status| may_still_act(&String::from_utf8_lossy(&status)))
}

/// Returns whether a thread has been killed but has not ended yet. All threads of a dying process have a pending
/// SIGKILL. `status` is the content of the thread's `status` file in `/proc`.
fn may_still_act(status: &str) -> bool {
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    let ended = field("State:").is_none_or(|state| state.starts_with(['Z', 'X']));
    let pending = field("SigPnd:").and_then(|mask| u64::from_str_radix(mask, 16).ok()).unwrap_or(0);
    !ended && pending & SIGKILL_BIT != 0
}

/// Returns whether the process has certainly ended.
pub(crate) fn is_gone(pid: u32, start: u64) -> bool {
    let Some(process) = i32::try_from(pid).ok().and_then(rustix::process::Pid::from_raw) else { return true };
    match rustix::process::test_kill_process(process) {
        Err(rustix::io::Errno::SRCH) => true,
        _ => start != 0 && start_time_of(pid).is_some_and(|actual_start| actual_start != start),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn living_process_is_not_gone_and_has_a_start_time() {
        let pid = std::process::id();
        let start = start_time_of(pid).unwrap();
        assert!(!is_gone(pid, start));
        assert!(is_gone(pid, start + 1), "a later process with the same id");
        assert!(!is_gone(pid, 0), "an unknown start time is not a mismatch");
        assert!(is_gone(0x3fff_fff0, start));
        assert!(has_stopped(0x3fff_fff0, start));
    }

    #[test]
    fn stat_is_parsed_whatever_the_command_name() {
        let rest = b") S 1 7 7 0 -1 4194304 0 0 0 0 0 0 0 0 20 0 1 0 4711 0 0";
        for name in [&b"plain"[..], b"a) b", &"\u{43f}\u{440}".as_bytes()[..3]] {
            let stat = Stat::parse(&[b"7 (", name, rest].concat());
            assert_eq!(stat, Some(Stat { threads: 1, start: 4711 }), "{name:?}");
        }
        assert_eq!(Stat::parse(b"7 (x"), None);
    }

    #[test]
    fn killed_thread_may_act_until_it_is_a_zombie() {
        let status = |state: &str, pending: &str| format!("Name:\tx)\nState:\t{state}\nSigPnd:\t{pending}\n");
        assert!(may_still_act(&status("D (disk sleep)", "0000000000000100")));
        assert!(may_still_act(&status("R (running)", "0000000000000102")));
        assert!(!may_still_act(&status("Z (zombie)", "0000000000000100")));
        assert!(!may_still_act(&status("S (sleeping)", "0000000000000000")));
        assert!(!may_still_act(""));
    }
}
