//! Makes a normal exit of the process wait for the releases that have started.
//!
//! Each such release keeps an [`ExitDelay`]. A handler that the C library calls at the exit blocks until the I/O thread
//! has seen them end. It closes nothing, so threads that are still running get no errors.

use std::collections::BTreeMap;
use std::ffi::c_int;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, Weak};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::backend::OPERATION_LIMIT;
use crate::calls::deadlines::Timed;
use crate::engine::Engine;
use crate::engine::hold::unlogged;
use crate::engine::route::io::{self, IoThread};
use crate::logs;
use crate::sync::lock;

/// How long the exit waits for the oldest release of all engines.
const EXIT_TIMEOUT: Duration = OPERATION_LIMIT;
/// The time that the I/O thread gets to report a timeout.
const REPORT_TIMEOUT: Duration = Duration::from_millis(100);
/// The longest chain of delays in which each starts the next: a hand-off that finds its waiter gone, the release, and
/// the release on a quorum's slower nodes.
const MAX_STEPS: usize = 3;
/// How long a reply can wait for its caller before the I/O thread takes the request over.
const STALL_INTERVAL: Duration = Duration::from_millis(20);

/// The delays of all engines on the I/O thread.
#[derive(Default)]
pub(crate) struct ExitDelays {
    state: Mutex<State>,
    ended: Notify,
}

#[derive(Default)]
struct State {
    next_id: u64,
    engines: BTreeMap<u64, Weak<Engine>>,
}

/// Delays a normal exit of the process until it is dropped.
pub(crate) struct ExitDelay {
    thread: Arc<IoThread>,
    id: u64,
    generation: u32,
}

impl Drop for ExitDelay {
    fn drop(&mut self) {
        // In a forked child, a thread of the parent may have held the mutex.
        if self.generation == crate::fork::generation() {
            let delays = &self.thread.exit_delays;
            lock(&delays.state).engines.remove(&self.id);
            delays.ended.notify_one();
        }
    }
}

impl Engine {
    /// Delays the exit for a release. Returns `None` on the user's runtime, which has stopped by then.
    pub(crate) fn delay_exit(self: &Arc<Self>) -> Option<ExitDelay> {
        let thread = self.io_thread()?;
        let mut state = lock(&thread.exit_delays.state);
        let id = state.next_id;
        state.next_id += 1;
        state.engines.insert(id, Arc::downgrade(self));
        drop(state);
        Some(ExitDelay { thread, id, generation: self.generation })
    }

    /// Delays the exit for work that continues an earlier attempt or release, unless `close` has given up on those.
    pub(crate) fn delay_exit_for_cleanup(self: &Arc<Self>) -> Option<ExitDelay> {
        // Check last, so that a concurrent `give_up` either sees the delay or is seen.
        self.delay_exit().filter(|_| !self.has_given_up.load(Ordering::Acquire))
    }

    /// Lets the process exit without waiting for the work that is pending now.
    pub(crate) fn give_up(&self) {
        self.has_given_up.store(true, Ordering::Release);
        if let Some(thread) = io::started_thread() {
            lock(&thread.exit_delays.state).engines.retain(|_, engine| !std::ptr::eq(engine.as_ptr(), self));
            thread.exit_delays.ended.notify_one();
        }
    }

    fn io_thread(&self) -> Option<Arc<IoThread>> {
        if self.runtime.is_some() || self.is_forked() { None } else { io::started_thread() }
    }
}

impl ExitDelays {
    /// Waits for the current delays, and for those that they lead to. A busy program never has none at all, because its
    /// threads keep running during the exit. Calls `on_progress` when the oldest delay has ended, and returns `false`
    /// if that takes too long.
    async fn wait(&self, on_progress: impl Fn()) -> bool {
        let mut progress_at = Instant::now();
        for _ in 0..MAX_STEPS {
            let end = lock(&self.state).next_id;
            while let Some(oldest) = self.oldest().filter(|id| *id < end) {
                if timeout(STALL_INTERVAL, self.ended.notified()).await.is_err() {
                    self.take_over_stalled_requests();
                }
                if self.oldest() != Some(oldest) {
                    progress_at = Instant::now();
                    on_progress();
                } else if progress_at.elapsed() >= EXIT_TIMEOUT - REPORT_TIMEOUT {
                    return false;
                }
            }
        }
        true
    }

    fn oldest(&self) -> Option<u64> {
        lock(&self.state).engines.keys().next().copied()
    }

    /// Moves releases to the background if their callers no longer poll them: the exit may be blocking their runtime.
    fn take_over_stalled_requests(&self) {
        let mut engines: Vec<_> = lock(&self.state).engines.values().filter_map(Weak::upgrade).collect();
        engines.sort_unstable_by_key(Arc::as_ptr);
        engines.dedup_by_key(|engine| Arc::as_ptr(engine));
        engines.iter().flat_map(|engine| engine.request_deadlines.stalled()).for_each(Timed::expire);
    }
}

/// Installs the exit handler, once. A forked child inherits it.
pub(crate) fn install_handler() {
    // SAFETY: this is the signature in standard C. The C library keeps the pointer only while this code is loaded.
    #[allow(unsafe_code)]
    unsafe extern "C" {
        safe fn atexit(handler: extern "C" fn()) -> c_int;
    }
    static IS_INSTALLED: AtomicBool = AtomicBool::new(false);
    if !IS_INSTALLED.swap(true, Ordering::Relaxed) && atexit(wait_at_exit) != 0 {
        logs::warn!("can't install the exit handler; call close before the program ends");
    }
}

/// The exiting thread's thread-local values are already destroyed, and a panic would abort the process. So this
/// function only blocks, and leaves everything that could log or call a backend to other threads.
extern "C" fn wait_at_exit() {
    wait_for_releases();
    // A release can find a loss.
    unlogged::wait_at_exit();
}

fn wait_for_releases() {
    let Some(thread) = io::other_live_thread() else { return };
    // Whether the wait is over, and whether it has made progress.
    let done = Arc::new((Mutex::new((false, false)), Condvar::new()));
    let task_thread = thread.clone();
    let task_done = done.clone();
    // A dropped acquire has only woken its task so far. That task must run first, because it starts the release.
    thread.spawn_behind_woken_tasks(async move {
        let delays = &task_thread.exit_delays;
        if !delays.wait(|| lock(&task_done.0).1 = true).await {
            let pending = lock(&delays.state).engines.len();
            logs::warn!(
                pending,
                "exiting before all locks were released; the rest will end with their leases or sessions"
            );
        }
        lock(&task_done.0).0 = true;
        task_done.1.notify_one();
    });
    while let Ok((mut state, _)) = done.1.wait_timeout_while(lock(&done.0), EXIT_TIMEOUT, |(is_done, _)| !*is_done)
        && !state.0
        && std::mem::take(&mut state.1)
    {}
}
