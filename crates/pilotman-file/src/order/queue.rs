//! A first-in, first-out queue of the processes that wait for a lock.
//!
//! Each waiter has a ticket: a locked byte range in an empty file. The start of the range encodes the ticket number,
//! and its length encodes the time of the waiter's last attempt. As a result the queue needs no writes, the kernel
//! removes dead waiters' tickets, and a stopped waiter can be recognized by its stale timestamp.
//!
//! The queue only decides which waiter tries next. Exclusion depends on `flock` alone, so a waiter that can't use the
//! queue competes without it, as other programs do.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};

use pilotman_core::Result;
use pilotman_core::backend::{Attempt, AttemptId};
use pilotman_core::unstable::{lock, logs};

use crate::disk::byte_locks;
use crate::disk::failure::failed;
use crate::disk::file::LockFile;
use crate::disk::lock_path::LockPath;
use crate::disk::open::{self, Access};
use crate::disk::sys::{self, Errno};
use crate::shared::{Shared, unix_millis};

/// The number of bytes reserved for one ticket. A ticket's timestamp is in milliseconds, modulo this number.
const TICKET_BYTES: u64 = 1 << 24;
const MAX_TICKETS: u64 = i64::MAX as u64 / TICKET_BYTES;
/// A waiter is skipped if it has made no attempt for this long. A running waiter makes one every 250 ms.
const WAITER_TIMEOUT_MS: u64 = 500;

/// The queue of one lock.
#[derive(Debug)]
pub(crate) struct Queue {
    lock_path: LockPath,
    /// Whether the queue might have tickets. If `false`, a new acquire doesn't read the queue.
    is_contended: AtomicBool,
    /// The queue file, as opened by a caller without a ticket. Closing it would wake the waiters, so it stays open
    /// until `join` moves it into a ticket or the queue is empty.
    file: Mutex<Option<LockFile>>,
    tickets: Mutex<Vec<(AttemptId, Weak<Ticket>)>>,
}

/// A position in a queue. Dropping the ticket closes its file, which wakes the other waiters.
#[derive(Debug)]
pub(crate) struct Ticket {
    pub(crate) file: LockFile,
    number: u64,
    /// Whether the last attempt found an earlier waiter.
    pub(crate) is_behind: Arc<AtomicBool>,
}

impl Queue {
    /// Returns the queue of `lock_file`. Each permit count has its own queue: a semaphore that is full for one caller
    /// can still admit a caller that specifies more permits.
    pub(crate) fn new(lock_file: &LockPath, permits: u32) -> Result<Self> {
        let lock_path = Self::path(lock_file, permits)?;
        Ok(Self { lock_path, is_contended: AtomicBool::new(true), file: Mutex::default(), tickets: Mutex::default() })
    }

    pub(crate) fn path(lock_file: &LockPath, permits: u32) -> Result<LockPath> {
        LockPath::new(&lock_file.directory, format!(".pilotman-queue-{:016x}-{permits}", lock_file.key()).into())
    }

    /// Makes the next acquire read the queue.
    pub(crate) fn note_contention(&self) {
        self.is_contended.store(true, Ordering::Relaxed);
    }

    /// Adds a waiter at the end. Returns `None` on a network file system, whose clients have different clocks.
    pub(crate) fn join(&self, shared: &Shared, id: AttemptId) -> Result<Option<Arc<Ticket>>> {
        let fail = |errno| failed("can't join the queue", &self.lock_path.path, errno);
        // Reuse the file that the first attempt opened, so that a wait needs one descriptor and leaves none open
        // afterwards.
        let kept = lock(&self.file).take();
        let file = kept.map_or_else(|| open::open_or_create(&self.lock_path, shared.trust, Access::Lock, None), Ok)?;
        if file.is_remote {
            return Ok(None);
        }
        // Waiters that join at the same moment may get the same number. They then compete when it is their turn.
        let ticket = Arc::new(Ticket { number: next_number(&file).map_err(fail)?, file, is_behind: Arc::default() });
        ticket.renew().map_err(fail)?;
        self.note_contention();
        let mut tickets = lock(&self.tickets);
        tickets.retain(|(_, ticket)| ticket.strong_count() > 0);
        tickets.push((id, Arc::downgrade(&ticket)));
        Ok(Some(ticket))
    }

    /// Returns whether a caller that is willing to wait must let an earlier waiter go first.
    #[inline]
    pub(crate) fn has_earlier_waiter(&self, shared: &Shared, attempt: &Attempt) -> bool {
        // In the first attempt of a wait, `attempt.waits` can still be `false`. The caller has no ticket then, so every
        // waiter is an earlier one.
        let found = if attempt.waits {
            self.has_ticket_before(attempt.id)
        } else if self.is_contended.load(Ordering::Relaxed) {
            self.has_tickets(shared)
        } else {
            return false;
        };
        found.unwrap_or_else(|error| {
            logs::debug!(%error, "competing for the lock without its queue");
            false
        })
    }

    fn has_ticket_before(&self, id: AttemptId) -> Result<bool> {
        let ticket = lock(&self.tickets).iter().find(|(known, _)| *known == id).and_then(|(_, own)| own.upgrade());
        let Some(ticket) = ticket else { return Ok(false) };
        let found = ticket.renew().and_then(|()| has_active_waiter(&ticket.file, 0..ticket.number));
        ticket.is_behind.store(found == Ok(true), Ordering::SeqCst);
        found.map_err(|errno| failed("can't read the queue", &self.lock_path.path, errno))
    }

    fn has_tickets(&self, shared: &Shared) -> Result<bool> {
        let mut kept = lock(&self.file);
        self.is_contended.store(false, Ordering::Relaxed);
        let file = match kept.take() {
            // Most locks never have a waiter, and this check is cheaper than a safe open.
            None if self.lock_path.path.exists() => open::open_existing(&self.lock_path, shared.trust, Access::Lock)?,
            file => file,
        };
        let Some(file) = file else { return Ok(false) };
        let found = has_active_waiter(&file, 0..MAX_TICKETS);
        if found == Ok(true) {
            *kept = Some(file);
            self.note_contention();
        }
        found.map_err(|errno| failed("can't read the queue", &self.lock_path.path, errno))
    }
}

impl Ticket {
    /// Updates the ticket's timestamp, to show that the waiter is still running.
    fn renew(&self) -> sys::Result<()> {
        let start = self.number * TICKET_BYTES;
        let end = start + 1 + unix_millis() % TICKET_BYTES;
        byte_locks::share(&self.file, start..end)?;
        // The range shrinks when the time wraps around or is set back.
        byte_locks::unlock_from(&self.file, end)
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        // Unlock explicitly. Closing the file isn't enough: the kernel would wake the waiters first, and only then
        // remove the ticket's lock.
        if let Err(errno) = byte_locks::unlock_from(&self.file, 0) {
            logs::debug!(%errno, "can't remove a ticket; closing its file instead");
        }
    }
}

/// Returns the byte range of one ticket whose number is in `numbers`, not necessarily the first.
fn find(file: &LockFile, numbers: Range<u64>) -> sys::Result<Option<Range<u64>>> {
    if numbers.is_empty() {
        return Ok(None);
    }
    match byte_locks::find(file, numbers.start * TICKET_BYTES..numbers.end * TICKET_BYTES)? {
        // This range can't be a ticket, so another program, such as a backup tool, has locked the file.
        Some(bytes) if bytes.is_empty() || !numbers.contains(&(bytes.start / TICKET_BYTES)) => Err(Errno::BUSY),
        found => Ok(found),
    }
}

/// Returns the number after the last ticket. The search doubles its step, so a long queue needs few system calls.
fn next_number(file: &LockFile) -> sys::Result<u64> {
    let mut next = 0;
    let mut step = 0;
    loop {
        match find(file, next + step..MAX_TICKETS)? {
            Some(bytes) => {
                next = bytes.start / TICKET_BYTES + 1;
                step = step * 2 + 1;
            }
            None if step == 0 => return Ok(next),
            None => step = 0,
        }
    }
}

/// Returns whether a waiter with one of these numbers still makes attempts.
fn has_active_waiter(file: &LockFile, numbers: Range<u64>) -> sys::Result<bool> {
    let mut unsearched = vec![numbers];
    while let Some(numbers) = unsearched.pop() {
        let Some(bytes) = find(file, numbers.clone())? else { continue };
        if unix_millis().wrapping_sub(bytes.end - 1) % TICKET_BYTES <= WAITER_TIMEOUT_MS {
            return Ok(true);
        }
        let stopped = bytes.start / TICKET_BYTES;
        unsearched.extend([numbers.start..stopped, stopped + 1..numbers.end]);
    }
    Ok(false)
}
