//! Names the cause if a wait has run out of time because it was polled [late](crate::calls::lateness). Its error would
//! otherwise blame a healthy server.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use super::time_limit::GRACE;
use crate::Result;
use crate::backend::{BackendError, Cause};
use crate::calls::lateness::{LATE, PollDelays, is_late, unpolled_error};
use crate::clock::{Clock, Time};
use crate::engine::Engine;
use crate::sync::{lock, wake_all};

/// The waker of a wait, which notes the time of each wakeup.
struct Wakeups {
    clock: Arc<dyn Clock>,
    delays: Mutex<PollDelays>,
    /// The waker of the caller's task.
    task: Mutex<Option<Waker>>,
}

impl Wake for Wakeups {
    fn wake(self: Arc<Self>) {
        let now = self.clock.now();
        lock(&self.delays).note_wakeup(now);
        let task = lock(&self.task).take();
        wake_all(task);
    }
}

impl Engine {
    /// Runs a wait with a timeout of `limit`.
    pub(crate) async fn naming_late_polls<T>(
        &self,
        limit: Duration,
        wait: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let ends = self.clock.now().after(limit);
        let wakeups = Arc::new(Wakeups { clock: self.clock.clone(), delays: Mutex::default(), task: Mutex::default() });
        let waker = Waker::from(wakeups.clone());
        let mut last_late_poll = None::<Time>;
        let mut wait = pin!(wait);
        let answer = poll_fn(|cx| {
            // Wakers run arbitrary code, so never clone or drop one under the mutex.
            let task = cx.waker().clone();
            let replaced = lock(&wakeups.task).replace(task);
            drop(replaced);
            last_late_poll = lock(&wakeups.delays).note_poll(&*self.clock).or(last_late_poll);
            wait.as_mut().poll(&mut Context::from_waker(&waker))
        });
        let error = match answer.await {
            Err(error) if matches!(error.known_cause(), Some(Cause::Silence | Cause::OwnRequests)) => error,
            answer => return answer,
        };

        let request_time = limit.min(self.operation_timeout());
        let lacked_time = last_late_poll.is_some_and(|polled| polled.after(request_time) > ends);
        // A process that was suspended gets its wakeups late too.
        let has_overslept = is_late(ends.after(GRACE), self.clock.now());
        // A request that got no answer is silence, however late its caller learns of that. One that was cancelled after
        // a moment is not.
        let patience = request_time.max(LATE * 2);
        let is_silent = self.admission.as_ref().is_some_and(|admission| admission.line().is_silent_for(patience));
        Err(if (lacked_time || has_overslept) && !is_silent { error.reworded(&unpolled_error()) } else { error })
    }
}
