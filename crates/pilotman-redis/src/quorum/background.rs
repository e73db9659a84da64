//! Work that continues after the caller has its result, such as releasing a hold or copying it to more nodes. It runs
//! on the I/O thread.

use std::future::Future;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures_util::FutureExt;
use pilotman_core::backend::BoxFuture;
use pilotman_core::unstable::logs;
use pilotman_core::{Error, ErrorKind, Result, unstable};
use tokio::runtime::{EnterGuard, Handle};
use tokio::sync::{Notify, oneshot};

/// The number of running tasks beyond which deferred work is dropped.
const MAX_TASKS: usize = 4096;
/// How long deferred work waits, so that one wake-up serves a batch.
pub(super) const BATCH_DELAY: Duration = Duration::from_millis(10);

/// The background tasks of a quorum.
#[derive(Default)]
pub(super) struct Background {
    state: Arc<State>,
    runtime: OnceLock<Handle>,
}

#[derive(Default)]
struct State {
    count: AtomicUsize,
    idle: Notify,
    deferred: Mutex<Vec<BoxFuture<'static, ()>>>,
}

/// Keeps a task counted as running until this guard is dropped.
struct JobGuard(Arc<State>);

impl Drop for JobGuard {
    fn drop(&mut self) {
        if self.0.count.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.0.idle.notify_waiters();
        }
    }
}

impl State {
    /// Counts `work` as a task until it ends or is dropped.
    fn counted<F: Future<Output = ()>>(self: &Arc<Self>, work: F) -> impl Future<Output = ()> + use<F> {
        self.count.fetch_add(1, Ordering::AcqRel);
        let guard = JobGuard(self.clone());
        work.map(|()| drop(guard))
    }
}

impl Background {
    /// Spawns a task.
    pub(super) fn run(&self, work: impl Future<Output = ()> + Send + 'static) {
        // Remember the runtime of the first call. That call comes from the I/O thread, because other threads send
        // requests only after the I/O thread has checked the nodes.
        let Some(runtime) = self.runtime.get().cloned().or_else(|| Handle::try_current().ok()) else { return };
        self.runtime.get_or_init(|| runtime).spawn(self.state.counted(work));
    }

    /// Lets a caller's thread poll requests that need the runtime's timers, until the guard is dropped.
    pub(super) fn enter_runtime(&self) -> Option<EnterGuard<'_>> {
        self.runtime.get().map(Handle::enter)
    }

    /// Spawns a task and waits for its result. The task continues if this future is dropped.
    pub(super) async fn run_and_wait<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let (sender, receiver) = oneshot::channel();
        self.run(async move {
            // The caller may have stopped waiting.
            let _ = sender.send(work.await);
        });
        receiver
            .await
            .unwrap_or_else(|_| Err(Error::new(ErrorKind::Closed, "the runtime of the connections has ended")))
    }

    /// Polls `work` once, so that it sends its request from this thread, and defers the rest.
    pub(super) fn start(&self, work: impl Future<Output = ()> + Send + 'static) {
        let mut work: BoxFuture<'static, ()> = Box::pin(work);
        if tokio::task::unconstrained(&mut work).now_or_never().is_none() {
            self.defer(work);
        }
    }

    /// Runs `work` in a batch after [`BATCH_DELAY`]. If [`MAX_TASKS`] tasks are running by then, the work is dropped,
    /// and its keys are left to expire.
    pub(super) fn defer(&self, work: BoxFuture<'static, ()>) {
        let mut deferred = unstable::lock(&self.state.deferred);
        deferred.push(work);
        let is_first = deferred.len() == 1;
        drop(deferred);
        if is_first {
            let state = self.state.clone();
            self.run(async move {
                tokio::time::sleep(BATCH_DELAY).await;
                let due = std::mem::take(&mut *unstable::lock(&state.deferred));
                // Dropping the work any earlier would cancel its unsent requests, even those to healthy nodes.
                if state.count.load(Ordering::Acquire) >= MAX_TASKS {
                    logs::debug!(lock.backend = "redlock", "too many background jobs; releases are not retried");
                    return;
                }
                for mut work in due {
                    // Nearly all tasks have their replies by now, and finish without a task of their own.
                    if tokio::task::unconstrained(&mut work).now_or_never().is_none() {
                        tokio::spawn(state.counted(work));
                    }
                }
            });
        }
    }

    /// Waits until no task runs.
    pub(super) async fn idle(&self) {
        loop {
            let idle = self.state.idle.notified();
            let mut idle = std::pin::pin!(idle);
            idle.as_mut().enable();
            if self.state.count.load(Ordering::Acquire) == 0 {
                return;
            }
            idle.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn excess_work_is_dropped_only_after_the_delay() {
        let background = Background::default();
        for _ in 0..MAX_TASKS {
            background.run(std::future::pending());
        }
        // Dropping `request` closes `reply`.
        let (mut reply, request) = oneshot::channel::<()>();
        background.start(request.map(drop));
        assert!(!reply.is_closed(), "the request was cancelled before it could be sent");
        tokio::time::timeout(Duration::from_secs(30), reply.closed()).await.unwrap();
    }
}
