//! The one loop of `run` and `wait`: it polls a future, and sleeps until a waker, a signal or a deadline.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::{mem, thread};

use pilotman::clock::Time;

use crate::exit::Failure;
use crate::panics;
use crate::platform::{self, Host, Notice, Suspend, now};

#[derive(Debug)]
pub(crate) struct MainLoop {
    pub(crate) host: Host,
    /// The earliest deadline that the current poll has asked for.
    alarm: Cell<Time>,
    /// A notice stays here until a phase that handles notices takes it.
    inbox: RefCell<VecDeque<Notice>>,
}

struct Wakeup;

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        platform::wake();
    }
}

impl MainLoop {
    pub(crate) fn new(host: Host) -> Self {
        Self { host, alarm: Cell::new(Time::NEVER), inbox: RefCell::default() }
    }

    pub(crate) fn run<T>(&self, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        let mut work = pin!(work);
        let waker = Waker::from(Arc::new(Wakeup));
        loop {
            if let Poll::Ready(result) = work.as_mut().poll(&mut Context::from_waker(&waker)) {
                return result;
            }
            let notice = self.host.next(self.alarm.replace(Time::NEVER))?;
            self.inbox.borrow_mut().extend(notice);
        }
    }

    fn sleep_until<T>(&self, deadline: Time) -> Poll<T> {
        self.alarm.set(self.alarm.get().min(deadline));
        Poll::Pending
    }

    /// Drops `work` and returns `None` if it isn't ready by `deadline`. Work that is ready wins, even if it is late.
    pub(crate) fn within<T>(&self, deadline: Time, work: impl Future<Output = T>) -> impl Future<Output = Option<T>> {
        // Each async function that passes `work` on needs room for a copy. Without the box, that adds up to so much
        // stack that its page faults slow a short run down.
        let mut work = Box::pin(work);
        async move {
            poll_fn(|context| match work.as_mut().poll(context) {
                Poll::Ready(done) => Poll::Ready(Some(done)),
                Poll::Pending if now() >= deadline => Poll::Ready(None),
                Poll::Pending => self.sleep_until(deadline),
            })
            .await
        }
    }

    pub(crate) async fn sleep(&self, until: Time) {
        self.within(until, pending::<()>()).await;
    }

    /// Drops `work` if a signal asks this process to end. The inner `Err` is that signal.
    pub(super) async fn unless_interrupted<T>(
        &self,
        suspend: Suspend,
        work: impl Future<Output = T>,
    ) -> Result<Result<T, i32>, Failure> {
        let mut work = pin!(work);
        poll_fn(|context| {
            while let Some(notice) = self.take_notice() {
                if let Some(signal) = self.host.interruption(notice, suspend)? {
                    return Poll::Ready(Ok(Err(signal)));
                }
            }
            work.as_mut().poll(context).map(|done| Ok(Ok(done)))
        })
        .await
    }

    /// Like [`Self::unless_interrupted`], but returns `None` and leaves the signal to a later phase.
    pub(super) async fn until_interrupted<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = pin!(work);
        poll_fn(|context| {
            while let Some(notice) = self.take_notice() {
                if !matches!(self.host.interruption(notice, Suspend::Wrapper), Ok(None)) {
                    self.inbox.borrow_mut().push_front(notice);
                    return Poll::Ready(None);
                }
            }
            work.as_mut().poll(context).map(Some)
        })
        .await
    }

    /// Waits until anything happens, or until `deadline`.
    pub(super) async fn next_wakeup(&self, deadline: Time) {
        let mut has_slept = !self.inbox.borrow().is_empty();
        poll_fn(|_| if mem::replace(&mut has_slept, true) { Poll::Ready(()) } else { self.sleep_until(deadline) })
            .await;
    }

    /// Moves the pending notices to the inbox. This also consumes a wakeup, so check everything again before sleeping.
    pub(super) fn collect_notices(&self) -> Result<(), Failure> {
        while let Some(notice) = self.host.next(Time::ZERO)? {
            self.inbox.borrow_mut().push_back(notice);
        }
        Ok(())
    }

    pub(crate) fn take_notice(&self) -> Option<Notice> {
        self.inbox.borrow_mut().pop_front()
    }
}

/// Starts work that may hang in a system call. The main loop wakes up when the result has arrived.
pub(crate) fn spawn<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<mpsc::Receiver<Result<T, Failure>>, Failure> {
    let (sender, result) = mpsc::channel();
    let worker = move || {
        // The receiver is gone after a signal or a deadline.
        let _ = sender.send(panics::catch(work));
        platform::wake();
    };
    thread::Builder::new().name(name.into()).spawn(worker).map_err(Failure::no_thread)?;
    Ok(result)
}

/// Like [`spawn`], but waits for the result.
pub(crate) async fn on_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Failure> {
    let result = spawn("pilotman-worker", work)?;
    poll_fn(|_| result.try_recv().map_or(Poll::Pending, Poll::Ready)).await
}
