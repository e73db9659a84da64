//! Threads that own mutexes and wait for them on behalf of the process.
//!
//! A mutex belongs to the thread that took it, but a guard may be dropped on any thread. So lock threads take and
//! release the mutexes. Each thread can wait for 63 lock objects at a time: Windows allows 64, and the thread's wake
//! event takes one slot. More threads are started if necessary.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Mutex};

use pilotman_core::backend::{AttemptId, BackendError};
use pilotman_core::unstable::lock;
use pilotman_core::{Error, Result};

use super::failure::failed;
use super::lock_thread_loop::{LockLoop, wait_object_count};
use super::object::{Class, MAX_WAIT_OBJECTS, Object};
use super::physical::Physical;
use super::security::Security;
use super::wait_result::Cell;

/// A lock thread and its queue of commands.
#[derive(Debug)]
pub(crate) struct LockThread {
    pub(super) wake_event: Object,
    pub(super) commands: Mutex<VecDeque<Command>>,
    /// The total number of kernel objects that this thread waits for.
    pub(super) load: AtomicUsize,
}

#[derive(Debug)]
pub(super) enum Command {
    Try(AttemptId, Arc<Physical>, Sender<Result<bool>>),
    Wait(AttemptId, Arc<Physical>, Arc<Cell>),
    /// Ends a hold or a wait. Replies whether there was a hold.
    Release(AttemptId, Sender<Result<bool>>),
    /// Counts the holders of a .NET-compatible object.
    Probe(Arc<Physical>, Sender<Result<u32>>),
    #[cfg(test)]
    Panic,
}

/// The lock threads of this process.
static LOCK_THREADS: Mutex<Vec<Arc<LockThread>>> = Mutex::new(Vec::new());

impl LockThread {
    /// Returns the thread that makes all non-waiting attempts.
    pub(crate) fn first() -> Result<Arc<Self>> {
        let mut lock_threads = lock(&LOCK_THREADS);
        match lock_threads.first() {
            Some(first) => Ok(first.clone()),
            None => Self::start(&mut lock_threads),
        }
    }

    /// Returns a thread with enough free wait slots for this lock, and reserves them.
    fn with_room(physical: &Physical) -> Result<Arc<Self>> {
        let needed = wait_object_count(physical) as usize;
        let mut lock_threads = lock(&LOCK_THREADS);
        let existing = lock_threads
            .iter()
            .find(|lock_thread| lock_thread.load.load(Ordering::SeqCst) + needed < MAX_WAIT_OBJECTS)
            .cloned();
        let lock_thread = match existing {
            Some(lock_thread) => lock_thread,
            None => Self::start(&mut lock_threads)?,
        };
        lock_thread.load.fetch_add(needed, Ordering::SeqCst);
        Ok(lock_thread)
    }

    pub(super) fn start(lock_threads: &mut Vec<Arc<Self>>) -> Result<Arc<Self>> {
        let wake_event = Object::open(Class::Event, None, &Security::PRIVATE)
            .map_err(|code| failed("can't create", "an unnamed event", code))?;
        let lock_thread = Arc::new(Self { wake_event, commands: Mutex::default(), load: AtomicUsize::new(0) });
        let for_thread = lock_thread.clone();
        std::thread::Builder::new()
            .name("pilotman-os".into())
            .spawn(move || LockLoop::new(for_thread).run())
            .map_err(|error| Error::unsent("can't start a lock thread").with_source(error))?;
        lock_threads.push(lock_thread.clone());
        Ok(lock_thread)
    }

    /// Sends a command without waiting for a reply.
    fn send(&self, command: Command) -> Result<()> {
        let mut commands = lock(&self.commands);
        commands.push_back(command);
        self.wake_event.release().map_err(|code| {
            // The thread has not seen the command, since the queue is still locked.
            commands.pop_back();
            failed("can't wake", "a lock thread", code)
        })
    }

    /// Sends a command and blocks until the thread replies.
    fn request<T>(&self, command: impl FnOnce(Sender<Result<T>>) -> Command) -> Result<T> {
        let (sender, receiver) = mpsc::channel();
        self.send(command(sender))?;
        receiver.recv().unwrap_or_else(|_| Err(Error::unavailable("the lock thread did not reply")))
    }

    pub(crate) fn attempt(&self, id: AttemptId, physical: &Arc<Physical>) -> Result<bool> {
        self.request(|reply| Command::Try(id, physical.clone(), reply))
    }

    /// Starts a wait on a thread that has room for it.
    pub(crate) fn wait(id: AttemptId, physical: &Arc<Physical>) -> Result<(Arc<Self>, Arc<Cell>)> {
        let lock_thread = Self::with_room(physical)?;
        let cell = Arc::<Cell>::default();
        match lock_thread.send(Command::Wait(id, physical.clone(), cell.clone())) {
            Ok(()) => Ok((lock_thread, cell)),
            Err(error) => {
                lock_thread.load.fetch_sub(wait_object_count(physical) as usize, Ordering::SeqCst);
                Err(error)
            }
        }
    }

    pub(crate) fn release(&self, id: AttemptId) -> Result<bool> {
        self.request(|reply| Command::Release(id, reply))
    }

    pub(crate) fn probe(&self, physical: &Arc<Physical>) -> Result<u32> {
        self.request(|reply| Command::Probe(physical.clone(), reply))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::OsOptions;
    use pilotman_core::{Name, Primitive, Target};
    use std::task::{Context, Waker};
    use std::time::{Duration, Instant};

    pub(in crate::windows) fn physical(label: &str) -> Arc<Physical> {
        let name = Name::new(format!("pilotman-test-keeper-{label}-{}", std::process::id())).unwrap();
        let target = Target { name, primitive: Primitive::Mutex };
        Arc::new(Physical::new(&OsOptions::new(), Arc::new(Security::PRIVATE), &target).unwrap())
    }

    fn begin_wait(lock_thread: &LockThread, number: u128, physical: &Arc<Physical>) -> Arc<Cell> {
        let cell = Arc::<Cell>::default();
        lock_thread.load.fetch_add(1, Ordering::SeqCst);
        lock_thread.send(Command::Wait(AttemptId(number), physical.clone(), cell.clone())).unwrap();
        cell
    }

    #[test]
    fn holds_and_waits_survive_a_panic() {
        let lock_thread = LockThread::start(&mut Vec::new()).unwrap();
        let one = physical("one");
        let other = physical("other");
        assert!(lock_thread.attempt(AttemptId(1), &one).unwrap());
        let cell = begin_wait(&lock_thread, 2, &one);
        lock_thread.send(Command::Panic).unwrap();
        // Commands after the panic are executed.
        assert!(lock_thread.attempt(AttemptId(3), &other).unwrap());
        assert!(cell.poll(&Context::from_waker(Waker::noop())).is_pending());
        let is_owned =
            |physical: &Physical| Object::open_existing(&physical.object_name(0)).unwrap().unwrap().is_owned().unwrap();
        assert!(is_owned(&one) && is_owned(&other), "the thread still owns them");
        assert!(lock_thread.release(AttemptId(1)).unwrap());
        let start = Instant::now();
        while cell.poll(&Context::from_waker(Waker::noop())).is_pending() {
            assert!(start.elapsed() < Duration::from_secs(60), "the waiter never gets the lock");
            std::thread::sleep(Duration::from_millis(5));
        }
        assert!(lock_thread.release(AttemptId(2)).unwrap() && lock_thread.release(AttemptId(3)).unwrap());
        assert!(!is_owned(&one) && !is_owned(&other));
        assert_eq!(lock_thread.load.load(Ordering::SeqCst), 0);
    }
}
