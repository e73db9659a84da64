//! Finds the live process that holds a lock. The kernel lists only the process that acquired the lock. That process
//! may have exited (and had its pid reused) after a descendant inherited the lock.

use std::cell::OnceCell;
use std::collections::HashMap;
use std::io::ErrorKind;

use crate::file::FileId;
use crate::proc_locks::parse_line;

/// Maps a file and the pid that locked it to the pid that holds the lock now. The map is built once and only if needed,
/// because there may be many processes.
#[derive(Debug, Default)]
pub(crate) struct LiveHolders(OnceCell<HashMap<(FileId, u32), u32>>);

impl LiveHolders {
    /// Returns the current holder of the lock acquired by the process `taker`, or `None` if none is visible.
    pub(crate) fn holder(&self, id: FileId, taker: u32) -> Option<u32> {
        match locks_of(taker) {
            Ok(locks) if locks.contains(&(id, taker)) => return Some(taker),
            // The process belongs to another user. It exists, but its files are hidden.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => return Some(taker),
            _ => {}
        }
        self.0.get_or_init(scan_all_processes).get(&(id, taker)).copied()
    }
}

/// Maps each lock to the lowest pid that holds it.
fn scan_all_processes() -> HashMap<(FileId, u32), u32> {
    let mut found = HashMap::new();
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    for pid in processes.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok()) {
        for lock in locks_of(pid).unwrap_or_default() {
            found.entry(lock).and_modify(|lowest: &mut u32| *lowest = pid.min(*lowest)).or_insert(pid);
        }
    }
    found
}

/// Returns the locks of a process's open files, each with the process that acquired it.
fn locks_of(pid: u32) -> std::io::Result<Vec<(FileId, u32)>> {
    let mut locks = Vec::new();
    for entry in std::fs::read_dir(format!("/proc/{pid}/fdinfo"))?.flatten() {
        // The file may have been closed meanwhile.
        let Ok(info) = std::fs::read_to_string(entry.path()) else { continue };
        let lines = info.lines().filter_map(|line| parse_line(line.strip_prefix("lock:")?));
        locks.extend(lines.map(|(id, lock)| (id, lock.pid)));
    }
    Ok(locks)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::process::CommandExt;

    #[test]
    fn lock_is_attributed_to_the_child_that_inherited_it() {
        let file = tempfile::tempfile().unwrap();
        rustix::fs::flock(&file, rustix::fs::FlockOperation::LockExclusive).unwrap();
        let id = FileId::of(&rustix::fs::fstat(&file).unwrap());
        let me = std::process::id();
        assert_eq!(LiveHolders::default().holder(id, me), Some(me));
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
        assert_eq!(LiveHolders::default().holder(id, me), Some(child.id()));
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(LiveHolders::default().holder(id, me), None);
    }
}
