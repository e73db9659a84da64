//! Checks the local queue under every interleaving of holders, waiters that cancel, and the acquire task.
//!
//! The queue is compiled from the engine's source. The model supplies the rest: a backend with one lock, an acquire
//! task, waiters that may cancel, and holders that hand off or release.

// The model uses only part of the queue's API.
#[allow(dead_code, unreachable_pub)]
#[path = "../../../crates/pilotman-core/src/engine/queue.rs"]
mod queue;

use loom::sync::atomic::{AtomicUsize, Ordering};
use loom::sync::{Arc, Condvar, Mutex};
use loom::thread;

use queue::{Queue, TaskAction};

/// Tells a waiter that it has been given the hold.
type Signal = Arc<(Mutex<State>, Condvar)>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    Waiting,
    Granted,
    Cancelled,
}

struct Model {
    queue: Mutex<Queue<Signal>>,
    /// Whether the backend's lock is held. `freed` signals its release.
    taken: Mutex<bool>,
    freed: Condvar,
    /// The number of holders inside the protected section.
    inside: AtomicUsize,
    served: AtomicUsize,
    acquire_tasks: AtomicUsize,
}

impl Model {
    /// Creates a model in which another process holds the lock.
    fn new() -> Arc<Self> {
        Arc::new(Self {
            queue: Mutex::new(Queue::new(Some(1), true)),
            taken: Mutex::new(true),
            freed: Condvar::new(),
            inside: AtomicUsize::new(0),
            served: AtomicUsize::new(0),
            acquire_tasks: AtomicUsize::new(0),
        })
    }

    /// Tries once to take the backend's lock, and returns whether that succeeded.
    fn take(&self) -> bool {
        !std::mem::replace(&mut *self.taken.lock().unwrap(), true)
    }

    fn wait_and_take(&self) {
        let mut taken = self.taken.lock().unwrap();
        while *taken {
            taken = self.freed.wait(taken).unwrap();
        }
        *taken = true;
    }

    fn free(&self) {
        assert!(std::mem::replace(&mut *self.taken.lock().unwrap(), false), "released a lock that was not held");
        self.freed.notify_all();
    }

    /// Runs the protected section.
    fn work(&self) {
        assert_eq!(self.inside.fetch_add(1, Ordering::SeqCst), 0, "two holders at once");
        self.served.fetch_add(1, Ordering::SeqCst);
        self.inside.fetch_sub(1, Ordering::SeqCst);
    }

    /// Releases a hold to the next local waiter, or to the backend.
    fn release(&self) {
        loop {
            let next = self.queue.lock().unwrap().hand_off();
            let Some((_, signal)) = next else {
                self.free();
                let task = self.queue.lock().unwrap().returned();
                return self.start_task_if_needed(task);
            };
            if self.give(&signal) {
                return;
            }
        }
    }

    /// Hands a hold to a waiter. Returns `false` if the waiter has cancelled.
    fn give(&self, signal: &Signal) -> bool {
        let mut state = signal.0.lock().unwrap();
        let is_waiting = *state == State::Waiting;
        if is_waiting {
            *state = State::Granted;
            signal.1.notify_one();
        }
        is_waiting
    }

    fn start_task_if_needed(&self, task: TaskAction) {
        if task == TaskAction::Start {
            self.run_acquire_task();
        }
    }

    /// The acquire task. In the engine it is a task of its own; here it runs on the thread that starts it.
    fn run_acquire_task(&self) {
        assert_eq!(self.acquire_tasks.fetch_add(1, Ordering::SeqCst), 0, "two acquire tasks at once");
        loop {
            // Once the queue no longer needs this task, a new task can start. So decrement `acquire_tasks` under the
            // queue's mutex. Otherwise, the new task could find this one still counted.
            let is_needed = {
                let mut queue = self.queue.lock().unwrap();
                let is_needed = queue.needs_task();
                if !is_needed {
                    self.acquire_tasks.fetch_sub(1, Ordering::SeqCst);
                }
                is_needed
            };
            if !is_needed {
                return;
            }
            self.wait_and_take();
            let waiter = self.queue.lock().unwrap().grant();
            if !waiter.is_some_and(|signal| self.give(&signal)) {
                self.acquire_tasks.fetch_sub(1, Ordering::SeqCst);
                self.release_unwanted();
                self.acquire_tasks.fetch_add(1, Ordering::SeqCst);
            }
        }
    }

    /// Releases a grant whose waiter has cancelled. The caller is the acquire task, so the queue must not ask for a
    /// new task.
    fn release_unwanted(&self) {
        loop {
            let next = self.queue.lock().unwrap().hand_off();
            match next {
                Some((_, signal)) if self.give(&signal) => return,
                Some(_) => {}
                None => {
                    self.free();
                    let task = self.queue.lock().unwrap().returned();
                    assert_eq!(task, TaskAction::None, "a second task was started");
                    return;
                }
            }
        }
    }

    /// Tries once and then waits. Unless `keeps_waiting` is set, cancels the wait at once.
    fn acquire(&self, keeps_waiting: bool) {
        let reserved = self.queue.lock().unwrap().reserve();
        if reserved.is_some() {
            if self.take() {
                self.work();
                return self.release();
            }
            let task = self.queue.lock().unwrap().unreserve();
            self.start_task_if_needed(task);
        }
        let signal: Signal = Arc::new((Mutex::new(State::Waiting), Condvar::new()));
        let (ticket, task) = match reserved {
            Some(ticket) => (ticket, self.queue.lock().unwrap().put_back((ticket, signal.clone()))),
            None => self.queue.lock().unwrap().push(signal.clone()),
        };
        self.start_task_if_needed(task);
        if !keeps_waiting {
            let cancelled = self.queue.lock().unwrap().cancel(ticket).is_some();
            let was_granted = {
                let mut state = signal.0.lock().unwrap();
                let was_granted = *state == State::Granted;
                *state = State::Cancelled;
                was_granted
            };
            assert!(!(cancelled && was_granted), "a waiter that was taken out of the queue was served");
            if was_granted {
                self.release();
            }
            return;
        }
        let mut state = signal.0.lock().unwrap();
        while *state != State::Granted {
            state = signal.1.wait(state).unwrap();
        }
        drop(state);
        self.work();
        self.release();
    }

    fn assert_idle(&self) {
        let queue = self.queue.lock().unwrap();
        assert_eq!((queue.len(), queue.hold_count()), (0, 0));
        assert!(!*self.taken.lock().unwrap(), "a hold was left behind");
        assert_eq!(self.acquire_tasks.load(Ordering::SeqCst), 0);
    }
}

/// Runs a thread for each element of `callers`. The thread keeps waiting if its element is `true`, and cancels
/// otherwise. At least `min_served` threads must get the lock.
fn explore(callers: &'static [bool], min_served: usize, preemptions: usize) {
    let mut model = loom::model::Builder::new();
    model.preemption_bound = Some(preemptions);
    model.check(move || {
        let model = Model::new();
        let threads: Vec<_> = callers
            .iter()
            .map(|&keeps_waiting| {
                let model = model.clone();
                thread::spawn(move || model.acquire(keeps_waiting))
            })
            .collect();
        // The other process releases at some point.
        model.free();
        for thread in threads {
            thread.join().unwrap();
        }
        model.assert_idle();
        assert!(model.served.load(Ordering::SeqCst) >= min_served);
    });
}

#[test]
fn all_waiters_are_served_if_none_cancels() {
    explore(&[true, true], 2, 3);
}

#[test]
fn cancelled_waiter_leaves_nothing_behind() {
    explore(&[true, false], 1, 3);
}

#[test]
fn two_waiters_are_served_when_a_third_cancels() {
    explore(&[true, false, true], 2, 2);
}
