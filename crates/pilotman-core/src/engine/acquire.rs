//! An acquire, from the call to the hold. Its future can be dropped at any point and leaves nothing behind.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::sync::oneshot;
use tracing::Instrument;

use super::adapter::{Route, catch_panic, no_answer};
use super::attempt::AttemptGuard;
use super::lock_queue::Waiter;
use super::queue::Queue;
use super::request::Answer;
use super::select::within;
use super::time_limit::{GRACE, TimeLimit};
use super::{LockQueue, Ownership, acquire_task, closed_meanwhile};
use crate::backend::{DirectBackend, LocalBackend, Outcome, operation_limit};
use crate::clock::Time;
use crate::metrics::Stopwatch;
use crate::{Error, ErrorKind, Result, Verdict};

/// How long an acquire waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wait {
    /// Exactly one attempt.
    No,
    /// Until this much time has passed.
    For(Duration),
    /// For ever.
    Forever,
}

impl From<Duration> for Wait {
    fn from(limit: Duration) -> Self {
        match limit {
            Duration::ZERO => Self::No,
            Duration::MAX => Self::Forever,
            limit => Self::For(limit),
        }
    }
}

/// What the caller's own attempt came to.
enum First {
    Acquired(Ownership),
    /// Others have the lock or are before the caller, whose place in the queue this is if it has one.
    Contended(Option<u64>),
    /// The backend can't be asked from here, or others of this process ask it already. The caller may have a place in the queue.
    NotMade(Option<u64>),
    /// It may have been granted something if the attempt is still open.
    Failed(Error, Option<AttemptGuard>),
}

type Receiver = oneshot::Receiver<Result<Option<Ownership>>>;

impl LockQueue {
    /// Acquires the lock. `None`: others had it until the wait was over.
    pub(crate) async fn acquire(self: &Arc<Self>, wait: Wait) -> Result<Option<Ownership>> {
        let mut call = self.labels.call();
        // It may be given back by the time of the answer, but was there for the question.
        let has_strays = wait == Wait::No && self.open_attempts() > 0;
        let mut answer = self.acquire_uncounted(wait).await;
        if wait == Wait::No && matches!(answer, Ok(None)) && self.is_in_its_own_way(has_strays) {
            let again = async {
                within(&self.engine.clock, operation_limit(self.spec.lease), self.attempts_settled()).await;
                self.acquire_uncounted(wait).await
            };
            answer = Box::pin(again).await;
        }
        call.ended_with(&answer);
        answer
    }

    async fn acquire_uncounted(self: &Arc<Self>, wait: Wait) -> Result<Option<Ownership>> {
        let engine = &*self.engine;
        engine.check_open()?;
        // Whoever guesses the id of a hold can release it.
        self.engine.random.check().map_err(|error| self.about(error))?;
        let came = if matches!(wait, Wait::For(_)) { self.engine.clock.now() } else { Time::ZERO };
        // What is not always needed is boxed, so that the future of an acquire is small: it is moved several times.
        let first = match engine.route() {
            Route::Local(local) => self.attempt_locally(local, wait)?,
            Route::Direct(direct) => Box::pin(self.attempt_directly(direct, wait, came)).await?,
            Route::IoThread => {
                engine.check_system().map_err(|error| self.about(error))?;
                First::NotMade(None)
            }
        };
        let (place, is_contended) = match first {
            First::Acquired(mut ownership) => {
                ownership.received();
                return Ok(Some(ownership));
            }
            First::Contended(_) if wait == Wait::No => return Ok(None),
            First::Contended(place) => (place, true),
            First::NotMade(place) => (place, false),
            // The usual way of waiting decides how long an outage may last. A local backend has no other way.
            First::Failed(error, open)
                if wait != Wait::No && (self.waits_out(&error) || error.is_outage() && !engine.is_local) =>
            {
                let place = open.and_then(|open| match error.has_no_effect() {
                    true => open.settled(),
                    // It is abandoned in the background.
                    false => open.place(),
                });
                self.note_failure(error);
                (place, false)
            }
            First::Failed(error, open) => {
                if let Some(open) = open {
                    let rest = match wait {
                        Wait::For(limit) => came.after(limit).since(engine.clock.now()),
                        Wait::No | Wait::Forever => Duration::MAX,
                    };
                    // What is not abandoned by then is so in the background.
                    Box::pin(within(&engine.clock, rest, open.abandon_from_caller(&error))).await;
                }
                return Err(error);
            }
        };
        let span = tracing::debug_span!(
            "acquire",
            lock.name = self.spec.target.name.as_str(),
            lock.backend = self.engine.kind,
            lock.primitive = self.spec.target.primitive.as_str(),
        );
        let waited = async {
            let mut acquired = match wait {
                Wait::No => self.attempt_on_io().await?,
                Wait::For(_) | Wait::Forever => Queued::new(self, wait, came, place, is_contended)?.await?,
            };
            acquired.iter_mut().for_each(Ownership::received);
            Ok(acquired)
        };
        let answer: Result<Option<Ownership>> = Box::pin(waited.instrument(span)).await;
        let timed_out = matches!(wait, Wait::For(_)) && !matches!(answer, Ok(Some(_)));
        // If nobody could have the lock, nobody held it: the nodes of the quorum had no say.
        if timed_out && answer.as_ref().err().is_none_or(|error| error.kind() == ErrorKind::Unavailable) {
            self.check_quorum()?;
        }
        answer
    }

    /// One attempt by a system call. Who would wait if need be does not overtake others.
    fn attempt_locally(self: &Arc<Self>, local: &dyn LocalBackend, wait: Wait) -> Result<First> {
        let engine = &*self.engine;
        if self.spec.lease.is_some() || self.spec.options.hold_at_most.is_some() {
            engine.check_system().map_err(|error| self.about(error))?;
        }
        let yields = wait != Wait::No && self.yields_until(&*engine.clock).is_some();
        let mut reserved = if yields { None } else { self.queue().reserve() };
        if reserved.is_none() && wait == Wait::No && engine.backend.is_left_free(&self.spec) {
            reserved = self.queue().reserve_past();
        }
        if reserved.is_none() {
            self.note_contended();
            return Ok(First::Contended(None));
        }
        let sent = if self.spec.lease.is_some() { engine.clock.now() } else { Time::ZERO };
        let attempt = engine.attempt(self, false);
        let asked = catch_panic(|| match wait {
            Wait::No => local.try_acquire(&attempt),
            Wait::For(_) | Wait::Forever => local.begin_wait(&attempt),
        });
        match asked {
            Ok(Outcome::Granted(grant)) => self.grant(attempt, grant, sent).map(First::Acquired),
            Ok(Outcome::Contended { .. }) => {
                self.note_contended();
                self.update(Queue::unreserve);
                Ok(First::Contended(reserved))
            }
            Err(error) => {
                let open = AttemptGuard::of(self, attempt, reserved);
                Ok(First::Failed(self.about(error), Some(open)))
            }
        }
    }

    /// One attempt in the caller's own future, where the backend allows that.
    async fn attempt_directly(self: &Arc<Self>, direct: &dyn DirectBackend, wait: Wait, came: Time) -> Result<First> {
        let engine = &*self.engine;
        engine.check_system().map_err(|error| self.about(error))?;
        loop {
            if wait != Wait::No && self.yields_until(&*engine.clock).is_some() {
                return Ok(First::NotMade(None));
            }
            let Some(open) = AttemptGuard::reserve(self) else { return Ok(First::NotMade(None)) };
            let (attempt, sent, place) = (open.get().clone(), open.sent(), open.place());
            let limit = match wait {
                // One that is repeated has what is left.
                Wait::For(wait) => operation_limit(self.spec.lease).min(came.after(wait).since(sent) + GRACE),
                Wait::No | Wait::Forever => operation_limit(self.spec.lease),
            };
            let asking = match wait {
                Wait::No => direct.try_acquire(&attempt),
                Wait::For(_) | Wait::Forever => direct.begin_wait(&attempt),
            };
            let answer = engine.request(attempt.id, sent.after(limit), open, asking).await;
            return match answer {
                Answer::Received(open, Ok(Some(Outcome::Granted(grant)))) => {
                    match self.grant(open.granted()?, grant, sent) {
                        // The backend answered in time, so it was this process that stood still for a whole lease.
                        Err(error) if error.is_retryable() => Ok(First::NotMade(place)),
                        taken => taken.map(First::Acquired),
                    }
                }
                Answer::Received(open, Ok(Some(Outcome::Contended { .. }))) => {
                    self.note_contended();
                    Ok(First::Contended(open.settled()))
                }
                Answer::Received(open, Ok(None)) => Ok(First::NotMade(open.settled())),
                Answer::Received(open, Err(error)) => Ok(First::Failed(self.about(error), Some(open))),
                Answer::None | Answer::Missed if engine.is_closed() => Err(self.about(closed_meanwhile())),
                Answer::None if wait == Wait::No => Ok(First::Failed(self.about(no_answer(limit)), None)),
                // The queue's own attempt may find a connection that answers.
                Answer::None => Ok(First::NotMade(place)),
                // The caller comes late; what it was granted is no longer there.
                Answer::Missed if matches!(engine.route(), Route::Direct(_)) => continue,
                Answer::Missed => Ok(First::NotMade(None)),
            };
        }
    }

    /// One attempt on the I/O thread.
    async fn attempt_on_io(self: &Arc<Self>) -> Result<Option<Ownership>> {
        let (answer, receiver) = oneshot::channel();
        let waiter = Waiter { answer, since: self.engine.clock.now() };
        if let Some(open) = AttemptGuard::reserve(self) {
            self.engine.spawn(acquire_task::attempt_once(open, waiter))?;
        } else if self.is_held_here() {
            return Ok(None);
        } else {
            // Others of this process ask the backend at this moment. They may get the lock, or no answer.
            let lock_queue = self.clone();
            self.engine.spawn(async move {
                let answer = acquire_task::attempt_behind(&lock_queue).await;
                waiter.send(answer);
            })?;
        }
        receiver.await.unwrap_or_else(|_| Err(self.about(gone())))
    }

    /// Whether the nodes of a quorum could vote at all.
    fn check_quorum(&self) -> Result<()> {
        let votes = self.engine.backend.refusal(&self.spec);
        match votes.filter(|votes| votes.verdict() == Verdict::NoQuorum) {
            None => Ok(()),
            Some(votes) => Err(self.about(
                Error::new(ErrorKind::NoQuorum, "too few nodes voted before the timeout")
                    .with_advice("check the nodes that failed, or wait longer for quarantined nodes")
                    .with_votes(votes),
            )),
        }
    }

    fn cancel(&self, ticket: u64) {
        let (cancelled, empty) = {
            let mut queue = self.queue();
            (queue.cancel(ticket), queue.len() == 0)
        };
        if cancelled.is_some() && empty {
            self.changed.notify_one();
        }
    }
}

/// Whoever was to answer is gone without an answer: a runtime that was handed in has been shut down.
fn gone() -> Error {
    Error::new(ErrorKind::Closed, "the runtime that should have answered has ended")
}

/// A wait in the queue. Completes with `None` when it is over and others had the lock.
struct Queued {
    lock_queue: Arc<LockQueue>,
    /// `None` once the wait is over.
    ticket: Option<u64>,
    receiver: Receiver,
    limit: TimeLimit,
    since: Stopwatch,
}

impl Queued {
    fn new(
        lock_queue: &Arc<LockQueue>,
        wait: Wait,
        came: Time,
        place: Option<u64>,
        is_contended: bool,
    ) -> Result<Self> {
        let engine = &lock_queue.engine;
        engine.check_system().map_err(|error| lock_queue.about(error))?;
        let limit = TimeLimit::new(lock_queue, wait, came, is_contended);
        let since = Stopwatch::start(&*engine.clock);
        let (answer, receiver) = oneshot::channel();
        let waiter = Waiter { answer, since: engine.clock.now() };
        let (ticket, length, task) = {
            let mut queue = lock_queue.queue();
            let (ticket, task) = match place {
                Some(place) => (place, queue.put_back((place, waiter))),
                None => queue.push(waiter),
            };
            (ticket, queue.len(), task)
        };
        lock_queue.labels.queue_length(length);
        // Whoever is first learns from the backend whether there is anybody to wait for.
        if length > 1 || lock_queue.has_live_holds() || is_contended {
            lock_queue.log_waiting();
        }
        // Closed between the check before and the push: nobody would ever answer.
        if let Err(closed) = engine.check_open() {
            lock_queue.refuse(&closed);
        }
        lock_queue.apply(task);
        Ok(Self { lock_queue: lock_queue.clone(), ticket: Some(ticket), receiver, limit, since })
    }

    /// Leaves the queue, if the wait isn't over yet.
    fn leave(&mut self) {
        if let Some(ticket) = self.ticket.take() {
            self.lock_queue.labels.waited(self.since, &*self.lock_queue.engine.clock);
            self.lock_queue.cancel(ticket);
        }
    }
}

impl Future for Queued {
    type Output = Result<Option<Ownership>>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        if let Poll::Ready(answer) = Pin::new(&mut this.receiver).poll(cx) {
            this.leave();
            return Poll::Ready(answer.unwrap_or_else(|_| Err(this.lock_queue.about(gone()))));
        }
        let contended = std::task::ready!(this.limit.poll(&this.lock_queue, cx));
        this.leave();
        // A hold that was on its way at this very moment is as good as one that came before it.
        this.receiver.close();
        Poll::Ready(this.receiver.try_recv().unwrap_or_else(|_| contended.map(|()| None)))
    }
}

impl Drop for Queued {
    fn drop(&mut self) {
        // What was or will be sent to the receiver is a ownership, which gives itself back.
        self.leave();
    }
}
