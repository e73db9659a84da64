//! Parses `/proc/locks`, the kernel's list of file locks.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io::Read;

use pilotman_core::unstable::logs;

use crate::disk::file::FileId;

/// The maximum number of times to read the list in search of a consistent result.
const MAX_READS: usize = 8;
/// The kernel fills at least this many bytes with one read, unless the list ends first.
const SMALLEST_PAGE: usize = 4096;

/// The `flock` locks of each file, as far as the kernel shows them to this process.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Locks {
    by_file: HashMap<FileId, Vec<Lock>>,
    /// The files that have a byte-range lock. A status check takes one to mark a reader-writer lock's file as being
    /// probed.
    marked: HashSet<FileId>,
    /// For each file, the pids of the processes that are blocked in `flock`. Zero stands for a hidden pid.
    blocked: HashMap<FileId, BTreeSet<u32>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Lock {
    /// The process that acquired the lock. That process may have exited since, while a child still has the lock.
    pub(crate) pid: u32,
    pub(crate) exclusive: bool,
}

impl Locks {
    /// Reads the locks of the `wanted` files. The result is empty if `/proc/locks` can't be read.
    ///
    /// The kernel returns a long list in pieces, and may repeat or omit entries if locks change meanwhile. So the list
    /// is read until two consecutive results agree.
    pub(crate) fn read(wanted: impl Fn(FileId) -> bool) -> Self {
        let mut last = Self::default();
        for attempt in 0..MAX_READS {
            let list = match File::open("/proc/locks").and_then(read_list) {
                Ok(list) => Self::parse(&list, &wanted),
                Err(error) => {
                    logs::debug!(%error, "can't read the kernel's list of locks; holders are not named");
                    return Self::default();
                }
            };
            if attempt > 0 && list == last {
                break;
            }
            last = list;
        }
        last
    }

    fn parse(list: &str, wanted: impl Fn(FileId) -> bool) -> Self {
        let mut locks: HashMap<FileId, Vec<Lock>> = HashMap::new();
        for (id, lock) in list.lines().filter_map(parse_line).filter(|(id, _)| wanted(*id)) {
            locks.entry(id).or_default().push(lock);
        }
        for locks in locks.values_mut() {
            locks.sort_unstable_by_key(|lock| (lock.exclusive, lock.pid));
            // A file has only one exclusive lock. But even two consecutive reads can repeat an entry, and on some file
            // systems several files have the same id. If the entries name different processes, the holder is unknown.
            locks.dedup_by(|other, kept| {
                if kept.exclusive && kept.pid != other.pid {
                    kept.pid = 0;
                }
                kept.exclusive
            });
        }
        let marked = list.lines().filter_map(|line| parse_line_of_kind("OFDLCK", line)).map(|(id, _)| id);
        let mut blocked: HashMap<FileId, BTreeSet<u32>> = HashMap::new();
        // From its arrow on, a waiter's line has the same columns as a holder's.
        let waiters = list.lines().filter_map(|line| parse_line(&line[line.find("->")?..]));
        for (id, lock) in waiters.filter(|(id, _)| wanted(*id)) {
            blocked.entry(id).or_default().insert(lock.pid);
        }
        Self { by_file: locks, marked: marked.filter(|id| wanted(*id)).collect(), blocked }
    }

    pub(crate) fn of(&self, id: FileId) -> &[Lock] {
        self.by_file.get(&id).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn is_marked(&self, id: FileId) -> bool {
        self.marked.contains(&id)
    }

    pub(crate) fn blocked_on(&self, id: FileId) -> Vec<u32> {
        self.blocked.get(&id).into_iter().flatten().copied().collect()
    }
}

/// Reads the list with as few calls as the kernel allows.
fn read_list(mut file: impl Read) -> std::io::Result<String> {
    let mut list = Vec::new();
    let mut piece = vec![0; 64 * 1024];
    let mut previous = SMALLEST_PAGE;
    loop {
        match file.read(&mut piece) {
            // If this piece would have fitted into the previous one, the list had ended there. New locks have since
            // pushed its last entries back, and those would count twice.
            Ok(length) if length == 0 || previous + length < SMALLEST_PAGE => {
                return Ok(String::from_utf8_lossy(&list).into_owned());
            }
            Ok(length) => {
                list.extend_from_slice(&piece[..length]);
                previous = length;
            }
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

/// Parses `1: FLOCK  ADVISORY  WRITE 4711 fe:00:123456 0 EOF`. Returns `None` for waiters, which have `->` in the
/// second column.
pub(crate) fn parse_line(line: &str) -> Option<(FileId, Lock)> {
    parse_line_of_kind("FLOCK", line)
}

fn parse_line_of_kind(kind: &str, line: &str) -> Option<(FileId, Lock)> {
    let mut fields = line.split_ascii_whitespace().skip(1);
    if fields.next()? != kind {
        return None;
    }
    let exclusive = fields.nth(1)? == "WRITE";
    let pid = match fields.next()? {
        // A byte-range lock of an open file description has no pid.
        "-1" => 0,
        pid => pid.parse().ok()?,
    };
    let mut file = fields.next()?.split(':');
    let major = u32::from_str_radix(file.next()?, 16).ok()?;
    let minor = u32::from_str_radix(file.next()?, 16).ok()?;
    let inode = file.next()?.parse().ok()?;
    Some((FileId { device: rustix::fs::makedev(major, minor), inode }, Lock { pid, exclusive }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parsing_separates_waiters_and_skips_invalid_lines() {
        let locks = Locks::parse(
            "1: FLOCK  ADVISORY  WRITE 4711 fe:10:123 0 EOF\n\
             1: -> FLOCK  ADVISORY  WRITE 4712 fe:10:123 0 EOF\n\
             1:  -> FLOCK  ADVISORY  READ 4713 fe:10:123 0 EOF\n\
             2: POSIX  ADVISORY  WRITE 5 fe:10:123 0 EOF\n\
             3: FLOCK  ADVISORY  READ 7 00:1a:9 0 EOF\n\
             4: FLOCK  ADVISORY  READ 8 00:1a:9 0 EOF\n\
             garbage\n\n5: FLOCK\n6: FLOCK ADVISORY WRITE x fe:10:123 0 EOF\n7: FLOCK ADVISORY WRITE 1 zz 0 EOF\n",
            |_| true,
        );
        let disk = FileId { device: rustix::fs::makedev(0xfe, 0x10), inode: 123 };
        assert_eq!(locks.of(disk), [Lock { pid: 4711, exclusive: true }]);
        assert_eq!(locks.blocked_on(disk), [4712, 4713]);
        let readers: Vec<_> =
            locks.of(FileId { device: rustix::fs::makedev(0, 0x1a), inode: 9 }).iter().map(|l| l.pid).collect();
        assert_eq!(readers, [7, 8]);
        assert!(locks.of(FileId { device: 0, inode: 0 }).is_empty());
    }

    #[test]
    fn repeated_exclusive_lock_counts_once_but_readers_of_one_process_count_separately() {
        for (mode, count) in [("WRITE", 1), ("READ", 2)] {
            let locks = Locks::parse(&format!("1: FLOCK  ADVISORY  {mode} 7 00:00:9 0 EOF\n").repeat(2), |_| true);
            assert_eq!(locks.of(FileId { device: 0, inode: 9 }).len(), count);
        }
    }

    #[test]
    fn last_reader_counts_once_if_a_new_lock_pushes_it_into_another_piece() {
        let reader = "1: FLOCK  ADVISORY  READ 7 00:00:9 0 EOF\n";
        let other = "2: FLOCK  ADVISORY  READ 8 00:00:5 0 EOF\n";
        let read = |first: &str, second: &str| read_list(first.as_bytes().chain(second.as_bytes())).unwrap();
        assert_eq!(read(reader, reader), reader);
        // A piece also ends if the page is full, or if the next entry has too many waiters to fit.
        let page = other.repeat(SMALLEST_PAGE / other.len());
        assert_eq!(read(&page, reader), format!("{page}{reader}"));
        assert_eq!(read(reader, &page), format!("{reader}{page}"));
    }

    #[test]
    fn exclusive_locks_of_two_files_with_one_id_name_no_process() {
        let list = "1: FLOCK  ADVISORY  WRITE 7 00:00:9 0 EOF\n2: FLOCK  ADVISORY  WRITE 8 00:00:9 0 EOF\n";
        assert_eq!(Locks::parse(list, |_| true).of(FileId { device: 0, inode: 9 }), [Lock { pid: 0, exclusive: true }]);
    }

    #[test]
    fn list_contains_locks_of_this_process() {
        let file = tempfile::tempfile().unwrap();
        rustix::fs::flock(&file, rustix::fs::FlockOperation::LockExclusive).unwrap();
        let id = FileId::of(&rustix::fs::fstat(&file).unwrap());
        assert_eq!(Locks::read(|file| file == id).of(id), [Lock { pid: std::process::id(), exclusive: true }]);
    }
}
