//! Requests that the caller's own future makes.
//!
//! A future that is dropped accounts for what it asked for. One that is neither polled nor dropped, kept in a `select!` loop
//! say, must not keep others waiting: after the time that one operation has, its request is given up for it.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Wake, Waker};

use super::Engine;
use super::adapter::catch_panic;
use super::deadlines::Timed;
use crate::Result;
use crate::backend::{AttemptId, BoxFuture};
use crate::clock::Time;
use crate::sync::{lock, wake_all};

/// How a request has ended.
pub(super) enum Answer<C, T> {
    /// With what was in custody meanwhile.
    Received(C, T),
    /// The backend gave no answer in time.
    None,
    /// The caller was not there in time. It may ask again.
    Missed,
}

/// A request that is under way.
struct Request<C> {
    until: Time,
    custody: Mutex<Custody<C>>,
    /// Who polls.
    task: Mutex<Option<Waker>>,
    /// There is something to poll for.
    is_answered: AtomicBool,
    /// It was given up although there was.
    is_missed: AtomicBool,
}

/// What has to be accounted for if nobody receives the answer; dropping it does that.
struct Custody<C> {
    /// `None` while the request is polled: what is being sent must not be undone before it.
    kept: Option<C>,
    /// Nobody receives the answer any more.
    is_given_up: bool,
}

impl Engine {
    /// Makes a request until `until` at most. If its answer isn't received, for whatever reason, `custody` is dropped.
    pub(super) async fn request<C: Send + 'static, T>(
        &self,
        id: AttemptId,
        until: Time,
        custody: C,
        work: BoxFuture<'_, Result<T>>,
    ) -> Answer<C, Result<T>> {
        let request = Arc::new(Request {
            until,
            custody: Mutex::new(Custody { kept: Some(custody), is_given_up: false }),
            task: Mutex::default(),
            is_answered: AtomicBool::new(false),
            is_missed: AtomicBool::new(false),
        });
        let timed: Weak<Request<C>> = Arc::downgrade(&request);
        self.requests.watch(id, timed, until);
        let _caller = Caller(self, id, &request);
        let waker = Waker::from(request.clone());
        let mut work = pin!(work);
        poll_fn(|cx| {
            request.polled_by(cx.waker());
            let Some(custody) = lock(&request.custody).kept.take() else { return Poll::Ready(request.given_up()) };
            match catch_panic(|| Ok(work.as_mut().poll(&mut Context::from_waker(&waker)))) {
                Ok(Poll::Ready(answer)) => Poll::Ready(Answer::Received(custody, answer)),
                Ok(Poll::Pending) => match request.keep(custody) {
                    None => Poll::Pending,
                    Some(late) => {
                        drop(late);
                        Poll::Ready(request.given_up())
                    }
                },
                Err(panicked) => Poll::Ready(Answer::Received(custody, Err(panicked))),
            }
        })
        .await
    }
}

impl<C> Request<C> {
    fn polled_by(&self, waker: &Waker) {
        let is_known = lock(&self.task).as_ref().is_some_and(|task| task.will_wake(waker));
        if !is_known {
            // Wakers are foreign code, so none is cloned or dropped under the mutex.
            let waker = waker.clone();
            let other = lock(&self.task).replace(waker);
            drop(other);
        }
        self.is_answered.store(false, Ordering::Release);
    }

    /// Keeps it until the next poll. Returns it if the request was given up meanwhile.
    fn keep(&self, kept: C) -> Option<C> {
        let mut custody = lock(&self.custody);
        if custody.is_given_up {
            return Some(kept);
        }
        custody.kept = Some(kept);
        None
    }

    /// Nobody receives the answer any more.
    fn give_up(&self) {
        let kept = {
            let mut custody = lock(&self.custody);
            custody.is_given_up = true;
            custody.kept.take()
        };
        drop(kept);
    }

    fn given_up<T>(&self) -> Answer<C, T> {
        match self.is_missed.load(Ordering::Acquire) {
            true => Answer::Missed,
            false => Answer::None,
        }
    }

    fn wake_task(&self) {
        let task = lock(&self.task).take();
        wake_all(task);
    }
}

impl<C: Send + 'static> Wake for Request<C> {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_answered.store(true, Ordering::Release);
        self.wake_task();
    }
}

impl<C: Send> Timed for Request<C> {
    fn deadline(&self) -> Time {
        self.until
    }

    fn expire(self: Arc<Self>) {
        self.is_missed.store(self.is_answered.load(Ordering::Acquire), Ordering::Release);
        self.give_up();
        self.wake_task();
    }
}

/// Who waits for the answer.
struct Caller<'a, C>(&'a Engine, AttemptId, &'a Request<C>);

impl<C> Drop for Caller<'_, C> {
    fn drop(&mut self) {
        self.0.requests.forget(self.1);
        // Backends may keep the waker, and the request with it, until the server answers.
        self.2.give_up();
        let task = lock(&self.2.task).take();
        drop(task);
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::time::Duration;

    use super::*;
    use crate::ErrorKind;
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
            ),
        )
    }

    /// What is in custody: there is one more of these for as long as it is.
    fn custody() -> (Arc<()>, Weak<()>) {
        let custody = Arc::new(());
        let weak = Arc::downgrade(&custody);
        (custody, weak)
    }

    #[test]
    fn dropped_request_gives_up_although_the_backend_keeps_its_waker() {
        let (clock, engine) = engine();
        let (custody, is_kept) = custody();
        let mut kept = None;
        let work = poll_fn(|cx| {
            kept = Some(cx.waker().clone());
            Poll::<Result<()>>::Pending
        });
        let mut request = Box::pin(engine.request(AttemptId(1), clock.now().after(LIMIT), custody, Box::pin(work)));
        assert!(request.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        assert!(is_kept.upgrade().is_some());
        drop(request);
        assert!(is_kept.upgrade().is_none());
        assert!(kept.is_some());
    }

    #[test]
    fn request_is_not_given_up_while_it_is_sent() {
        let (clock, engine) = engine();
        let (custody, is_kept) = custody();
        let work = poll_fn(|_| {
            clock.advance(2 * LIMIT);
            assert!(is_kept.upgrade().is_some(), "what undoes it would overtake it");
            Poll::<Result<()>>::Pending
        });
        let mut request = Box::pin(engine.request(AttemptId(1), clock.now().after(LIMIT), custody, Box::pin(work)));
        let answer = request.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        assert!(matches!(answer, Poll::Ready(Answer::None)));
        assert!(is_kept.upgrade().is_none());
    }

    #[test]
    fn panic_of_a_backend_is_an_error() {
        let (clock, engine) = engine();
        let work = Box::pin(async {
            if clock.now() == Time::ZERO {
                panic!("for a test");
            }
            pending::<Result<()>>().await
        });
        let answer = pollster::block_on(engine.request(AttemptId(1), clock.now().after(LIMIT), (), work));
        let Answer::Received((), Err(error)) = answer else { panic!("it is received") };
        assert_eq!(error.kind(), ErrorKind::Internal);
    }
}
