//! Requests that run in the caller's own future.
//!
//! A dropped future cleans up after its request. But a future can also sit unpolled, for example in a `select!` loop. A
//! timer therefore cancels each request after the operation timeout, so that an unpolled future doesn't block other
//! callers.

use std::future::{pending, poll_fn};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Wake, Waker};

use super::adapter::catch_panic;
use crate::Result;
use crate::backend::{AttemptId, BoxFuture};
use crate::calls::admission::Reply;
use crate::calls::budget::Call;
use crate::calls::deadlines::Timed;
use crate::calls::lateness::PollDelays;
use crate::clock::Time;
use crate::engine::Engine;
use crate::sync::{lock, wake_all};

/// How a request has ended.
pub(crate) enum Answer<C, T> {
    /// The backend replied. Carries the request's unused cleanup guard, and the reply.
    Received(C, T),
    /// The backend gave no answer in time.
    TimedOut,
    /// The future was woken but not polled in time. The caller may retry.
    PolledLate,
}

/// The state shared by an in-flight request, its waker and its timer.
struct DirectRequest<C> {
    call: Arc<Call>,
    cleanup: Mutex<CleanupSlot<C>>,
    /// The waker of the caller's task.
    task: Mutex<Option<Waker>>,
    delays: Mutex<PollDelays>,
    /// Whether the backend has woken the request after its last poll. With a wakeup during a poll, a future only yields.
    has_reply: AtomicBool,
    /// Whether the request expired between a wakeup and the next poll, or because of earlier late polls.
    is_polled_late: AtomicBool,
    /// See [`Timed::note_stall`]. It guards no other data.
    stalls: AtomicU32,
}

/// Stores the cleanup guard: a value whose destructor cleans up after the request if the reply is never received.
struct CleanupSlot<C> {
    /// `None` during a poll, so that the cleanup can't overtake a request that is still being sent.
    guard: Option<C>,
    /// Whether the request has expired or been dropped.
    is_given_up: bool,
}

impl Engine {
    /// Runs a request within the budget of `call`. Drops `cleanup` unless the reply is received.
    ///
    /// An `async fn` would keep room for its arguments, in a future that each acquire and release allocates.
    pub(crate) fn request<'a, C: Send + 'static, T: 'static>(
        &'a self,
        id: AttemptId,
        call: &Arc<Call>,
        cleanup: C,
        work: BoxFuture<'a, Result<T>>,
    ) -> impl Future<Output = Answer<C, Result<T>>> + use<'a, C, T> {
        let request = Arc::new(DirectRequest {
            call: call.clone(),
            cleanup: Mutex::new(CleanupSlot { guard: Some(cleanup), is_given_up: false }),
            task: Mutex::default(),
            delays: Mutex::default(),
            has_reply: AtomicBool::new(false),
            is_polled_late: AtomicBool::new(false),
            stalls: AtomicU32::new(0),
        });

        // The deadline is watched from outside, because the caller may stop polling.
        let timed: Weak<DirectRequest<C>> = Arc::downgrade(&request);
        self.request_deadlines.watch(id, timed, call.expiry());

        let waker = Waker::from(request.clone());
        let mut running = CancelOnDrop { engine: self, id, request, work };
        poll_fn(move |cx| {
            let CancelOnDrop { request, work, .. } = &mut running;
            request.begin_poll(cx.waker());
            // Take the guard out during the poll. Otherwise the deadline could start the cleanup just as this poll
            // accepts the reply.
            let Some(cleanup) = lock(&request.cleanup).guard.take() else {
                return Poll::Ready(request.expiry_answer());
            };
            match catch_panic(|| Ok(request.call.enter(|| work.as_mut().poll(&mut Context::from_waker(&waker))))) {
                // The backend's own timers have run on while the request wasn't polled.
                Ok(Poll::Ready(Err(error))) if error.is_outage() && request.may_have_timed_out_unpolled() => {
                    request.call.free_slot_after(Reply::Unread);
                    Poll::Ready(Answer::PolledLate)
                }
                Ok(Poll::Ready(answer)) => Poll::Ready(Answer::Received(cleanup, answer)),
                Ok(Poll::Pending) => match request.store_guard(cleanup) {
                    // The timer has spared the request for an answer that hasn't come.
                    None if request.call.is_past_its_end() => {
                        request.clone().expire();
                        Poll::Ready(request.expiry_answer())
                    }
                    None => Poll::Pending,
                    Some(expired_cleanup) => {
                        drop(expired_cleanup);
                        Poll::Ready(request.expiry_answer())
                    }
                },
                Err(panicked) => Poll::Ready(Answer::Received(cleanup, Err(panicked))),
            }
        })
    }
}

impl<C> DirectRequest<C> {
    fn begin_poll(&self, waker: &Waker) {
        // Wakers run arbitrary code, so never clone or drop one under the mutex.
        let waker = waker.clone();
        let replaced = lock(&self.task).replace(waker);
        drop(replaced);
        self.stalls.store(0, Ordering::Relaxed);
        if let Some(now) = lock(&self.delays).note_poll(self.call.clock()) {
            self.call.note_late_poll(now);
        }
    }

    /// Returns whether the caller has used up most of the request's time. A timeout then says nothing about the server.
    fn is_mostly_unpolled(&self) -> bool {
        let now = self.call.clock().now();
        lock(&self.delays).total(now) > self.call.elapsed() / 2
    }

    /// An earlier failure can't come from a timer, so the caller's delay has not caused it.
    fn may_have_timed_out_unpolled(&self) -> bool {
        self.call.elapsed() > self.call.timeout / 2 && self.is_mostly_unpolled()
    }

    fn note_wakeup(&self) {
        let now = self.call.clock().now();
        lock(&self.delays).note_wakeup(now);
    }

    /// Stores the guard until the next poll, or returns it if the request expired during the current poll.
    fn store_guard(&self, guard: C) -> Option<C> {
        let mut cleanup = lock(&self.cleanup);
        if cleanup.is_given_up {
            return Some(guard);
        }
        cleanup.guard = Some(guard);
        self.has_reply.store(false, Ordering::Release);
        None
    }

    /// Cancels the request and drops its cleanup guard.
    fn give_up(&self) {
        let guard = {
            let mut cleanup = lock(&self.cleanup);
            cleanup.is_given_up = true;
            cleanup.guard.take()
        };
        drop(guard);
    }

    fn expiry_answer<T>(&self) -> Answer<C, T> {
        if self.is_polled_late.load(Ordering::Acquire) { Answer::PolledLate } else { Answer::TimedOut }
    }

    fn wake_task(&self) {
        let task = lock(&self.task).take();
        wake_all(task);
    }
}

impl<C: Send + 'static> Wake for DirectRequest<C> {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.note_wakeup();
        self.has_reply.store(true, Ordering::Release);
        self.wake_task();
    }
}

impl<C: Send> Timed for DirectRequest<C> {
    fn deadline(&self) -> Time {
        // An answer that has arrived within a wait's timeout counts, even if the caller reads it late.
        if self.is_stalled() { self.call.expiry_if_unread() } else { self.call.expiry() }
    }

    fn expire(self: Arc<Self>) {
        // A recent wakeup is worth a retry, but shows no answer: it may come from a timer of the backend.
        let is_unread = self.is_mostly_unpolled();
        // A request that ends before its deadline is no timeout, even if its caller has just been polled.
        let is_early = self.call.clock().now() < self.deadline();
        self.is_polled_late.store(is_unread || is_early || self.is_stalled(), Ordering::Release);
        self.note_wakeup();
        self.give_up();
        self.call.free_slot_after(if is_unread { Reply::Unread } else { Reply::Missing });
        self.wake_task();
    }

    fn is_stalled(&self) -> bool {
        lock(&self.delays).is_woken()
    }

    fn is_unread(&self) -> bool {
        let now = self.call.clock().now();
        lock(&self.delays).is_poll_overdue(now)
    }

    fn note_stall(&self) -> u32 {
        self.stalls.fetch_add(1, Ordering::Relaxed) + 1
    }

    fn free_slot(&self) -> bool {
        let is_freed = self.has_reply.load(Ordering::Acquire) && self.call.has_slot();
        if is_freed {
            self.call.free_slot(true);
        }
        is_freed
    }
}

/// Cancels the request when the caller's future is dropped.
struct CancelOnDrop<'a, C, T: 'static> {
    engine: &'a Engine,
    id: AttemptId,
    request: Arc<DirectRequest<C>>,
    work: BoxFuture<'a, T>,
}

impl<C, T: 'static> Drop for CancelOnDrop<'_, C, T> {
    fn drop(&mut self) {
        let work = std::mem::replace(&mut self.work, Box::pin(pending()));
        if self.engine.is_forked() {
            // The request belongs to the parent, whose threads may have held the mutexes that its cleanup needs.
            return std::mem::forget(work);
        }
        drop(work);
        self.engine.request_deadlines.forget(self.id);
        // Otherwise the time for which nobody has read the answer would count as the server's silence.
        let is_unread = lock(&self.request.delays).is_poll_overdue(self.engine.clock.now());
        if is_unread {
            self.request.call.free_slot_after(Reply::Unread);
        }
        // Clean up explicitly: a backend might hold the waker until the server answers, which keeps the request alive.
        self.request.give_up();
        let task = lock(&self.request.task).take();
        drop(task);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::ErrorKind;
    use crate::calls::budget::CallKind;
    use crate::clock::{Clock, ManualClock};
    use crate::memory::MemoryBackend;
    use crate::random::SystemRandom;

    const LIMIT: Duration = Duration::from_secs(1);

    fn engine() -> (Arc<ManualClock>, Arc<Engine>) {
        let clock = ManualClock::new();
        (
            clock.clone(),
            Engine::new(
                Arc::new(MemoryBackend::new()),
                clock,
                Arc::new(SystemRandom::new()),
                None,
                crate::Labels::new(),
                &crate::LockOptions::default(),
            ),
        )
    }

    /// Returns a fake cleanup guard, and a weak reference that shows whether it has been dropped.
    fn cleanup() -> (Arc<()>, Weak<()>) {
        let cleanup = Arc::new(());
        let weak = Arc::downgrade(&cleanup);
        (cleanup, weak)
    }

    #[test]
    fn dropped_request_cleans_up_even_if_the_backend_keeps_its_waker() {
        let (_, engine) = engine();
        let (cleanup, weak_cleanup) = cleanup();
        let mut kept_waker = None;
        let work = poll_fn(|cx| {
            kept_waker = Some(cx.waker().clone());
            Poll::<Result<()>>::Pending
        });
        let call = Call::new(&engine.pace, CallKind::Limited, LIMIT);
        let mut request = Box::pin(engine.request(AttemptId(1), &call, cleanup, Box::pin(work)));
        assert!(request.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        assert!(weak_cleanup.upgrade().is_some());
        drop(request);
        assert!(weak_cleanup.upgrade().is_none());
        assert!(kept_waker.is_some());
    }

    #[test]
    fn cleanup_is_deferred_while_the_request_is_being_sent() {
        let (clock, engine) = engine();
        let (cleanup, weak_cleanup) = cleanup();
        let work = poll_fn(|_| {
            clock.advance(2 * LIMIT);
            assert!(weak_cleanup.upgrade().is_some(), "the cleanup must not overtake the request");
            Poll::<Result<()>>::Pending
        });
        let call = Call::new(&engine.pace, CallKind::Limited, LIMIT);
        let mut request = Box::pin(engine.request(AttemptId(1), &call, cleanup, Box::pin(work)));
        let answer = request.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        assert!(matches!(answer, Poll::Ready(Answer::TimedOut)));
        assert!(weak_cleanup.upgrade().is_none());
    }

    #[test]
    fn backend_panic_becomes_an_error() {
        let (clock, engine) = engine();
        let work = Box::pin(async {
            if clock.now() == Time::ZERO {
                panic!("for a test");
            }
            pending::<Result<()>>().await
        });
        let call = Call::new(&engine.pace, CallKind::Limited, LIMIT);
        let answer = pollster::block_on(engine.request(AttemptId(1), &call, (), work));
        let Answer::Received((), Err(error)) = answer else { panic!("expected an error reply") };
        assert_eq!(error.kind(), ErrorKind::Internal);
    }
}
