//! Reads how much processor time and memory a process uses.

use std::fs;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use crate::Result;

/// The unit of the times in `/proc/PID/stat`.
const TICK: Duration = Duration::from_millis(10);

/// Returns the processor time of all threads of this process.
pub(crate) fn process_time() -> Duration {
    clock(ClockId::ProcessCPUTime)
}

/// Returns the processor time of the calling thread.
pub(crate) fn thread_time() -> Duration {
    clock(ClockId::ThreadCPUTime)
}

fn clock(id: ClockId) -> Duration {
    let time = clock_gettime(id);
    Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec.unsigned_abs() as u32)
}

/// Returns the processor time of a server's main thread and of its children, including those that have exited.
pub(crate) fn server_time(server: u32) -> Result<Duration> {
    let server = server.to_string();
    let mut time = Duration::ZERO;
    for entry in fs::read_dir("/proc")? {
        let path = entry?.path();
        // Some entries are not processes, and a process can exit at any time.
        let Ok(stat) = fs::read_to_string(path.join("stat")) else { continue };
        let fields: Vec<_> = stat.rsplit(") ").next().unwrap_or_default().split(' ').collect();
        let [_, parent, _, _, _, _, _, _, _, _, _, _, _, children_user, children_system, ..] = fields[..] else {
            continue;
        };
        let schedstat = match (path.ends_with(&server), parent == server) {
            (true, _) => fs::read_to_string(path.join("schedstat"))?,
            (_, true) => fs::read_to_string(path.join("schedstat")).unwrap_or_else(|_| "0".to_owned()),
            _ => continue,
        };
        time += Duration::from_nanos(schedstat.split(' ').next().unwrap_or_default().parse()?);
        time += TICK * (children_user.parse::<u32>()? + children_system.parse::<u32>()?);
    }
    Ok(time)
}

/// Returns the bytes of heap and stack that this process has in memory.
pub(crate) fn resident_bytes() -> Result<f64> {
    status_bytes("RssAnon:")
}

/// Returns the most bytes that this process has had in memory, including its code.
pub(crate) fn peak_resident_bytes() -> Result<f64> {
    status_bytes("VmHWM:")
}

fn status_bytes(label: &str) -> Result<f64> {
    let status = fs::read_to_string("/proc/self/status")?;
    let kibibytes = status.lines().find_map(|line| line.strip_prefix(label)?.trim().strip_suffix(" kB"));
    Ok(kibibytes.ok_or_else(|| format!("/proc/self/status lacks {label:?}"))?.parse::<f64>()? * 1024.0)
}

/// Returns the context switches of this process's running threads.
pub(crate) fn context_switches() -> Result<u64> {
    let mut switches = 0;
    for thread in fs::read_dir("/proc/self/task")? {
        let status = fs::read_to_string(thread?.path().join("status"))?;
        for (_, count) in status.lines().filter_map(|line| line.split_once("voluntary_ctxt_switches:")) {
            switches += count.trim().parse::<u64>()?;
        }
    }
    Ok(switches)
}
