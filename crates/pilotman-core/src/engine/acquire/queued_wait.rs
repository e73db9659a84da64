//! A caller's place in the lock queue.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker};

use tokio::sync::oneshot;

use super::runtime_ended;
use super::time_limit::{Evidence, TimeLimit};
use crate::calls::admission::AttemptSlot;
use crate::clock::{Clock, Sleep, Time};
use crate::engine::lock_queue::Waiter;
use crate::engine::{LockQueue, Ownership};
use crate::metrics::Stopwatch;
use crate::{Primitive, Result};

/// A future that waits in the queue. Resolves to `None` if the lock was held at the timeout.
pub(super) struct QueuedWait {
    lock_queue: Arc<LockQueue>,
    /// `None` once the wait is over.
    ticket: Option<u64>,
    /// Gets `None` if the wait has expired.
    receiver: oneshot::Receiver<Result<Option<Ownership>>>,
    limit: TimeLimit,
    /// The alarm of the [`Expiry`].
    expiry: Sleep,
    since: Stopwatch,
}

impl QueuedWait {
    pub(super) fn new(
        lock_queue: &Arc<LockQueue>,
        limit: TimeLimit,
        started: Time,
        reserved_ticket: Option<u64>,
        evidence: Evidence,
        slot: Option<AttemptSlot>,
    ) -> Result<Self> {
        let engine = &lock_queue.engine;
        engine.check_timer_and_io().map_err(|error| lock_queue.add_context(error))?;

        // Join the queue.
        let since = Stopwatch::start(&*engine.clock);
        let (answer, receiver) = oneshot::channel();
        let waiter = Waiter::new(answer, started).ending_at(limit.ends, engine.clock.now());
        let expires = waiter.expires;
        let (ticket, length, task, has_reason) = {
            let mut queue = lock_queue.queue();
            // Log the wait now only if there is a known reason for it. Otherwise it is logged when the backend reports
            // that the lock is taken.
            let has_reason =
                queue.len() > 0 || lock_queue.contention().is_at_hold_limit() || evidence == Evidence::Contended;
            waiter.is_logged.set(has_reason);
            let (ticket, task) = match reserved_ticket {
                Some(reserved_ticket) => (reserved_ticket, queue.put_back((reserved_ticket, waiter))),
                None => queue.push(waiter),
            };
            (ticket, queue.len(), task, has_reason)
        };

        lock_queue.metrics.queue_length(length);
        if lock_queue.spec.target.primitive == Primitive::Read {
            engine.waiting_readers.add();
        }
        if has_reason {
            lock_queue.log_waiting();
        }

        // Check again: if `close` ran after the acquire began but before the waiter was queued, nothing else would wake
        // this waiter.
        if let Err(closed) = engine.check_open() {
            lock_queue.fail_all_waiters(&closed);
        }
        lock_queue.apply_with_slot(task, slot);
        let expiry = Expiry { lock_queue: Arc::downgrade(lock_queue), ticket, at: expires }.arm(&engine.clock);
        Ok(Self { lock_queue: lock_queue.clone(), ticket: Some(ticket), receiver, limit, expiry, since })
    }

    /// Leaves the queue, if the wait isn't over yet.
    fn leave(&mut self) {
        if let Some(ticket) = self.ticket.take() {
            // Close before leaving the queue. In the other order, a hand-off that fails in between would find the
            // channel open and requeue this waiter, so the lock would be acquired for nobody.
            self.receiver.close();
            self.lock_queue.metrics.waited(self.since, &*self.lock_queue.engine.clock);
            if self.lock_queue.spec.target.primitive == Primitive::Read {
                self.lock_queue.engine.waiting_readers.remove();
            }
            if cancel(&self.lock_queue, ticket).is_none() {
                self.lock_queue.contention().leave_hand_off(ticket);
            }
        }
    }
}

impl Future for QueuedWait {
    type Output = Result<Option<Ownership>>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        let lock_queue = &this.lock_queue;
        let end = match Pin::new(&mut this.receiver).poll(cx).map_ok(Result::transpose) {
            Poll::Ready(Ok(Some(answer))) => answer.map(Some),
            Poll::Ready(Err(_)) => Err(lock_queue.add_context(runtime_ended())),
            Poll::Pending if lock_queue.engine.clock.now() < this.expiry.deadline() => {
                std::task::ready!(this.limit.poll(lock_queue, cx)).map(|()| None)
            }
            Poll::Ready(Ok(None)) | Poll::Pending => this.limit.expired(lock_queue).map(|()| None),
        };
        this.leave();
        // Accept a grant that raced with the timeout.
        let raced = this.receiver.try_recv().ok().and_then(Result::transpose);
        Poll::Ready(raced.map_or(end, |answer| answer.map(Some)))
    }
}

impl Drop for QueuedWait {
    fn drop(&mut self) {
        // An `Ownership` left in the channel releases its hold on drop.
        self.leave();
    }
}

/// Takes a waiter out of the queue if its caller hasn't done that at the timeout.
struct Expiry {
    lock_queue: Weak<LockQueue>,
    ticket: u64,
    at: Time,
}

impl Expiry {
    /// Sets the alarm, until the returned value is dropped.
    fn arm(self, clock: &Arc<dyn Clock>) -> Sleep {
        let mut alarm = Sleep::until(clock.clone(), self.at);
        if self.at != Time::NEVER {
            let waker = Waker::from(Arc::new(self));
            // If the time has passed, the caller's first poll ends the wait.
            let _ = Pin::new(&mut alarm).poll(&mut Context::from_waker(&waker));
        }
        alarm
    }
}

impl Wake for Expiry {
    fn wake(self: Arc<Self>) {
        // A clock that can't set an alarm fires it early.
        if let Some(lock_queue) = self.lock_queue.upgrade()
            && lock_queue.engine.clock.now() >= self.at
            && let Some(waiter) = cancel(&lock_queue, self.ticket)
        {
            waiter.send(Ok(None));
        }
    }
}

/// Removes a waiter. If it was the last one, tells the acquire task that there is nobody left to acquire for.
fn cancel(lock_queue: &LockQueue, ticket: u64) -> Option<Waiter> {
    let (cancelled, is_empty) = {
        let mut queue = lock_queue.queue();
        (queue.cancel(ticket), queue.len() == 0)
    };
    if cancelled.is_some() && is_empty {
        lock_queue.changed.notify_one();
    }
    // A waiter that got its answer is no longer queued, but a poll or probe for it may still be in flight.
    if is_empty {
        lock_queue.emptied.notify_waiters();
    }
    cancelled
}
