//! A caller's place in the lock queue.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::sync::oneshot;

use super::runtime_ended;
use super::time_limit::{Evidence, TimeLimit};
use crate::Result;
use crate::calls::admission::AttemptSlot;
use crate::clock::Time;
use crate::engine::lock_queue::Waiter;
use crate::engine::{LockQueue, Ownership};
use crate::metrics::Stopwatch;

/// A future that waits in the queue. Resolves to `None` if the lock is still taken at the timeout.
pub(super) struct QueuedWait {
    lock_queue: Arc<LockQueue>,
    /// `None` once the wait is over.
    ticket: Option<u64>,
    receiver: oneshot::Receiver<Result<Option<Ownership>>>,
    limit: TimeLimit,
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
        let waiter = Waiter { ends: limit.ends, ..Waiter::new(answer, started) };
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
        if has_reason {
            lock_queue.log_waiting();
        }

        // Check again: if `close` ran after the acquire began but before the waiter was queued, nothing else would wake
        // this waiter.
        if let Err(closed) = engine.check_open() {
            lock_queue.fail_all_waiters(&closed);
        }
        lock_queue.apply_with_slot(task, slot);
        Ok(Self { lock_queue: lock_queue.clone(), ticket: Some(ticket), receiver, limit, since })
    }

    /// Leaves the queue, if the wait isn't over yet.
    fn leave(&mut self) {
        if let Some(ticket) = self.ticket.take() {
            // Close before leaving the queue. In the other order, a hand-off that fails in between would find the
            // channel open and requeue this waiter, so the lock would be acquired for nobody.
            self.receiver.close();
            self.lock_queue.metrics.waited(self.since, &*self.lock_queue.engine.clock);
            cancel(&self.lock_queue, ticket);
        }
    }
}

impl Future for QueuedWait {
    type Output = Result<Option<Ownership>>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        if let Poll::Ready(answer) = Pin::new(&mut this.receiver).poll(cx) {
            this.leave();
            return Poll::Ready(answer.unwrap_or_else(|_| Err(this.lock_queue.add_context(runtime_ended()))));
        }
        let timeout_result = std::task::ready!(this.limit.poll(&this.lock_queue, cx));
        this.leave();
        // Accept a grant that raced with the timeout.
        Poll::Ready(this.receiver.try_recv().unwrap_or_else(|_| timeout_result.map(|()| None)))
    }
}

impl Drop for QueuedWait {
    fn drop(&mut self) {
        // An `Ownership` left in the channel releases its hold on drop.
        self.leave();
    }
}

/// Removes a waiter. If it was the last one, tells the acquire task that there is nobody left to acquire for.
fn cancel(lock_queue: &LockQueue, ticket: u64) {
    let (cancelled, is_empty) = {
        let mut queue = lock_queue.queue();
        (queue.cancel(ticket), queue.len() == 0)
    };
    if cancelled.is_none() {
        lock_queue.contention().disown_hand_off(ticket);
    } else if is_empty {
        lock_queue.changed.notify_one();
    }
    // A waiter that got its answer is no longer queued, but a poll or probe for it may still be in flight.
    if is_empty {
        lock_queue.emptied.notify_waiters();
    }
}
