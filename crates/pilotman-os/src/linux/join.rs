//! Joins a lock table by starting the *lock thread*, which claims one of the table's per-process slots (a *member*).
//! Other processes consider this process alive for as long as that thread runs.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, OnceLock, Weak, mpsc};
use std::time::Duration;

use pilotman_core::backend::BackendError;
use pilotman_core::unstable::{lock, logs};
use pilotman_core::{Error, Result};
use rustix::io::Errno;

use super::failure::failed;
use super::latch::ATTEMPT_TIMEOUT;
use super::layout::MEMBERS;
use super::process::{Process, free_member, has_stopped, is_dead};
use super::removed::{self, RemovedTables};
use super::robust::Robust;
use super::table::{Table, TablePath};
use super::{dying, fork, thread};
use crate::panics::runs_without_panic;

/// How long the lock thread pauses after a panic.
const PANIC_PAUSE: Duration = Duration::from_millis(10);

/// Returns this process as a member of the table at `location`, and joins the table if necessary. Returns `None`
/// while another process resets the table, or a removed table may still grant locks.
pub(crate) fn join(location: &TablePath) -> Result<Option<Arc<Process>>> {
    // A forked child uses the next mutex, because a thread of its parent may have held one at the fork.
    static JOINED: [Mutex<Vec<Weak<Process>>>; 8] = [const { Mutex::new(Vec::new()) }; 8];
    fork::start_counting();
    let mut joined = lock(&JOINED[fork::generation() as usize % JOINED.len()]);
    joined.retain(|process| process.strong_count() > 0);
    let known = joined.iter().filter_map(Weak::upgrade).find(|process| {
        process.is_this_process() && process.table.location == *location && !process.table.is_replaced()
    });
    if known.is_some() {
        return Ok(known);
    }
    let Some(table) = Table::open(location)? else { return Ok(None) };
    let Some(removed) = join_removed_tables(&table)? else { return Ok(None) };
    let new = start(Arc::new(table), removed)?;
    joined.push(Arc::downgrade(&new));
    Ok(Some(new))
}

/// Joins the tables that `table` has replaced. Returns `None` while one of them may still grant locks.
fn join_removed_tables(table: &Table) -> Result<Option<RemovedTables>> {
    // The search reads the descriptors of all processes, so it is made only until it has found nothing once.
    if table.header.has_all_holds.load(Ordering::SeqCst) == 1 {
        return Ok(Some(RemovedTables::default()));
    }
    let tables = removed::open_all(&table.location);
    if tables.iter().any(removed::may_still_grant) {
        return Ok(None);
    }
    let joined = tables.into_iter().map(|table| start(Arc::new(table), RemovedTables::default()));
    let removed = RemovedTables::new(joined.collect::<Result<_>>()?);
    if removed.with_holds().is_empty() {
        table.header.has_all_holds.store(1, Ordering::SeqCst);
    }
    Ok(Some(removed))
}

fn start(table: Arc<Table>, removed: RemovedTables) -> Result<Arc<Process>> {
    // The robust futex list is leaked, because the lock thread and the kernel use it until that thread ends.
    let robust: &'static Robust = Box::leak(Box::new(Robust::new()));
    let (sender, receiver) = mpsc::channel();
    let process_cell: Arc<OnceLock<Weak<Process>>> = Arc::default();
    let thread_table = table.clone();
    let thread_cell = process_cell.clone();
    let fail = |errno| failed("can't join the lock table", &table.location.path, errno);
    let spawned = std::thread::Builder::new().name("pilotman-os".into()).stack_size(256 * 1024).spawn(move || {
        logs::mark_library_thread();
        let tid = rustix::thread::gettid().as_raw_nonzero().get().unsigned_abs();
        let claimed = robust.register().and_then(|()| claim(&thread_table, robust, tid));
        let index = claimed.ok().flatten();
        // This can't fail, because `start` is waiting for the message.
        let _ = sender.send(claimed.map(|index| (tid, index)));
        if let Some(index) = index {
            // Restart after a panic, because all holds of this process would end with this thread. The pause avoids a
            // tight loop if the code panics repeatedly.
            while !runs_without_panic(|| thread::run(&thread_table, &thread_cell, index)) {
                std::thread::sleep(PANIC_PAUSE);
            }
        }
    });
    spawned.map_err(|error| fail(Errno::from_io_error(&error).unwrap_or(Errno::AGAIN)))?;
    let (tid, index) = match receiver.recv() {
        Ok(Ok((tid, Some(index)))) => (tid, index),
        Ok(Ok((_, None))) => {
            return Err(Error::rejected(format!(
                "the lock table {} is full: {MEMBERS} processes use it",
                table.location.path.display()
            ))
            .with_advice("run fewer processes, or spread them over several directories"));
        }
        Ok(Err(errno)) => return Err(fail(errno)),
        Err(_) => return Err(fail(Errno::AGAIN)),
    };
    let process = Arc::new(Process::new(table, robust, tid, index, removed));
    process_cell.get_or_init(|| Arc::downgrade(&process));
    process.wake(process.member());
    // Remove the entries of dead processes now. Otherwise they would pile up if nobody ever waits for a lock.
    if let Err(error) = process.sweep(ATTEMPT_TIMEOUT) {
        logs::debug!(%error, "can't remove the entries of dead processes yet");
    }
    Ok(process)
}

/// Claims a free member slot. Returns `None` if there is none.
fn claim(table: &Table, robust: &'static Robust, tid: u32) -> Result<Option<u32>, Errno> {
    for step in 0..2 * MEMBERS {
        let index = step % MEMBERS;
        let member = &table.members[index];
        let word = member.word.load(Ordering::SeqCst);
        // Only a member can sweep the table, so nobody else frees a slot if all members were killed.
        if step >= MEMBERS && is_dead(word) && has_stopped(member) {
            free_member(member, word);
        }
        let owner_tid = member.claimed.load(Ordering::SeqCst);
        // On the second pass, also reclaim slots whose processes died while joining or leaving.
        let is_abandoned = step >= MEMBERS && member.word.load(Ordering::SeqCst) == 0 && thread_is_gone(owner_tid);
        if (owner_tid == 0 || is_abandoned)
            && member.claimed.compare_exchange(owner_tid, tid, Ordering::SeqCst, Ordering::SeqCst).is_ok()
        {
            let pid = std::process::id();
            member.pid.store(pid, Ordering::SeqCst);
            member.start.store(dying::start_time_of(pid).unwrap_or(0), Ordering::SeqCst);
            member.user.store(rustix::process::geteuid().as_raw(), Ordering::SeqCst);
            member.generation.fetch_add(1, Ordering::SeqCst);
            robust.set_process_futex(&member.word);
            member.word.store(tid, Ordering::SeqCst);
            return Ok(Some(index as u32));
        }
    }
    Ok(None)
}

fn thread_is_gone(tid: u32) -> bool {
    let thread = i32::try_from(tid).ok().and_then(rustix::process::Pid::from_raw);
    thread.is_none_or(|thread| rustix::process::test_kill_process(thread) == Err(Errno::SRCH))
}
