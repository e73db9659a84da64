//! A program's shutdown signal, which a candidate or a scheduler shares with its work.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};

use tokio::sync::Notify;

use crate::backend::BoxFuture;
use crate::sync::lock;

/// Lets many tasks await one future. Any of them may poll it, so a task that is busy doesn't hide it from the others.
pub(crate) struct Shutdown {
    /// `None` once the future has completed.
    signal: Mutex<Option<BoxFuture<'static, ()>>>,
    waiters: Arc<Waiters>,
}

impl std::fmt::Debug for Shutdown {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shutdown").finish_non_exhaustive()
    }
}

struct Waiters(Notify);

impl Wake for Waiters {
    fn wake(self: Arc<Self>) {
        self.0.notify_waiters();
    }
}

impl Shutdown {
    pub(crate) fn new(signal: impl Future<Output = ()> + Send + 'static) -> Self {
        // Poll outside tokio's budget. To a task that has used that up, even a signal that has arrived looks pending.
        let signal: BoxFuture<'static, ()> = Box::pin(tokio::task::coop::unconstrained(signal));
        Self { signal: Mutex::new(Some(signal)), waiters: Arc::new(Waiters(Notify::new())) }
    }

    pub(crate) fn is_requested(&self) -> bool {
        let mut signal = lock(&self.signal);
        let waker = Waker::from(self.waiters.clone());
        let completed = signal.take_if(|signal| signal.as_mut().poll(&mut Context::from_waker(&waker)).is_ready());
        let is_requested = signal.is_none();
        drop(signal);
        // A signal can be ready before it has woken anybody, and it wakes nobody once it is dropped.
        if completed.is_some() {
            waker.wake();
        }
        is_requested
    }

    pub(crate) async fn requested(&self) {
        let mut woken = pin!(self.waiters.0.notified());
        poll_fn(|cx| {
            // Register before polling the signal, so that no wake-up is missed.
            while woken.as_mut().poll(cx).is_ready() {
                woken.set(self.waiters.0.notified());
            }
            if self.is_requested() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    struct Flag(AtomicBool);

    impl Wake for Flag {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    #[test]
    fn task_that_sees_the_signal_first_wakes_the_others() {
        let mut results = [Poll::Pending, Poll::Ready(())].into_iter();
        let shutdown = Shutdown::new(poll_fn(move |_| results.next().unwrap()));
        let woken = Arc::new(Flag(AtomicBool::new(false)));
        let mut idle = pin!(shutdown.requested());
        assert!(idle.as_mut().poll(&mut Context::from_waker(&woken.clone().into())).is_pending());
        assert!(shutdown.is_requested());
        assert!(woken.0.load(Ordering::Relaxed));
    }
}
