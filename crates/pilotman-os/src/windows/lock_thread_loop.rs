//! The loop of a *lock thread*, which takes, waits for and releases kernel objects on behalf of other threads.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use pilotman_core::backend::{AttemptId, BackendError, Effect};
use pilotman_core::unstable::lock;
use pilotman_core::{Error, Result};

use super::failure::failed;
use super::lock_thread::{Command, LockThread};
use super::object::{self, Class, MAX_WAIT_OBJECTS, Object, Waited};
use super::physical::{Layout, Physical};
use super::wait_result::Cell;
use crate::panics::runs_without_panic;

/// How many permits of a semaphore are waited for at once. The others are scanned once per [`RESCAN_INTERVAL`].
const MAX_WAITED_PERMITS: u32 = 32;
const RESCAN_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum number of permits that one attempt tries to take.
pub(super) const MAX_TRIED_PERMITS: u32 = 4096;
/// How long a thread pauses after a panic.
const PANIC_PAUSE: Duration = Duration::from_millis(10);
/// How often waiters close and reopen .NET-compatible objects, as .NET does: a dead holder's lock is freed only when no
/// process has the object open. All processes reopen together, at wall-clock multiples of this interval.
const REOPEN_INTERVAL: Duration = Duration::from_secs(2);
/// How long the objects stay closed.
const REOPEN_PAUSE: Duration = Duration::from_millis(10);

/// Returns the number of objects that a wait needs.
pub(super) fn wait_object_count(physical: &Physical) -> u32 {
    physical.count().min(MAX_WAITED_PERMITS)
}

/// The state of a lock thread's loop.
pub(super) struct LockLoop {
    lock_thread: Arc<LockThread>,
    holds: HashMap<AttemptId, Hold>,
    /// The pending waits, in order of arrival, except that `refresh` moves a wait to the end after checking it.
    waits: Vec<Waiting>,
    /// The names of the mutexes that this thread owns. Windows mutexes are recursive, so attempts must skip these.
    owned: HashSet<String>,
    random_state: u64,
}

struct Hold {
    object: Arc<Object>,
    name: String,
}

struct Waiting {
    id: AttemptId,
    physical: Arc<Physical>,
    cell: Arc<Cell>,
    /// The objects to wait for, each with the index of its permit.
    objects: Vec<(u32, Arc<Object>)>,
    /// When to scan the permits that are not in `objects`, or to reopen the objects.
    next_check: Option<Instant>,
    lock_thread: Arc<LockThread>,
}

impl Waiting {
    /// Ends the wait with this result.
    fn end(self, result: Result<()>) {
        self.cell.complete(result);
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.lock_thread.load.fetch_sub(wait_object_count(&self.physical) as usize, Ordering::SeqCst);
        // Keeps the waiter from hanging after a panic. Has no effect if the wait has already ended.
        self.cell.complete(Err(Error::rejected("a panic ended the wait")));
    }
}

impl LockLoop {
    pub(super) fn new(lock_thread: Arc<LockThread>) -> Self {
        let random_state = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() as u64 | 1;
        Self { lock_thread, holds: HashMap::new(), waits: Vec::new(), owned: HashSet::new(), random_state }
    }

    pub(super) fn run(mut self) {
        loop {
            // If this thread ended, Windows would abandon its mutexes, and others could take them.
            if !runs_without_panic(|| self.run_once()) {
                std::thread::sleep(PANIC_PAUSE);
            }
        }
    }

    fn run_once(&mut self) {
        // Take one command at a time, so that a panic doesn't lose the others. Take only those that are queued now, so
        // that commands can't starve the waits. A later command sets `wake_event`, so it is not missed.
        let queued = lock(&self.lock_thread.commands).len();
        for _ in 0..queued {
            let Some(command) = self.next_command() else { break };
            self.execute(command);
        }
        self.refresh();
        self.sleep();
    }

    fn next_command(&self) -> Option<Command> {
        lock(&self.lock_thread.commands).pop_front()
    }

    fn execute(&mut self, command: Command) {
        match command {
            // Ignore a failure to send a reply. If the attempt got the lock, a later `Release` with its id frees it.
            Command::Try(id, physical, reply) => drop(reply.send(self.attempt(id, &physical))),
            Command::Wait(id, physical, cell) => self.start_wait(id, physical, cell),
            Command::Release(id, reply) => drop(reply.send(self.release(id))),
            Command::Probe(physical, reply) => drop(reply.send(probe(&physical))),
            #[cfg(test)]
            Command::Panic => std::panic::resume_unwind(Box::new("on purpose")),
        }
    }

    fn attempt(&mut self, id: AttemptId, physical: &Physical) -> Result<bool> {
        if self.holds.contains_key(&id) {
            return Ok(true);
        }
        let count = physical.count();
        // Starting at a random permit finds a free one quickly when most are free.
        let first = if count > 1 { self.random(count) } else { 0 };
        let name = physical.object_name(first);
        if !self.owned.contains(&name) {
            let object = physical.open(first)?;
            if object.try_take().map_err(|code| failed("can't take", &name, code))? {
                self.hold(id, object, name);
                return Ok(true);
            }
        }
        self.search(id, physical, first, 1)
    }

    /// Takes any free permit, scanning from index `first + skip` and wrapping around. Each system call tries up to
    /// [`MAX_WAIT_OBJECTS`] permits.
    fn search(&mut self, id: AttemptId, physical: &Physical, first: u32, skip: u32) -> Result<bool> {
        let count = physical.count();
        let mut steps = skip..count.min(MAX_TRIED_PERMITS);
        loop {
            let mut batch = Vec::new();
            for step in steps.by_ref() {
                let index = nth(first, step, count);
                let name = physical.object_name(index);
                // Skip mutexes that this thread owns, because Windows mutexes are recursive.
                if !self.owned.contains(&name) {
                    batch.push((name, physical.open(index)?));
                    if batch.len() == MAX_WAIT_OBJECTS {
                        break;
                    }
                }
            }
            if batch.is_empty() {
                return Ok(false);
            }
            let objects: Vec<&Object> = batch.iter().map(|(_, object)| &**object).collect();
            let waited = object::wait(&objects, Some(Duration::ZERO));
            match waited.map_err(|code| failed("can't take one of", &physical.display_name(), code))? {
                Waited::Taken(index) => {
                    let (name, object) = batch.swap_remove(index);
                    self.hold(id, object, name);
                    return Ok(true);
                }
                Waited::TimedOut => {}
            }
        }
    }

    fn hold(&mut self, id: AttemptId, object: Arc<Object>, name: String) {
        if object.class() == Class::Mutex {
            self.owned.insert(name.clone());
        }
        self.holds.insert(id, Hold { object, name });
    }

    fn start_wait(&mut self, id: AttemptId, physical: Arc<Physical>, cell: Arc<Cell>) {
        let lock_thread = self.lock_thread.clone();
        let mut waiting = Waiting { id, physical, cell, objects: Vec::new(), next_check: None, lock_thread };
        match self.open_objects(&mut waiting) {
            Ok(()) => self.waits.push(waiting),
            Err(error) => waiting.end(Err(error)),
        }
    }

    /// Opens the objects to wait for.
    fn open_objects(&mut self, waiting: &mut Waiting) -> Result<()> {
        let physical = waiting.physical.clone();
        let count = physical.count();
        let has_many_permits = count > MAX_WAITED_PERMITS;
        let first = if has_many_permits { self.random(count) } else { 0 };
        waiting.objects.clear();
        for step in 0..wait_object_count(&physical) {
            let index = nth(first, step, count);
            waiting.objects.push((index, physical.open(index)?));
        }
        waiting.next_check = match physical.layout {
            Layout::Event | Layout::Semaphore(_) => Some(Instant::now() + until_reopen()),
            _ if has_many_permits => Some(Instant::now() + RESCAN_INTERVAL),
            _ => None,
        };
        Ok(())
    }

    fn release(&mut self, id: AttemptId) -> Result<bool> {
        if let Some(index) = self.waits.iter().position(|waiting| waiting.id == id) {
            self.waits.remove(index).end(Err(Error::rejected("the wait was abandoned")));
            return Ok(false);
        }
        let Some(hold) = self.holds.remove(&id) else { return Ok(false) };
        self.owned.remove(&hold.name);
        hold.object.release().map_err(|code| failed("can't release", &hold.name, code).with_effect(Effect::Unknown))?;
        Ok(true)
    }

    /// For each wait whose `next_check` is due, scans for a free permit or reopens its objects.
    fn refresh(&mut self) {
        let now = Instant::now();
        let (due, rest): (Vec<_>, Vec<_>) = std::mem::take(&mut self.waits)
            .into_iter()
            .partition(|waiting| waiting.next_check.is_some_and(|next_check| next_check <= now));
        self.waits = rest;
        if due.is_empty() {
            return;
        }
        let mut due = due;
        if due.iter().any(|waiting| matches!(waiting.physical.layout, Layout::Event | Layout::Semaphore(_))) {
            for waiting in &mut due {
                waiting.objects.clear();
            }
            std::thread::sleep(REOPEN_PAUSE);
        }
        for mut waiting in due {
            let found = match waiting.physical.layout {
                Layout::Permits(permits) => {
                    let first = self.random(permits);
                    self.search(waiting.id, &waiting.physical, first, 0)
                }
                _ => Ok(false),
            };
            match found {
                Ok(true) => waiting.end(Ok(())),
                Ok(false) => match self.open_objects(&mut waiting) {
                    Ok(()) => self.waits.push(waiting),
                    Err(error) => waiting.end(Err(error)),
                },
                Err(error) => waiting.end(Err(error)),
            }
        }
    }

    /// Blocks until a wait gets an object, a command arrives, or a wait's `next_check` is due.
    fn sleep(&mut self) {
        let lock_thread = self.lock_thread.clone();
        let mut objects: Vec<&Object> = vec![&lock_thread.wake_event];
        // For each object: the index of its wait, and its index within that wait.
        let mut origins = vec![(0, 0)];
        let mut names = HashSet::new();
        for (wait_index, waiting) in self.waits.iter().enumerate() {
            for (object_index, (index, object)) in waiting.objects.iter().enumerate() {
                if object.class() == Class::Mutex {
                    // Skip mutexes that this thread owns, since they would be taken again at once. Add each mutex only
                    // once, even if several waits want it, so that it is not taken twice.
                    let name = waiting.physical.object_name(*index);
                    if self.owned.contains(&name) || !names.insert(name) {
                        continue;
                    }
                }
                if objects.len() < MAX_WAIT_OBJECTS {
                    objects.push(object);
                    origins.push((wait_index, object_index));
                }
            }
        }
        let limit = self.waits.iter().filter_map(|waiting| waiting.next_check).min();
        let limit =
            limit.map(|next_check| next_check.saturating_duration_since(Instant::now()) + Duration::from_millis(1));
        match object::wait(&objects, limit) {
            Ok(Waited::TimedOut | Waited::Taken(0)) => {}
            Ok(Waited::Taken(index)) => {
                let (wait_index, object_index) = origins[index];
                let mut waiting = self.waits.remove(wait_index);
                let (index, object) = waiting.objects.swap_remove(object_index);
                let name = waiting.physical.object_name(index);
                self.hold(waiting.id, object, name);
                waiting.end(Ok(()));
            }
            Err(code) => {
                for waiting in std::mem::take(&mut self.waits) {
                    let error = failed("can't wait for", &waiting.physical.display_name(), code);
                    waiting.end(Err(error));
                }
            }
        }
    }

    /// Returns a weak random number below `limit`, to choose where a search starts.
    fn random(&mut self, limit: u32) -> u32 {
        self.random_state ^= self.random_state << 13;
        self.random_state ^= self.random_state >> 7;
        self.random_state ^= self.random_state << 17;
        (self.random_state % u64::from(limit)) as u32
    }
}

/// Returns the index of the permit `step` places after `first`, wrapping around at `count`.
fn nth(first: u32, step: u32, count: u32) -> u32 {
    ((u64::from(first) + u64::from(step)) % u64::from(count)) as u32
}

/// Returns the number of holders of a .NET-compatible object. Takes the object for an instant if it is free.
fn probe(physical: &Physical) -> Result<u32> {
    let fail = |code| failed("can't probe", &physical.name, code);
    let object = physical.open(0)?;
    let was_free = object.try_take().map_err(fail)?;
    match object.class() {
        Class::Semaphore(permits) => {
            let free_permits = if was_free { object.release_permit().map_err(fail)? + 1 } else { 0 };
            Ok(u32::try_from(permits - free_permits).unwrap_or(0))
        }
        _ if was_free => object.release().map(|()| 0).map_err(fail),
        _ => Ok(1),
    }
}

/// Returns the time until the next wall-clock multiple of [`REOPEN_INTERVAL`].
fn until_reopen() -> Duration {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let interval = REOPEN_INTERVAL.as_millis();
    Duration::from_millis(u64::try_from(interval - now.as_millis() % interval).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::windows::lock_thread::tests::physical;
    use std::task::{Context, Poll, Waker};

    #[test]
    fn dropped_wait_ends_with_error() {
        let lock_thread = LockThread::start(&mut Vec::new()).unwrap();
        let cell = Arc::<Cell>::default();
        lock_thread.load.fetch_add(1, Ordering::SeqCst);
        let lost = Waiting {
            id: AttemptId(1),
            physical: physical("lost"),
            cell: cell.clone(),
            objects: Vec::new(),
            next_check: None,
            lock_thread: lock_thread.clone(),
        };
        assert!(cell.poll(&Context::from_waker(Waker::noop())).is_pending());
        drop(lost);
        assert!(matches!(cell.poll(&Context::from_waker(Waker::noop())), Poll::Ready(Err(_))));
        assert_eq!(lock_thread.load.load(Ordering::SeqCst), 0);
    }
}
