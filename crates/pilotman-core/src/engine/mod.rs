//! The engine: everything about holding a lock that does not depend on the backend.
//!
//! A [`LockQueue`] decides which task of this process gets a lock next. A [`Hold`] is one grant. Its
//! [lease state](hold::lease_state) has the deadline, and says whether it is at risk or lost. An [`Ownership`] is one
//! caller's right to a hold; guards wrap it.
//!
//! The folders follow the life of a lock: [acquire], [hold] and [release]. [contention] decides what a refusal means,
//! and [route] carries requests to the backend.
//!
//! # An acquire
//!
//! 1. [`Engine::lock_queue`] looks up the lock's queue in the [registry], or prepares the lock. If there is a line, a
//!    caller that waits [stands in it](acquire::early_admission) first.
//! 2. [`LockQueue::acquire`] takes a slot from the [admission], and reserves the right to ask the backend if no other
//!    task is ahead ([`queue::Queue::reserve`]).
//! 3. The caller makes one attempt, on the route that the [adapter] chooses: a system call (`attempt_locally`), a
//!    [request](route::request) that the caller's future polls (`attempt_directly`), or a task on the [I/O thread](io)
//!    (`attempt_on_io_thread`).
//! 4. [`LockQueue::grant`] creates the hold, and registers it with the [deadlines] and the [renewer].
//!
//! If the caller drops its future, [`acquire::attempt::AttemptGuard`] passes the attempt to the [releaser], which
//! abandons it. Until then it is a *stray* in the name's [contention] state, and
//! [`contention::Contention::judge_refusal`] takes no refusal for a rival.
//!
//! # A wait
//!
//! 1. If the lock is taken, the caller joins the queue (`QueuedWait`).
//! 2. [`LockQueue::apply`] starts one [acquire task](acquire::task) for the lock. That task waits at the backend.
//! 3. The task passes a grant to the waiter that is first at that moment (`AcquireTask::deliver`). A long line of
//!    readers [shares](hold::sharing) it.
//! 4. At the timeout, [`acquire::time_limit::TimeLimit`] ends the wait. It reports [contention] only if the
//!    lock was recently known to be taken: the backend said so, or this process held it. Otherwise it reports an outage.
//! 5. If the caller isn't polled then, an alarm takes it out of the queue.
//!
//! # A hand-off
//!
//! 1. [`Ownership::end`] finds a waiter in the queue, and checks that the hold is still valid.
//! 2. [`queue::Queue::hand_off`] returns that waiter, unless the limit on consecutive local hand-offs is reached.
//! 3. [`Engine::next_token`] creates a fencing token, and the waiter gets a new ownership of the same hold.
//! 4. An owner that awaits its release learns from that token, or from a check, whether it was held until then.
//!
//! # A release
//!
//! 1. Without a hand-off, [`Ownership::end`] calls [`LockQueue::release`].
//! 2. The caller releases the hold by a system call, or by polling a request ([`release::DeferredRelease`]). The
//!    [releaser] takes over if the caller has dropped the guard or the request has failed.
//! 3. [`LockQueue::after_release`] lets the next waiter of this process ask the backend.
//!
//! A normal [exit](release::exit) of the process waits for the releases that have started, and so does
//! [close](release::close). Each call to the backend has a [budget](crate::calls::budget), and many releases go out in
//! [batches](route::batches).
//!
//! # A loss
//!
//! 1. A deadline passes ([deadlines]), a renewal finds the hold gone ([renewer]), or the backend reports a loss.
//! 2. [`Hold::lose`] records the reason.
//! 3. [`LockQueue::on_loss`] wakes the holder, cleans up, and lets the next waiter ask the backend.
//! 4. The loss is logged, because all lines were [held back](crate::logs::hold_back) until now.

use std::collections::BTreeSet;
use std::fmt;
use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use foldhash::HashMap;
use tokio::runtime::Handle;
use tokio::sync::{Notify, OnceCell, watch};

use crate::backend::{
    Attempt, AttemptId, Backend, Environment, Events, Holding, Inspection, Report, Spec, Tuning, operation_timeout,
};
use crate::calls::budget::Pace;
use crate::calls::{admission, deadlines};
use crate::clock::{Clock, Time};
use crate::election::LeaderRead;
use crate::outage_log::OutageLog;
use crate::primitives::Flights;
use crate::random::Random;
use crate::sync::lock;
use crate::{
    Capabilities, Error, ErrorKind, Labels, LockOptions, LossReason, Name, Primitive, Result, Target, Votes, Waiver,
};

mod acquire;
mod contention;
mod failover;
mod hold;
mod lock_queue;
mod queries;
pub(crate) mod queue;
mod registry;
mod release;
mod route;
mod spec_key;

pub(crate) use acquire::time_limit::GRACE;
pub(crate) use acquire::{Arrival, Wait};
pub(crate) use hold::ownership::Ownership;
use hold::renewer;
pub use hold::sharing::SHORT_LINE;
pub(crate) use hold::{Hold, Owner};
pub(crate) use lock_queue::LockQueue;
use release::exit::ExitDelay;
pub(crate) use release::exit::install_handler as install_exit_handler;
use release::releaser;
pub(crate) use release::releaser::Gathering;
use route::{adapter, io};

/// The state shared by a `Locks` and all of its locks and guards.
pub(crate) struct Engine {
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) kind: &'static str,
    pub(crate) capabilities: Capabilities,
    pub(crate) tuning: Tuning,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) random: Arc<dyn Random>,
    runtime: Option<Handle>,
    /// The labels that identify this program as a holder.
    pub(crate) labels: Labels,
    pub(crate) adapter: adapter::Adapter,
    pub(crate) registry: Arc<registry::Registry>,
    /// The callers of `get_or_fill` that wait for a value.
    pub(crate) flights: Flights,
    pub(crate) inspections: queries::Queries<Target, Inspection>,
    /// By the election's name, and the time limit of its requests.
    pub(crate) leader_reads: queries::Queries<(Name, Duration), LeaderRead>,
    single_reads: acquire::single_reads::SingleReads,
    waiting_readers: hold::sharing::WaitingReaders,
    /// The holds that are subscribed to backend events, by id.
    subscribed_holds: Mutex<HashMap<AttemptId, Weak<Hold>>>,
    /// Attempts that wait in the backend's queue, and the lock queues that receive their contention reports.
    enqueued: Mutex<HashMap<AttemptId, Weak<LockQueue>>>,
    /// Lease deadlines.
    deadlines: Arc<deadlines::Deadlines>,
    /// Deadlines of requests that run in callers' futures.
    request_deadlines: Arc<deadlines::Deadlines>,
    admission: Option<Arc<admission::Admission>>,
    renewer: Arc<renewer::Renewer>,
    releaser: releaser::Releaser,
    /// The losses whose lines are not yet [in the log](hold::unlogged).
    unlogged_losses: Arc<release::wait_group::WaitGroup>,
    /// See [`Self::unanswered`].
    unanswered: AtomicU64,
    /// How many leftovers the backend has reported for the latest page of a prune.
    pub(crate) prune_progress: AtomicUsize,
    /// The builder's setting, for locks that have none of their own.
    operation_timeout: Option<Duration>,
    pub(crate) waivers: BTreeSet<Waiver>,
    pub(crate) pace: Arc<Pace>,
    /// Shared by all jobs, which would otherwise each log the same outage.
    pub(crate) outage_log: OutageLog,
    member_check: Arc<tokio::sync::Mutex<failover::MemberCheck>>,
    /// See [`Self::watch_demotions`].
    last_demotion: watch::Sender<Option<Error>>,
    closed: AtomicBool,
    /// Notified when `closed` is set.
    closing: Notify,
    /// Whether `close` has stopped waiting for the pending work.
    has_given_up: AtomicBool,
    backend_closed: OnceCell<()>,
    /// The fork generation in which the engine was created. A forked child has a different one.
    generation: u32,
    /// The random half of all attempt ids, generated on first use.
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
        options: &LockOptions,
    ) -> Arc<Self> {
        crate::fork::start_counting();
        crate::metrics::describe();

        let tuning = backend.tuning();
        let request_deadlines = deadlines::Deadlines::new(clock.clone());
        let engine = Arc::new_cyclic(|this: &Weak<Self>| Self {
            kind: backend.kind(),
            admission: admission::Admission::new(&tuning, &clock, &request_deadlines),
            capabilities: backend.capabilities(),
            tuning,
            adapter: adapter::Adapter::new(&*backend),
            backend,
            deadlines: deadlines::Deadlines::new(clock.clone()),
            request_deadlines,
            renewer: renewer::Renewer::new(this.clone()),
            releaser: releaser::Releaser::default(),
            registry: registry::Registry::new(clock.clone()),
            flights: Flights::default(),
            inspections: Arc::default(),
            leader_reads: Arc::default(),
            single_reads: Arc::default(),
            waiting_readers: hold::sharing::WaitingReaders::default(),
            pace: Pace::new(clock.clone()),
            operation_timeout: options.operation_timeout,
            waivers: options.allow.clone(),
            clock,
            random,
            runtime,
            labels,
            subscribed_holds: Mutex::default(),
            enqueued: Mutex::default(),
            unlogged_losses: Arc::default(),
            unanswered: AtomicU64::new(0),
            prune_progress: AtomicUsize::new(0),
            outage_log: OutageLog::default(),
            member_check: Arc::default(),
            last_demotion: watch::Sender::new(None),
            closed: AtomicBool::new(false),
            closing: Notify::new(),
            has_given_up: AtomicBool::new(false),
            backend_closed: OnceCell::new(),
            generation: crate::fork::generation(),
            id_prefix: OnceLock::new(),
            next_id: AtomicU64::new(0),
        });

        // The backend starts last, because it reports its events to the engine.
        let sink: Weak<dyn crate::backend::Sink> = Arc::downgrade(&engine) as _;
        engine.backend.start(Environment {
            clock: engine.clock.clone(),
            random: engine.random.clone(),
            events: Events::new(sink),
            labels: engine.labels.clone(),
            operation_timeout: engine.operation_timeout(),
            waivers: engine.waivers.clone(),
        });
        engine
    }

    /// Returns the time limit for a request that belongs to no hold.
    pub(crate) fn operation_timeout(&self) -> Duration {
        operation_timeout(self.operation_timeout.or(self.tuning.default_timeout), None)
    }

    /// Returns how long a call without a deadline waits for the program's pool: one lease.
    pub(crate) fn patience(&self, lease: Option<Duration>) -> Duration {
        let lease = lease.or_else(|| self.capabilities.lease?.default);
        lease.unwrap_or_else(|| self.operation_timeout())
    }

    /// Returns the lock queue for this target and these options, creating it if necessary.
    pub(crate) fn lock_queue(self: &Arc<Self>, target: Target, options: LockOptions) -> Result<Arc<LockQueue>> {
        let options = self.with_defaults(target.primitive, options);
        let key = (target, options);
        if let Some(lock_queue) = self.registry.get(self, &key) {
            return Ok(lock_queue);
        }
        let (target, options) = key;
        self.check_support(&target, &options)?;
        let prepared =
            self.backend.prepare(&target, &options).map_err(|error| self.add_context(&target.name, error))?;
        let lease = self.lease_for(&options);
        Ok(self.registry.insert(self, &Arc::new(Spec { target, options, lease, prepared })))
    }

    fn with_defaults(&self, primitive: Primitive, mut options: LockOptions) -> LockOptions {
        // Tokens that come one by one would keep a line of readers from sharing a hold, so only those who ask get one.
        if primitive == Primitive::Read
            && self.backend.extensions().shared_reads.is_some_and(|reads| !reads.can_mint_several())
        {
            options.without_token = true;
        }
        options.operation_timeout =
            options.operation_timeout.or(self.operation_timeout).or_else(|| self.tuning.timeout_for(options.lease));
        options
    }

    fn lease_for(&self, options: &LockOptions) -> Option<Duration> {
        self.capabilities.lease.and_then(|bounds| options.lease.or(bounds.default))
    }

    /// Fails if the backend has no such lock, or can't follow its options.
    fn check_support(&self, target: &Target, options: &LockOptions) -> Result<()> {
        if !self.capabilities.supports(target.primitive)
            && let Some(describe) = self.backend.extensions().describe
            && let Some(error) = describe.unsupported(target.primitive)
        {
            return Err(self.add_context(&target.name, error));
        }
        self.capabilities.check(&self.tuning, target, options).map_err(|error| self.add_context(&target.name, error))
    }

    /// Returns whether the lock is in a [free turn](crate::backend::FreeTurns).
    fn is_left_free(&self, spec: &Spec) -> bool {
        self.backend.extensions().leave_free.is_some_and(|turns| turns.is_left_free(spec))
    }

    /// Returns the votes of a quorum from the last failed acquire of this lock.
    pub(crate) fn refusal(&self, spec: &Spec) -> Option<Votes> {
        self.backend.extensions().voting?.refusal(spec)
    }

    /// Adds the names of the lock and the backend to an error.
    fn add_context(&self, name: &Name, error: Error) -> Error {
        error.with_lock(name.as_str()).with_backend(self.kind)
    }

    /// Fails with `Closed` if this process is a forked child.
    pub(crate) fn check_not_forked(&self) -> Result<()> {
        if self.is_forked() {
            return Err(Error::new(ErrorKind::Closed, "these locks belong to the parent of this forked process")
                .with_advice("create a new Locks in the child")
                .with_backend(self.kind));
        }
        Ok(())
    }

    /// Fails with `Closed` if `close` was called, or if this process is a forked child.
    pub(crate) fn check_open(&self) -> Result<()> {
        self.check_not_forked()?;
        if self.is_closed() {
            return Err(Error::new(ErrorKind::Closed, "these locks have been closed").with_backend(self.kind));
        }
        Ok(())
    }

    /// Fails if the timer or the I/O thread can't start. Waits, renewals and loss detection depend on both.
    fn check_timer_and_io(&self) -> Result<()> {
        self.clock.check()?;
        match self.runtime {
            Some(_) => Ok(()),
            None => io::thread().map(drop),
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    fn is_forked(&self) -> bool {
        self.generation != crate::fork::generation()
    }

    fn new_attempt(&self, lock_queue: &LockQueue, waits: bool) -> Attempt {
        Attempt { id: self.new_id(), spec: lock_queue.spec.clone(), waits }
    }

    fn new_id(&self) -> AttemptId {
        let prefix = *self.id_prefix.get_or_init(|| self.random.next());
        AttemptId(u128::from(prefix) << 64 | u128::from(self.next_id.fetch_add(1, Ordering::Relaxed)))
    }

    /// Spawns a task on the user's runtime if one was provided, otherwise on the I/O thread.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> Result<()> {
        match &self.runtime {
            // Detach the task: it reports its own result.
            Some(handle) => drop(handle.spawn(task)),
            None => io::thread()?.spawn(task),
        }
        Ok(())
    }

    /// Runs `work` to completion on the I/O runtime. Any executor can await the result.
    pub(crate) async fn on_io<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        // A forked child shares the parent's sockets, so its request could corrupt the parent's connection.
        self.check_not_forked()?;
        let (sender, receiver) = tokio::sync::oneshot::channel();
        self.spawn(async move {
            // The caller may have been cancelled.
            let _ = sender.send(work.await);
        })?;
        receiver.await.unwrap_or_else(|_| Err(Error::new(ErrorKind::Closed, "the I/O runtime has shut down")))
    }

    fn unsubscribe(&self, hold: &Hold) {
        lock(&self.subscribed_holds).remove(&hold.id());
    }

    /// Subscribes the hold to the backend's events.
    fn subscribe(&self, hold: &Arc<Hold>) {
        lock(&self.subscribed_holds).insert(hold.id(), Arc::downgrade(hold));
    }

    fn waiting_queue(&self, id: AttemptId) -> Option<Arc<LockQueue>> {
        lock(&self.enqueued).get(&id)?.upgrade()
    }

    fn subscribed_hold(&self, id: AttemptId) -> Option<Arc<Hold>> {
        lock(&self.subscribed_holds).get(&id)?.upgrade()
    }
}

pub(crate) fn closed_during_wait() -> Error {
    Error::new(ErrorKind::Closed, "the locks were closed during the wait")
}

impl crate::backend::Sink for Engine {
    fn lost(&self, id: AttemptId, reason: LossReason) {
        if let Some(hold) = self.subscribed_hold(id) {
            hold.lose(reason, None);
        }
    }

    fn at_risk(&self, id: AttemptId) {
        if let Some(hold) = self.subscribed_hold(id) {
            hold.set_at_risk(true);
        }
    }

    fn extended(&self, id: AttemptId, valid_from: Time) {
        if let Some(hold) = self.subscribed_hold(id) {
            hold.extend(valid_from);
        }
    }

    fn report(&self, id: AttemptId, report: Report) {
        if let Some(lock_queue) = self.waiting_queue(id) {
            lock_queue.wait_reported(id, report);
        }
    }

    fn rival_shown(&self, name: &Name, id: AttemptId) {
        match self.waiting_queue(id) {
            Some(lock_queue) => lock_queue.wait_reported(id, Report::RivalShown),
            None => self.registry.name_state(name).lock().rival_shown(id),
        }
    }

    fn wait_ends(&self, id: AttemptId) -> Option<Time> {
        self.waiting_queue(id)?.queue().waiters().map(|waiter| waiter.ends).min()
    }

    fn unsettled(&self, name: &Name, at_most: Duration) -> AttemptId {
        let id = self.new_id();
        let stray = contention::Stray::lapsing(self.clock.now().after(at_most));
        self.add_stray(&self.registry.name_state(name), id, stray);
        id
    }

    fn settled(&self, name: &Name, id: AttemptId) {
        self.registry.name_state(name).record(|state| state.settled(id));
    }

    fn exit_delay(self: Arc<Self>) -> Option<Box<dyn Send + Sync>> {
        Some(Box::new(self.delay_exit_for_cleanup()?))
    }

    fn pruned(&self, leftovers: usize) {
        self.prune_progress.fetch_add(leftovers, Ordering::Relaxed);
    }

    fn holds(&self, at_most: usize) -> Vec<Arc<Holding>> {
        let holds: Vec<_> = lock(&self.subscribed_holds).values().take(at_most).cloned().collect();
        // Dropping the last reference to a hold locks other mutexes, so the upgrades come afterwards.
        holds.iter().filter_map(Weak::upgrade).map(|hold| hold.holding().clone()).collect()
    }

    fn reconnected(&self) {
        self.renewer.renew_all_now(self.clock.now());
    }
}

impl fmt::Debug for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Engine").field("backend", &self.backend).finish_non_exhaustive()
    }
}
