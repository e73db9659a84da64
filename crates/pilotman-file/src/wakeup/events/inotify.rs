//! File events on Linux, using inotify.

use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use pilotman_core::unstable::logs;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, Reader, WatchFlags};
use rustix::io::Errno;

use super::Interest;

/// Whether file events are expected to work, so that a failure deserves a warning.
pub(super) const IS_EXPECTED_TO_WORK: bool = true;

/// An event reported for a watch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Report {
    /// An open file description that refers to the file was closed.
    Closed,
    /// The file was read.
    Read,
    /// An event that none of the other variants covers.
    Other,
    /// The kernel removed the watch, for example because the file was deleted.
    Ended,
    /// The queue was full and events were lost. The watch descriptor is meaningless.
    Missed,
}

/// One inotify instance.
pub(super) struct Source(OwnedFd);

impl Source {
    pub(super) fn new() -> Result<Self, Errno> {
        inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).map(Self)
    }

    /// Watches an open file. Listeners of the same file share a watch, which reports what any of them needs.
    pub(super) fn add(&self, file: BorrowedFd<'_>, interest: Interest) -> Result<i32, Errno> {
        let loss = WatchFlags::ATTRIB | WatchFlags::DELETE_SELF | WatchFlags::MOVE_SELF;
        let mask = match interest {
            Interest::Loss => loss,
            // `DELETE` and `MOVED_FROM` are for a semaphore, whose waiters watch a directory.
            Interest::Wake => {
                loss | WatchFlags::ACCESS
                    | WatchFlags::CLOSE_WRITE
                    | WatchFlags::CLOSE_NOWRITE
                    | WatchFlags::DELETE
                    | WatchFlags::MOVED_FROM
            }
        };
        // Use the descriptor, because the path may lead to another file by now.
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        inotify::add_watch(&self.0, path, mask | WatchFlags::MASK_ADD)
    }

    pub(super) fn remove(&self, watch: i32) {
        // This fails only if the kernel has already removed the watch.
        let _ = inotify::remove_watch(&self.0, watch);
    }

    /// Reports all pending events. If there are none, waits up to `limit` for one.
    pub(super) fn wait(&self, limit: Duration, mut notify: impl FnMut(i32, Report)) {
        let timeout = Timespec { tv_sec: limit.as_secs() as i64, tv_nsec: i64::from(limit.subsec_nanos()) };
        // Read pending events even if the wait was interrupted.
        let _ = poll(&mut [PollFd::new(&self.0, PollFlags::IN)], Some(&timeout));
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut reader = Reader::new(&self.0, &mut buffer);
        loop {
            match reader.next() {
                // Opening a semaphore's directory frees no permit. Its waiters do so before each pause, and kernels
                // before 6.10 may report the close even with `O_PATH`, so they would keep waking themselves.
                Ok(event) if event.events().contains(ReadFlags::ISDIR | ReadFlags::CLOSE_NOWRITE) => {}
                Ok(event) => notify(event.wd(), classify(event.events())),
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => return,
                Err(errno) => {
                    logs::debug!(%errno, "can't read file events; relying on timers");
                    // Avoid a busy loop.
                    return std::thread::sleep(limit);
                }
            }
        }
    }
}

fn classify(events: ReadFlags) -> Report {
    if events.contains(ReadFlags::QUEUE_OVERFLOW) {
        Report::Missed
    } else if events.contains(ReadFlags::IGNORED) {
        Report::Ended
    } else if events.intersects(ReadFlags::CLOSE_WRITE | ReadFlags::CLOSE_NOWRITE) {
        Report::Closed
    } else if events.contains(ReadFlags::ACCESS) {
        Report::Read
    } else {
        Report::Other
    }
}
