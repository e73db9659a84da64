//! A simulated process: the program's tasks, the engine's I/O thread, and the clock's thread.
//!
//! The engine spawns its tasks on a Tokio runtime, so each process has one, without timers or sockets. It runs only in
//! the steps that the seed gives it, and in its own order, as on the real I/O thread. The seed orders everything else.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use pilotman_core::backend::BoxFuture;
use tokio::runtime::{Builder, Handle, Runtime, RuntimeMetrics};

use crate::world::{Action, Mailbox, World};

/// The bits of [`Process::ready`] above those of the program's tasks.
const ENGINE: u32 = 61;
const ALARMS: u32 = 62;
const MESSAGES: u32 = 63;

pub(crate) struct Process {
    tasks: Vec<Option<(BoxFuture<'static, ()>, Waker)>>,
    /// One bit for each task that has been woken.
    woken: Arc<AtomicU64>,
    pub(crate) alarms: VecDeque<Waker>,
    pub(crate) messages: VecDeque<Action>,
    runtime: Runtime,
    metrics: RuntimeMetrics,
    /// Receives a value when the runtime has nothing left to run.
    idle: Arc<Mailbox<()>>,
    /// Whether the runtime's last step ended before it was idle.
    is_engine_interrupted: bool,
    /// Until this time, nothing runs.
    pub(crate) paused_until: Duration,
    /// Until this time, the program's tasks don't run, as if its runtime were blocked.
    pub(crate) blocked_until: Duration,
}

struct TaskWaker(Arc<AtomicU64>, usize);

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.0.fetch_or(1 << self.1, Relaxed);
    }
}

impl Process {
    pub(crate) fn new(world: &World) -> Self {
        let idle = Mailbox::new();
        let on_idle = idle.clone();
        let runtime = Builder::new_current_thread()
            .event_interval(1)
            .global_queue_interval(world.pick(&[1, 2, 3, 31]))
            .on_thread_park(move || on_idle.put(()))
            .build()
            .expect("a runtime without drivers needs no resources");
        Self {
            tasks: Vec::new(),
            woken: Arc::default(),
            alarms: VecDeque::new(),
            messages: VecDeque::new(),
            metrics: runtime.metrics(),
            runtime,
            idle,
            is_engine_interrupted: false,
            paused_until: Duration::ZERO,
            blocked_until: Duration::ZERO,
        }
    }

    pub(crate) fn handle(&self) -> Handle {
        self.runtime.handle().clone()
    }

    pub(crate) fn spawn(&mut self, task: BoxFuture<'static, ()>) {
        assert!(self.tasks.len() < ENGINE as usize, "too many tasks in one process");
        let waker = Waker::from(Arc::new(TaskWaker(self.woken.clone(), self.tasks.len())));
        waker.wake_by_ref();
        self.tasks.push(Some((task, waker)));
    }

    pub(crate) fn drop_tasks(&mut self) {
        self.tasks.fill_with(|| None);
    }

    pub(crate) fn has_tasks(&self) -> bool {
        self.tasks.iter().any(Option::is_some)
    }

    /// Returns one bit for each part of the process that can take a step.
    pub(crate) fn ready(&self, now: Duration) -> u64 {
        if now < self.paused_until {
            return 0;
        }
        let tasks = if now < self.blocked_until { 0 } else { self.woken.load(Relaxed) };
        tasks
            | u64::from(self.is_engine_interrupted || self.metrics.global_queue_depth() > 0) << ENGINE
            | u64::from(!self.alarms.is_empty()) << ALARMS
            | u64::from(!self.messages.is_empty()) << MESSAGES
    }

    /// Lets one of the parts in `ready` take a step.
    pub(crate) fn step(&mut self, mut ready: u64, world: &World) {
        for _ in 0..world.below(ready.count_ones().into()) {
            ready &= ready - 1;
        }
        match ready.trailing_zeros() {
            ENGINE if world.chance(30) => self.run_one_engine_task(),
            ENGINE => self.run_engine_until_idle(),
            ALARMS => self.alarms.pop_front().into_iter().for_each(Waker::wake),
            MESSAGES => self.messages.pop_front().into_iter().for_each(|deliver| deliver()),
            index => {
                self.woken.fetch_and(!(1 << index), Relaxed);
                let entry = &mut self.tasks[index as usize];
                entry.take_if(|(task, waker)| task.as_mut().poll(&mut Context::from_waker(waker)).is_ready());
            }
        }
    }

    fn run_one_engine_task(&mut self) {
        // With an event interval of one, the runtime runs one task between two polls of this future.
        let mut has_yielded = false;
        self.runtime.block_on(poll_fn(|cx| {
            if std::mem::replace(&mut has_yielded, true) {
                return Poll::Ready(());
            }
            cx.waker().wake_by_ref();
            Poll::Pending
        }));
        self.is_engine_interrupted = true;
    }

    fn run_engine_until_idle(&mut self) {
        self.idle.clear();
        self.runtime.block_on(self.idle.take());
        self.is_engine_interrupted = false;
    }
}
