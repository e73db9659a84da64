//! The engine: everything about holding a lock that does not depend on the backend.
//!
//! **An acquire** is [`LockQueue::acquire`]. If nobody of this process is before the caller ([`queue::Queue::reserve`]), it makes one
//! attempt: by a system call (`attempt_locally`), in the caller's own future (`attempt_directly`, [`Engine::request`]), or on
//! the I/O thread (`attempt_on_io`), whichever the backend allows. What it was granted becomes a [`Hold`] (`Hold::take`), and
//! the caller's right to it a [`Ownership`].
//!
//! **A wait** begins when that attempt finds the lock taken: the caller stands in the queue (`acquire::Queued`), and one task for
//! each lock, the [acquire_task], waits at the backend for whoever is first. `TimeLimit` ends the wait, and finds out whether it was for
//! others or for the server.
//!
//! **A release** is `Ownership::end`, or a drop. A waiter of this process gets the hold (**a hand-off**: `ownership::hand_off`), with
//! a token of its own. Otherwise the backend gets it ([`Hold::give_to_backend`]): by a system call, in the caller's own future
//! (`release::Unreleased`), or in the background ([releaser]).
//!
//! **A loss** is [`Hold::lose`]. It is called when the lease has ended ([deadlines], whatever else hangs), when a renewal finds the
//! hold gone ([renewer]), or when the backend reports it (`Sink::lost`).
//!
//! | file | what it does |
//! |---|---|
//! | `acquire` | an acquire, from the call to the hold |
//! | `attempt` | one attempt at the backend, until its outcome is known |
//! | `request` | requests that the caller's own future makes |
//! | `queue` | who of this process is next |
//! | `acquire_task` | asks the backend on behalf of the first waiter |
//! | `time_limit` | ends a wait |
//! | `contention` | whether others are known to have the lock |
//! | `hold` | a hold: its lease, its state, its loss |
//! | `ownership` | the right of one caller to a hold, and the hand-off to the next |
//! | `release` | the release of a hold at the backend |
//! | `releaser` | gives back in the background |
//! | `deadlines` | ends leases and requests in time |
//! | `renewer` | renews leases, many at once |
//! | `lock_queue` | one lock of this process: its queue and what the backend prepared for it |
//! | `spec_key` | what tells locks apart |
//! | `recent` | what was prepared for locks that were in use a moment ago |
//! | `io` | the thread for what has no caller |

use std::collections::HashMap;
use std::fmt;
use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use tokio::runtime::Handle;

use crate::backend::{Attempt, AttemptId, Backend, Environment, Events, Spec};
use crate::clock::{Clock, Time};
use crate::random::Random;
use crate::sync::lock;
use crate::{Capabilities, Error, ErrorKind, Labels, LockOptions, LossReason, Result, Target};

mod acquire;
mod acquire_task;
mod attempt;
mod contention;
mod deadlines;
mod hold;
mod io;
mod lock_queue;
mod ownership;
pub(crate) mod queue;
mod recent;
mod release;
mod releaser;
mod renewer;
mod request;
pub(crate) mod select;
mod spec_key;
mod time_limit;
mod under_way;

pub(crate) use acquire::Wait;
pub(crate) use hold::Hold;
pub(crate) use lock_queue::LockQueue;
pub(crate) use ownership::Ownership;
use spec_key::{LockKey, SpecKey};

/// `close` waits this long for background releases, and as long again for the backend.
const CLOSE_LIMIT: Duration = Duration::from_secs(2);

/// See the [module](self).
pub(crate) struct Engine {
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) kind: &'static str,
    pub(crate) capabilities: Capabilities,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) random: Arc<dyn Random>,
    runtime: Option<Handle>,
    /// What this program says of itself.
    pub(crate) labels: Labels,
    lock_queues: Mutex<HashMap<SpecKey, Weak<LockQueue>>>,
    recent: Arc<recent::Recent>,
    /// Holds about which the backend may report, by id.
    reported: Mutex<HashMap<AttemptId, Weak<Hold>>>,
    /// Attempts that wait in the backend's queue.
    enqueued: Mutex<HashMap<AttemptId, contention::Enqueued>>,
    /// Of leases.
    deadlines: Arc<deadlines::Deadlines>,
    /// Of requests that callers make themselves.
    requests: Arc<deadlines::Deadlines>,
    renewer: Arc<renewer::Renewer>,
    releaser: releaser::Releaser,
    closed: AtomicBool,
    backend_closed: AtomicBool,
    generation: u32,
    /// The unguessable half of attempt ids, drawn with the first attempt.
    id_prefix: OnceLock<u64>,
    next_id: AtomicU64,
}

impl Engine {
    pub(crate) fn new(
        backend: Arc<dyn Backend>,
        clock: Arc<dyn Clock>,
        random: Arc<dyn Random>,
        runtime: Option<Handle>,
        labels: Labels,
    ) -> Arc<Self> {
        crate::fork::count();
        crate::metrics::describe();
        let engine = Arc::new_cyclic(|this: &Weak<Self>| Self {
            kind: backend.kind(),
            capabilities: backend.capabilities(),
            backend,
            deadlines: deadlines::Deadlines::new(clock.clone()),
            requests: deadlines::Deadlines::new(clock.clone()),
            renewer: renewer::Renewer::new(this.clone()),
            releaser: releaser::Releaser::new(this.clone()),
            recent: recent::Recent::new(clock.clone()),
            clock,
            random,
            runtime,
            labels,
            lock_queues: Mutex::default(),
            reported: Mutex::default(),
            enqueued: Mutex::default(),
            closed: AtomicBool::new(false),
            backend_closed: AtomicBool::new(false),
            generation: crate::fork::generation(),
            id_prefix: OnceLock::new(),
            next_id: AtomicU64::new(0),
        });
        let sink: Weak<dyn crate::backend::Sink> = Arc::downgrade(&engine) as _;
        engine.backend.start(Environment {
            clock: engine.clock.clone(),
            random: engine.random.clone(),
            events: Events::new(sink, engine.labels.as_str()),
        });
        engine
    }

    /// The lock queue of a target with these options, new or shared.
    pub(crate) fn lock_queue(self: &Arc<Self>, target: Target, options: LockOptions) -> Result<Arc<LockQueue>> {
        let name = target.name.shared();
        let about = |error: Error| error.with_lock(&name).with_backend(self.kind);
        if !self.capabilities.supports(target.primitive)
            && let Some(error) = self.backend.unsupported(target.primitive)
        {
            return Err(about(error));
        }
        self.capabilities.check(&target, &options).map_err(about)?;
        let wanted = (target, options);
        if let Some(lock_queue) = lock(&self.lock_queues).get(&wanted as &dyn LockKey).and_then(Weak::upgrade) {
            return Ok(lock_queue);
        }
        // Foreign code, so not under the mutex; whoever is faster makes the lock queue.
        let spec = match self.recent.take(&wanted) {
            Some(spec) => spec,
            None => {
                let (target, options) = wanted;
                let prepared = self.backend.prepare(&target, &options).map_err(about)?;
                let lease = self.capabilities.lease.and_then(|bounds| options.lease.or(bounds.default));
                Arc::new(Spec { target, options, lease, prepared })
            }
        };
        let key = SpecKey(spec.clone());
        let lock_queue = Arc::new(LockQueue::new(spec, self));
        let mut lock_queues = lock(&self.lock_queues);
        if let Some(faster) = lock_queues.get(&key).and_then(Weak::upgrade) {
            // The one that is not needed looks at the lock queues when it is dropped.
            drop(lock_queues);
            return Ok(faster);
        }
        // The key of one that is about to be forgotten is another spec.
        lock_queues.remove(&key);
        lock_queues.insert(key, Arc::downgrade(&lock_queue));
        Ok(lock_queue)
    }

    fn forget_lock_queue(&self, spec: &Arc<Spec>) {
        let key = SpecKey(spec.clone());
        {
            let mut lock_queues = lock(&self.lock_queues);
            if lock_queues.get(&key).is_none_or(|lock_queue| lock_queue.strong_count() > 0) {
                return;
            }
            lock_queues.remove(&key);
        }
        if !self.is_closed() && !self.is_forked() {
            self.recent.keep(key);
        }
    }

    /// Refuses work after `close` and in a forked child.
    pub(crate) fn check_open(&self) -> Result<()> {
        if self.is_forked() {
            return Err(Error::new(
                ErrorKind::Closed,
                "these locks belong to the process that this one was forked from",
            )
            .with_advice("make new ones in the child")
            .with_backend(self.kind));
        }
        if self.is_closed() {
            return Err(Error::new(ErrorKind::Closed, "these locks have been closed").with_backend(self.kind));
        }
        Ok(())
    }

    /// Refuses work where the system refuses the threads and descriptors without which nobody would wait, renew or tell a loss.
    fn check_system(&self) -> Result<()> {
        self.clock.check()?;
        match self.runtime {
            Some(_) => Ok(()),
            None => io::thread().map(drop),
        }
    }

    fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    fn is_forked(&self) -> bool {
        self.generation != crate::fork::generation()
    }

    fn attempt(&self, lock_queue: &LockQueue, waits: bool) -> Attempt {
        let prefix = *self.id_prefix.get_or_init(|| self.random.next());
        let count = self.next_id.fetch_add(1, Ordering::Relaxed);
        let id = AttemptId(u128::from(prefix) << 64 | u128::from(count));
        Attempt { id, spec: lock_queue.spec.clone(), waits }
    }

    /// Runs a task on the I/O thread, or on the runtime that was handed in.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> Result<()> {
        match &self.runtime {
            // The task reports what it finds itself; nobody waits for its end.
            Some(handle) => drop(handle.spawn(task)),
            None => io::thread()?.spawn(task),
        }
        Ok(())
    }

    /// Runs a future that needs the I/O runtime to its end, wherever it is polled from.
    pub(crate) async fn on_io<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        self.spawn(async move {
            // A receiver that is gone no longer wants to know.
            let _ = sender.send(work.await);
        })?;
        receiver.await.unwrap_or_else(|_| Err(Error::new(ErrorKind::Closed, "the I/O runtime has ended")))
    }

    /// Asks the backend something: here if it is local, on the I/O thread otherwise.
    pub(crate) async fn ask<T: Send + 'static>(
        &self,
        question: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let answer = match self.backend.local() {
            Some(_) => question.await,
            None => self.on_io(question).await,
        };
        answer.map_err(|error| error.with_backend(self.kind))
    }

    /// Whether the backend reports about holds that nobody has asked it to watch.
    fn reports(&self) -> bool {
        self.backend.local().is_none() || self.capabilities.lease.is_some()
    }

    fn forget_report(&self, hold: &Hold) {
        lock(&self.reported).remove(&hold.id());
    }

    /// Lets the backend's reports about this hold reach it.
    fn report_to(&self, hold: &Arc<Hold>) {
        lock(&self.reported).insert(hold.id(), Arc::downgrade(hold));
    }

    fn reported(&self, id: AttemptId) -> Option<Arc<Hold>> {
        lock(&self.reported).get(&id)?.upgrade()
    }

    /// See [`Locks::close`](crate::Locks::close).
    pub(crate) async fn close(self: &Arc<Self>) {
        if self.is_forked() {
            return;
        }
        if !self.closed.swap(true, Ordering::AcqRel) {
            let lock_queues: Vec<_> = lock(&self.lock_queues).values().filter_map(Weak::upgrade).collect();
            for lock_queue in lock_queues {
                lock_queue.refuse(&closed_meanwhile());
            }
            self.requests.end_all();
        }
        // Local backends have nothing that lives on the I/O thread, which need not be started for them.
        if self.backend.local().is_some() {
            return self.drain().await;
        }
        let engine = self.clone();
        let drained = self.on_io(async move {
            engine.drain().await;
            Ok(())
        });
        if let Err(error) = drained.await {
            tracing::warn!(%error, lock.backend = self.kind, "closed without waiting for pending releases");
        }
    }

    /// Waits for what is under way, then closes the backend unless holds are out, with the last of which it goes.
    async fn drain(&self) {
        if select::within(&self.clock, CLOSE_LIMIT, self.releaser.idle()).await.is_none() {
            tracing::warn!(
                lock.backend = self.kind,
                pending = self.releaser.pending(),
                "closed before everything was released; the backend frees the rest itself, at the latest when its leases end"
            );
        }
        if !self.has_holds() && !self.backend_closed.swap(true, Ordering::AcqRel) {
            select::within(&self.clock, CLOSE_LIMIT, self.backend.close()).await;
        }
    }

    /// Whether any hold of this process is out.
    fn has_holds(&self) -> bool {
        let lock_queues: Vec<_> = lock(&self.lock_queues).values().filter_map(Weak::upgrade).collect();
        lock_queues.iter().any(|lock_queue| lock_queue.queue().out() > 0)
    }

    /// The backend of closed locks is closed with the last hold.
    fn hold_ended(self: &Arc<Self>) {
        let last = self.is_closed() && !self.has_holds();
        if last && !self.backend_closed.swap(true, Ordering::AcqRel) {
            let backend = self.backend.clone();
            // With the runtime gone there are no connections left to close.
            let _ = self.spawn(async move { backend.close().await });
        }
    }
}

fn closed_meanwhile() -> Error {
    Error::new(ErrorKind::Closed, "the locks were closed during the wait")
}

impl crate::backend::Sink for Engine {
    fn lost(&self, id: AttemptId, reason: LossReason) {
        if let Some(hold) = self.reported(id) {
            hold.lose(reason, None);
        }
    }

    fn at_risk(&self, id: AttemptId) {
        if let Some(hold) = self.reported(id) {
            hold.set_at_risk(true);
        }
    }

    fn extended(&self, id: AttemptId, valid_from: Time) {
        if let Some(hold) = self.reported(id) {
            hold.extend(valid_from);
        }
    }

    fn contended(&self, id: AttemptId) {
        self.contention_reported(id);
    }

    fn reconnected(&self) {
        self.renewer.hasten(self.clock.now());
    }
}

impl fmt::Debug for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Engine").field("backend", &self.backend).finish_non_exhaustive()
    }
}
