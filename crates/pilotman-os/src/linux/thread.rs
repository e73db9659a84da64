//! The *lock thread* owns this process's robust futex, and wakes the waiters in this process. It sleeps until its
//! *inbox* (a futex in the table) signals a change, or until a *blocker* dies: a process that blocks one of those
//! waiters. One thread is enough for any number of waiters.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use pilotman_core::LossReason;
use pilotman_core::backend::AttemptId;
use pilotman_core::unstable::{lock, logs};
use rustix::fs::Timespec;
use rustix::io::Errno;
use rustix::thread::futex::{self, WaitFlags, WaitvFlags};
use rustix::time::ClockId;

use super::entries::attempt_of;
use super::latch::RETRY_TIMEOUT;
use super::layout::{DIED, HELD, Member, NOTIFIED, TID, WAITERS};
use super::process::{Process, free_member};
use super::table::Table;
use super::wait::TableWait;
use crate::panics::runs_without_panic;

/// The maximum number of blockers watched at once. Must be below 128: `futex_waitv` accepts 128 futex words, and the
/// inbox needs one of them.
const MAX_WATCHED: usize = 120;
/// The initial delay before a dying process is checked again. It doubles up to [`MAX_SWEEP_PAUSE`].
const MIN_SWEEP_PAUSE: Duration = Duration::from_micros(100);
const MAX_SWEEP_PAUSE: Duration = Duration::from_millis(5);
/// How often to poll for dead processes if `futex_waitv` is unavailable.
const DEATH_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How often to check that the table still exists while a hold is watched for loss.
const TABLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How often to retry failed releases.
const RELEASE_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Runs until the process leaves the table.
pub(super) fn run(table: &Arc<Table>, process_cell: &OnceLock<Weak<Process>>, index: u32) {
    let member = &table.members[index as usize];
    let mut pause = MIN_SWEEP_PAUSE;
    let mut has_waitv = true;
    loop {
        let inbox = member.inbox.load(Ordering::SeqCst);
        let mut limit = None;
        let mut words = Vec::new();
        // The thread that started this one fills `process_cell`. Until then, there is nothing to do but sleep.
        if let Some(process) = process_cell.get() {
            let Some(process) = process.upgrade() else { return leave(table, member) };
            process.deliver();
            let blocker_died = process.watch_blockers(&mut words);
            if blocker_died && !process.sweep_logging_errors() {
                limit = Some(pause);
                pause = (pause * 2).min(MAX_SWEEP_PAUSE);
            } else {
                pause = MIN_SWEEP_PAUSE;
                if process.observed_count.load(Ordering::SeqCst) > 0 {
                    limit = Some(TABLE_CHECK_INTERVAL);
                }
            }
            if !process.retry_releases() {
                limit = Some(limit.map_or(RELEASE_RETRY_INTERVAL, |limit: Duration| limit.min(RELEASE_RETRY_INTERVAL)));
            }
            if blocker_died && limit.is_none() {
                // The sweep may have notified waiters of this process too.
                continue;
            }
        }
        if has_waitv && !words.is_empty() {
            match sleep(table, member, inbox, &words, limit) {
                Ok(()) => continue,
                // A sandbox can refuse the call with any error.
                Err(errno) => {
                    logs::debug!(%errno, "futex_waitv is not available; polling for dead holders");
                    has_waitv = false;
                }
            }
        }
        let limit = if words.is_empty() {
            limit
        } else {
            Some(limit.map_or(DEATH_POLL_INTERVAL, |limit| limit.min(DEATH_POLL_INTERVAL)))
        };
        // Whatever the result, the next step is to check the table.
        let _ = futex::wait(&member.inbox, futex::Flags::empty(), inbox, limit.map(timespec).as_ref());
    }
}

fn timespec(time: Duration) -> Timespec {
    Timespec { tv_sec: time.as_secs() as i64, tv_nsec: i64::from(time.subsec_nanos()) }
}

/// Sleeps on the inbox and on the futexes of the watched processes, until one of them changes or is woken. `inbox` is
/// the expected value of the inbox. Each of `words` is a member's index and the expected value of that member's futex.
fn sleep(
    table: &Table,
    member: &Member,
    inbox: u32,
    words: &[(u32, u32)],
    limit: Option<Duration>,
) -> Result<(), Errno> {
    let wait = |word: &std::sync::atomic::AtomicU32, value: u32| {
        let mut wait = futex::Wait::new();
        wait.val = value.into();
        wait.uaddr = futex::WaitPtr::new(word.as_ptr().cast());
        wait.flags = WaitFlags::SIZE_U32;
        wait
    };
    let mut waits = vec![wait(&member.inbox, inbox)];
    waits.extend(words.iter().map(|(index, value)| wait(&table.members[*index as usize].word, *value)));
    let until = limit.map(|limit| {
        let now = rustix::time::clock_gettime(ClockId::Monotonic);
        let until = Duration::new(now.tv_sec.unsigned_abs(), now.tv_nsec as u32) + limit;
        timespec(until)
    });
    match futex::waitv(&waits, WaitvFlags::empty(), until.as_ref(), ClockId::Monotonic) {
        Ok(_) | Err(Errno::AGAIN | Errno::TIMEDOUT | Errno::INTR) => Ok(()),
        Err(errno) => Err(errno),
    }
}

/// Frees this process's slot in the table. If the process still has entries, marks the process as dead instead, so that
/// the next sweep removes those entries.
fn leave(table: &Table, member: &Member) {
    let is_ours = |word: u64| word as u32 == (member_index(table, member) + 1);
    let has_entries = table.used().iter().any(|entry| is_ours(entry.owner.load(Ordering::SeqCst)));
    if has_entries {
        member.word.store(DIED, Ordering::SeqCst);
        if let Err(errno) = futex::wake(&member.word, futex::Flags::empty(), i32::MAX as u32) {
            logs::debug!(%errno, "can't wake the processes that wait for this one");
        }
    } else {
        // Retry, because another process may set the `WAITERS` bit at any moment.
        loop {
            let word = member.word.load(Ordering::SeqCst);
            if word & TID == 0 || free_member(member, word) {
                break;
            }
        }
    }
}

fn member_index(table: &Table, member: &Member) -> u32 {
    let first = &raw const table.members as usize;
    ((&raw const *member as usize - first) / size_of::<Member>()) as u32
}

impl Process {
    /// Wakes this process's notified waiters and reports its lost holds.
    fn deliver(&self) {
        let notified = |(id, wait): &(&AttemptId, &Arc<TableWait>)| {
            self.entry(wait.entry)
                .is_some_and(|entry| entry.state.load(Ordering::SeqCst) == NOTIFIED && attempt_of(entry) == **id)
        };
        // Wakers are user code, so don't call them under the mutex.
        let waits: Vec<_> = lock(&self.waits).iter().filter(notified).map(|(_, wait)| wait.clone()).collect();
        for wait in waits {
            runs_without_panic(|| wait.notify());
        }
        if self.observed_count.load(Ordering::SeqCst) == 0 {
            return;
        }
        let replaced = self.table.is_replaced();
        let mut lost = Vec::new();
        lock(&self.observed).retain(|id, (index, events)| {
            let held = self.entry(*index).is_some_and(|entry| {
                entry.owner.load(Ordering::SeqCst) == self.owner
                    && attempt_of(entry) == *id
                    && entry.state.load(Ordering::SeqCst) == HELD
            });
            if !held || replaced {
                self.observed_count.fetch_sub(1, Ordering::SeqCst);
                lost.push((*id, events.clone(), if held { LossReason::Replaced } else { LossReason::Gone }));
            }
            held && !replaced
        });
        let _held_back = logs::hold_back();
        for (id, events, reason) in lost {
            runs_without_panic(|| events.lost(id, reason));
        }
    }

    /// Adds each blocker's member index and current futex value to `words`. Returns whether a blocker has died.
    fn watch_blockers(&self, words: &mut Vec<(u32, u32)>) -> bool {
        let mut blockers: Vec<u64> = lock(&self.waits).values().flat_map(|wait| wait.blockers()).collect();
        blockers.sort_unstable();
        blockers.dedup();
        let mut blocker_died = false;
        for owner in blockers {
            let Some(member) = self.member_of(owner) else { continue };
            let word = member.word.load(Ordering::SeqCst);
            if word & TID == 0 {
                blocker_died |= word & DIED != 0;
                continue;
            }
            // When the blocker dies, the kernel wakes the threads that sleep on its futex only if `WAITERS` is set.
            let word = member.word.fetch_or(WAITERS, Ordering::SeqCst) | WAITERS;
            if word & TID != 0 {
                if words.len() < MAX_WATCHED {
                    words.push((owner as u32 - 1, word));
                }
            } else if word & DIED != 0 {
                blocker_died = true;
            } else {
                // The member was freed meanwhile, so remove the bit.
                let _ = member.word.compare_exchange(word, 0, Ordering::SeqCst, Ordering::SeqCst);
            }
        }
        blocker_died
    }

    /// Removes the entries of dead processes. Returns whether nothing is left to remove.
    fn sweep_logging_errors(&self) -> bool {
        self.sweep(RETRY_TIMEOUT).unwrap_or_else(|error| {
            logs::debug!(%error, "can't remove the entries of dead processes yet");
            false
        })
    }
}
