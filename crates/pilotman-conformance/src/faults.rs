//! A backend that injects faults between the engine and another backend.
//!
//! [`Faulty`] forwards every call to the inner backend. It hides whether that backend is local, so the engine treats it
//! like a server. Use [`Faults`] to inject a fault into an operation at any time, and to read the call log.
//!
//! ```
//! use pilotman_conformance::faults::{Faulty, Operation};
//! use pilotman_core::memory::MemoryBackend;
//! use pilotman_core::{ErrorKind, Locks};
//!
//! let backend = Faulty::new(MemoryBackend::new());
//! let faults = backend.faults();
//! let locks = pilotman_core::blocking::Locks::from(Locks::new(backend));
//! faults.fail(Operation::TryAcquire, pilotman_core::Error::unavailable("the network is down"));
//! assert_eq!(locks.mutex("a").try_acquire().unwrap_err().kind(), ErrorKind::Unavailable);
//! assert_eq!(faults.calls(Operation::TryAcquire), 1);
//! faults.heal();
//! assert!(locks.mutex("a").try_acquire().unwrap().is_some());
//! ```

use std::collections::HashMap;
use std::fmt;
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::Poll;
use std::time::Duration;

use pilotman_core::backend::{AttemptId, Backend, Environment, Events};
use pilotman_core::clock::{Clock, Sleep, SystemClock, Time};
use pilotman_core::memory::MemoryBackend;
use pilotman_core::unstable::lock;
use pilotman_core::{Error, Locks, LossReason, Result, Waiting};
use tokio::sync::watch;

mod backend;
mod direct;
mod extensions;

/// An operation of the backend interface that can have a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Operation {
    /// [`Backend::check`].
    Check,
    /// [`Backend::try_acquire`].
    TryAcquire,
    /// [`Backend::enqueue`].
    Enqueue,
    /// [`Backend::watch`].
    Watch,
    /// [`Backend::abandon`].
    Abandon,
    /// [`Backend::renew`], [`Detach::detach`](pilotman_core::backend::Detach::detach) and
    /// [`Detach::renew_detached`](pilotman_core::backend::Detach::renew_detached).
    Renew,
    /// [`Backend::release`] and [`Detach::release_detached`](pilotman_core::backend::Detach::release_detached).
    Release,
    /// [`Backend::mint`].
    Mint,
    /// [`Upgrade::upgrade`](pilotman_core::backend::Upgrade::upgrade).
    Upgrade,
    /// [`Upgrade::try_upgrade`](pilotman_core::backend::Upgrade::try_upgrade).
    TryUpgrade,
    /// [`Inspect::inspect`](pilotman_core::backend::Inspect::inspect).
    Inspect,
    /// [`List::list`](pilotman_core::backend::List::list).
    List,
    /// [`ForceRelease::force_release`](pilotman_core::backend::ForceRelease::force_release).
    ForceRelease,
    /// [`Backend::close`].
    Close,
}

impl Operation {
    /// All operations.
    pub const ALL: [Self; 14] = [
        Self::Check,
        Self::TryAcquire,
        Self::Enqueue,
        Self::Watch,
        Self::Abandon,
        Self::Renew,
        Self::Release,
        Self::Mint,
        Self::Upgrade,
        Self::TryUpgrade,
        Self::Inspect,
        Self::List,
        Self::ForceRelease,
        Self::Close,
    ];
}

/// A fault to inject into a call.
#[derive(Debug, Clone)]
enum Fault {
    /// The call hangs, and is only forwarded once the fault is healed.
    Hang,
    /// The call fails without being forwarded. The number says how many calls fail; with `None`, all fail until the
    /// fault is healed.
    Fail(Error, Option<usize>),
    /// The call is forwarded after this delay.
    Delay(Duration),
    /// The call is forwarded, but its reply is delayed. `None` drops the reply for good.
    DelayReply(Option<Duration>),
}

/// A call in the log.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Call {
    /// The time of the call, by the engine's clock.
    pub at: Time,
    /// The operation.
    pub operation: Operation,
    /// The ids of the attempts or holds that the call concerns.
    pub ids: Vec<AttemptId>,
}

/// Controls the faults of a [`Faulty`] backend, and gives access to its call log. Clones share their state.
#[derive(Clone)]
pub struct Faults(Arc<Shared>);

struct Shared {
    faults: Mutex<HashMap<Operation, Fault>>,
    log: Mutex<Vec<Call>>,
    /// Incremented whenever a fault is set or healed.
    version: watch::Sender<u64>,
    /// The error that ends the running calls.
    interruption: watch::Sender<Option<Error>>,
    environment: OnceLock<Environment>,
}

impl Faults {
    fn set(&self, operation: Operation, fault: Fault) {
        lock(&self.0.faults).insert(operation, fault);
        self.bump_version();
    }

    fn bump_version(&self) {
        self.0.version.send_modify(|version| *version += 1);
    }

    /// Makes calls hang until the fault is healed. They are then forwarded if their caller still waits.
    pub fn hang(&self, operation: Operation) {
        self.set(operation, Fault::Hang);
    }

    /// Makes all operations hang.
    pub fn hang_all(&self) {
        for operation in Operation::ALL {
            self.hang(operation);
        }
    }

    /// Makes calls fail with this error, without forwarding them.
    pub fn fail(&self, operation: Operation, error: Error) {
        self.set(operation, Fault::Fail(error, None));
    }

    /// Makes the next `times` calls fail with this error, without forwarding them. Later calls are forwarded.
    pub fn fail_times(&self, operation: Operation, times: usize, error: Error) {
        self.set(operation, Fault::Fail(error, Some(times)));
    }

    /// Forwards calls after this delay.
    pub fn delay(&self, operation: Operation, by: Duration) {
        self.set(operation, Fault::Delay(by));
    }

    /// Forwards calls, but never returns their results.
    pub fn drop_replies(&self, operation: Operation) {
        self.set(operation, Fault::DelayReply(None));
    }

    /// Forwards calls, but returns their results after this delay.
    pub fn delay_replies(&self, operation: Operation, by: Duration) {
        self.set(operation, Fault::DelayReply(Some(by)));
    }

    /// Ends the running calls with this error, like a server that kills queries or sessions. Later calls are forwarded.
    /// Calls of `renew`, `release` and `abandon` are not interrupted. Nor are calls that another fault is holding back.
    pub fn interrupt(&self, error: Error) {
        self.0.interruption.send_replace(Some(error));
    }

    /// Ends all faults.
    pub fn heal(&self) {
        lock(&self.0.faults).clear();
        self.bump_version();
    }

    /// Ends the fault of one operation.
    pub fn heal_one(&self, operation: Operation) {
        lock(&self.0.faults).remove(&operation);
        self.bump_version();
    }

    /// Returns the number of calls of an operation.
    pub fn calls(&self, operation: Operation) -> usize {
        lock(&self.0.log).iter().filter(|call| call.operation == operation).count()
    }

    /// Returns all calls.
    pub fn log(&self) -> Vec<Call> {
        lock(&self.0.log).clone()
    }

    /// Returns the calls of one operation.
    pub fn log_of(&self, operation: Operation) -> Vec<Call> {
        lock(&self.0.log).iter().filter(|call| call.operation == operation).cloned().collect()
    }

    /// Clears the log of calls.
    pub fn clear_log(&self) {
        lock(&self.0.log).clear();
    }

    fn events(&self) -> Option<&Events> {
        self.0.environment.get().map(|environment| &environment.events)
    }

    /// Simulates the server reporting a lost hold.
    pub fn report_lost(&self, id: AttemptId, reason: LossReason) {
        if let Some(events) = self.events() {
            events.lost(id, reason);
        }
    }

    /// Simulates the backend reporting that a hold is at risk.
    pub fn report_at_risk(&self, id: AttemptId) {
        if let Some(events) = self.events() {
            events.at_risk(id);
        }
    }

    /// Simulates the backend reporting that it has connected to another server.
    pub fn report_reconnected(&self) {
        if let Some(events) = self.events() {
            events.reconnected();
        }
    }

    fn clock(&self) -> Arc<dyn Clock> {
        match self.0.environment.get() {
            Some(environment) => environment.clock.clone(),
            None => Arc::new(SystemClock::new()),
        }
    }

    fn log_call(&self, operation: Operation, ids: Vec<AttemptId>) {
        let at = self.clock().now();
        lock(&self.0.log).push(Call { at, operation, ids });
    }

    /// Applies any fault before a call is forwarded. Returns the reply's delay, or `None` to drop the reply.
    async fn apply_fault(&self, operation: Operation) -> Result<Option<Duration>> {
        let mut version = self.0.version.subscribe();
        loop {
            // A change after this line wakes the wait below.
            version.borrow_and_update();
            let fault = {
                let mut faults = lock(&self.0.faults);
                match faults.get_mut(&operation) {
                    Some(Fault::Fail(_, Some(0))) => faults.remove(&operation).and(None),
                    Some(Fault::Fail(error, Some(times))) => {
                        *times -= 1;
                        Some(Fault::Fail(error.clone(), None))
                    }
                    fault => fault.cloned(),
                }
            };
            match fault {
                None => return Ok(Some(Duration::ZERO)),
                Some(Fault::DelayReply(by)) => return Ok(by),
                Some(Fault::Fail(error, _)) => return Err(error),
                Some(Fault::Delay(by)) => {
                    Sleep::new(self.clock(), by).await;
                    return Ok(Some(Duration::ZERO));
                }
                // The sender lives as long as these faults do.
                Some(Fault::Hang) => version.changed().await.unwrap_or_default(),
            }
        }
    }

    /// Waits for `delay`, or forever if it is `None`.
    async fn reply_after(&self, delay: Option<Duration>) {
        match delay {
            None => std::future::pending().await,
            Some(Duration::ZERO) => {}
            Some(delay) => Sleep::new(self.clock(), delay).await,
        }
    }

    /// Logs a call that has a single result, and runs it under the operation's fault.
    async fn call<T>(
        &self,
        operation: Operation,
        ids: Vec<AttemptId>,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let mut interruption = self.0.interruption.subscribe();
        self.log_call(operation, ids);
        let delay = self.apply_fault(operation).await?;
        let interrupted = async {
            loop {
                // The sender lives as long as these faults do.
                interruption.changed().await.unwrap_or_default();
                if let Some(error) = &*interruption.borrow() {
                    return Err(error.clone());
                }
            }
        };
        let result = race(pin!(work), pin!(interrupted)).await;
        self.reply_after(delay).await;
        result
    }

    /// Logs a call that has one result for each id, and runs it under the operation's fault.
    async fn batch<T>(
        &self,
        operation: Operation,
        ids: Vec<AttemptId>,
        work: impl Future<Output = Vec<Result<T>>>,
    ) -> Vec<Result<T>> {
        let count = ids.len();
        self.log_call(operation, ids);
        match self.apply_fault(operation).await {
            Err(error) => (0..count).map(|_| Err(error.clone())).collect(),
            Ok(delay) => {
                let result = work.await;
                self.reply_after(delay).await;
                result
            }
        }
    }
}

impl fmt::Debug for Faults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Faults").field("faults", &lock(&self.0.faults)).finish_non_exhaustive()
    }
}

/// A backend wrapper that injects faults. The [module docs](self) have an example.
#[derive(Debug)]
pub struct Faulty {
    inner: Arc<dyn Backend>,
    faults: Faults,
    waiting: Option<Waiting>,
    is_direct: bool,
    bounds_attempts: bool,
    /// Receives the inner backend's reports in place of the engine.
    diverted_events: Option<Events>,
}

impl Faulty {
    /// Wraps this backend. There are no faults at first.
    pub fn new(inner: impl Backend) -> Self {
        Self::over(Arc::new(inner))
    }

    /// Wraps a backend that is chosen at run time. There are no faults at first.
    pub fn over(inner: Arc<dyn Backend>) -> Self {
        let faults = Faults(Arc::new(Shared {
            faults: Mutex::default(),
            log: Mutex::default(),
            version: watch::Sender::new(0),
            interruption: watch::Sender::new(None),
            environment: OnceLock::new(),
        }));
        Self { inner, faults, waiting: None, is_direct: false, bounds_attempts: false, diverted_events: None }
    }

    /// Overrides the inner backend's waiting strategy. If [`Waiting::Watch`] is chosen and the inner backend has no
    /// watches, they are emulated: a watch fires on every release through any [`Faulty`] in this process.
    #[must_use]
    pub fn waiting(mut self, waiting: Waiting) -> Self {
        self.waiting = Some(waiting);
        self
    }

    /// Enables [`Backend::direct`], so that attempts and releases run in the caller's own task. The inner backend must
    /// either be local or support `direct` itself.
    #[must_use]
    pub fn made_by_callers(mut self) -> Self {
        self.is_direct = true;
        self
    }

    /// Makes the engine [bound its attempts](pilotman_core::backend::Tuning::bounds_attempts), as it does for a server.
    #[must_use]
    pub fn bounding_attempts(self) -> Self {
        Self { bounds_attempts: true, ..self }
    }

    /// Keeps the inner backend's reports from the engine.
    pub(crate) fn without_reports(self) -> Self {
        // Only an engine can create `Events`. Those of a dropped engine lead nowhere.
        let unused = Self::new(MemoryBackend::new());
        let faults = unused.faults();
        drop(Locks::builder_shared(Arc::new(unused)).build());
        Self { diverted_events: Some(faults.events().expect("an engine starts its backend").clone()), ..self }
    }

    /// Returns the handle that sets faults and reads the call log.
    pub fn faults(&self) -> Faults {
        self.faults.clone()
    }
}

/// Returns the result of the future that ends first.
async fn race<T>(mut one: Pin<&mut impl Future<Output = T>>, mut other: Pin<&mut impl Future<Output = T>>) -> T {
    std::future::poll_fn(|cx| match one.as_mut().poll(cx) {
        Poll::Ready(result) => Poll::Ready(result),
        Poll::Pending => other.as_mut().poll(cx),
    })
    .await
}
