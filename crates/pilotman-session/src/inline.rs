//! Lets a caller run a session's task on the caller's thread until the statement is sent.
//!
//! Waking the I/O thread takes about as long as the server needs for the statement. The task still belongs to its
//! runtime: the answer, the heartbeat and every other event wake it there. So a caller that blocks or exits after
//! [`run_inline`] does not put any hold in danger.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use pilotman_core::backend::BoxFuture;
use tokio::runtime::Handle;
use tokio::task::coop::unconstrained;

/// The maximum number of polls in one [`run_inline`], so that a caller doesn't keep running other callers' statements.
const MAX_POLLS: usize = 4;

thread_local! {
    /// The tasks that this thread has woken in [`run_inline`]. `None` outside of it.
    static WOKEN: RefCell<Option<Vec<Arc<InlineTask>>>> = const { RefCell::new(None) };
}

struct InlineTask {
    runtime: Handle,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// `None` while a thread is polling the future, and once it has completed.
    future: Option<BoxFuture<'static, ()>>,
    /// Wakes the task in its runtime.
    waker: Option<Waker>,
    /// Whether another thread tried to poll during the current poll.
    needs_poll: bool,
    is_finished: bool,
}

/// Runs `future`, the background task of a connection. When a caller's attempt or release wakes the task, the caller
/// may poll it on the caller's own thread. Spawn the returned future on a Tokio runtime. If `future` panics, the task
/// ends, but the caller is unaffected.
///
/// `future` must not block, yield to the runtime, or depend on its thread.
pub async fn allow_inline(future: impl Future<Output = ()> + Send + 'static) {
    let state = Mutex::new(State { future: Some(Box::pin(future)), ..State::default() });
    let drop_guard = TaskDropGuard(Arc::new(InlineTask { runtime: Handle::current(), state }));
    poll_fn(|cx| {
        drop_guard.0.state().waker = Some(cx.waker().clone());
        drop_guard.0.poll()
    })
    .await;
}

/// Calls `send`, then polls any [`allow_inline`] tasks that it woke.
pub(crate) fn run_inline<T>(send: impl FnOnce() -> T) -> T {
    let Some(_scope) = Scope::enter() else { return send() };
    let result = send();
    for task in std::iter::from_fn(|| WOKEN.with_borrow_mut(|woken| woken.as_mut()?.pop())).take(MAX_POLLS) {
        let _runtime = task.runtime.enter();
        // `unconstrained` exempts the poll from the caller's cooperative scheduling budget. If that budget ran out,
        // Tokio would leave it to the caller's runtime to wake the task, and that runtime might be blocked.
        let poll = pin!(unconstrained(poll_fn(|_| task.poll())));
        if poll.poll(&mut Context::from_waker(Waker::noop())).is_ready() {
            task.wake_runtime();
        }
    }
    result
}

/// Collects the wake-ups of this thread. Dropping it wakes the tasks that were not polled, each in its own runtime.
struct Scope;

impl Scope {
    /// Returns `None` inside another scope, or if the thread is exiting.
    fn enter() -> Option<Self> {
        let is_exiting = Handle::try_current().is_err_and(|error| error.is_thread_local_destroyed());
        if is_exiting || WOKEN.try_with(|woken| woken.borrow().is_some()).unwrap_or(true) {
            return None;
        }
        WOKEN.set(Some(Vec::new()));
        Some(Self)
    }
}

impl Drop for Scope {
    fn drop(&mut self) {
        WOKEN.take().into_iter().flatten().for_each(|task| task.wake_runtime());
    }
}

impl InlineTask {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Polls the future without holding the state mutex, so that the I/O thread never waits for a caller.
    fn poll(self: &Arc<Self>) -> Poll<()> {
        let mut state = self.state();
        let Some(mut future) = state.future.take() else {
            state.needs_poll = true;
            return if state.is_finished { Poll::Ready(()) } else { Poll::Pending };
        };
        drop(state);
        let waker = Waker::from(self.clone());
        let polled = catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(&mut Context::from_waker(&waker))));
        let mut state = self.state();
        state.is_finished |= !matches!(polled, Ok(Poll::Pending));
        if state.is_finished {
            drop(state);
            return Poll::Ready(());
        }
        state.future = Some(future);
        if std::mem::take(&mut state.needs_poll) {
            drop(state);
            waker.wake();
        }
        Poll::Pending
    }

    fn wake_runtime(&self) {
        let waker = self.state().waker.take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl Wake for InlineTask {
    fn wake(self: Arc<Self>) {
        let queued = WOKEN.try_with(|woken| woken.borrow_mut().as_mut().map(|woken| woken.push(self.clone())));
        if !matches!(queued, Ok(Some(()))) {
            self.wake_runtime();
        }
    }
}

/// Drops the future when the runtime drops the task, even if wakers still refer to the `InlineTask`.
struct TaskDropGuard(Arc<InlineTask>);

impl Drop for TaskDropGuard {
    fn drop(&mut self) {
        let state = std::mem::replace(&mut *self.0.state(), State { is_finished: true, ..State::default() });
        drop(state);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::{mpsc, oneshot};
    use tokio::task::{JoinHandle, coop, yield_now};
    use tokio::time::timeout;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    /// Starts a task that answers each request.
    async fn responder() -> (mpsc::UnboundedSender<oneshot::Sender<()>>, JoinHandle<()>) {
        let (requests, mut queue) = mpsc::unbounded_channel::<oneshot::Sender<()>>();
        let task = tokio::spawn(allow_inline(async move {
            while let Some(reply) = queue.recv().await {
                reply.send(()).expect("the caller is gone");
            }
        }));
        yield_now().await;
        (requests, task)
    }

    #[tokio::test]
    async fn caller_runs_the_task_even_if_its_coop_budget_is_used_up() {
        let ((requests, _task), (reply, mut answer)) = (responder().await, oneshot::channel());
        while coop::has_budget_remaining() {
            coop::consume_budget().await;
        }
        run_inline(|| requests.send(reply)).unwrap();
        answer.try_recv().unwrap();
    }

    #[tokio::test]
    async fn tasks_beyond_max_polls_are_left_to_the_runtime() {
        let mut all = Vec::new();
        for _ in 0..2 * MAX_POLLS {
            all.push(responder().await);
        }
        let (senders, tasks): (Vec<_>, Vec<_>) = all.into_iter().unzip();
        run_inline(|| drop(senders));
        for task in tasks {
            timeout(TIMEOUT, task).await.unwrap().unwrap();
        }
    }

    #[tokio::test]
    async fn panic_ends_the_task_and_not_the_caller() {
        let (requests, task) = responder().await;
        let reply = oneshot::channel().0;
        run_inline(|| requests.send(reply)).unwrap();
        assert!(requests.is_closed());
        timeout(TIMEOUT, task).await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn aborted_task_drops_its_future() {
        let (requests, task) = responder().await;
        task.abort();
        timeout(TIMEOUT, requests.closed()).await.unwrap();
    }

    #[tokio::test]
    async fn wake_up_is_not_lost_while_a_caller_polls_the_task() {
        let ((start, started), (enter, entered)) = (oneshot::channel(), oneshot::channel());
        let (resume, resumed) = std::sync::mpsc::channel();
        let task = tokio::spawn(allow_inline(async move {
            started.await.unwrap();
            let mut enter = Some(enter);
            poll_fn(move |cx| {
                let Some(enter) = enter.take() else { return Poll::Ready(()) };
                enter.send(cx.waker().clone()).unwrap();
                resumed.recv().unwrap();
                Poll::Pending
            })
            .await;
        }));
        yield_now().await;
        let caller = std::thread::spawn(|| run_inline(|| start.send(())));
        entered.await.unwrap().wake();
        yield_now().await;
        resume.send(()).unwrap();
        timeout(TIMEOUT, task).await.unwrap().unwrap();
        caller.join().unwrap().unwrap();
    }
}
