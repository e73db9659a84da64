//! A synchronous wrapper that lets one test case exercise both APIs. Each call either runs as a task on a
//! multi-threaded runtime, or goes through [`pilotman_core::blocking`].

use std::fmt;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use pilotman_core::blocking::CancelToken;
use pilotman_core::{Error, ErrorKind, HoldState, Locks, LossReason, Primitive, Release, Result};
use tokio::runtime::Handle;

use crate::context::STEP_TIMEOUT;

mod detach;
mod hold;
mod settle;

pub(crate) use hold::Hold;
use hold::Inner;
use settle::{after_first_poll, wait_for_first_poll};
pub(crate) use settle::{raise_settle_time, settle_time};

/// How late a timeout is allowed to fire on a busy machine. This delay must be below the clients' operation
/// timeouts, or the cases would miss a call that wrongly waits that long. Tests with simulated time check the exact
/// bound.
pub(crate) const MAX_DELAY: Duration = Duration::from_secs(4);

/// The API that a case uses, with the runtime for async calls.
#[derive(Debug, Clone)]
pub(crate) enum Api {
    Async(Handle),
    Blocking,
}

/// The async or the blocking API. Unlike [`Api`], it has no runtime, so it can be chosen before the case starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    Async,
    Blocking,
}

impl Form {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Async => "async",
            Self::Blocking => "blocking",
        }
    }
}

/// Which of the four acquire methods to call.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Wait {
    /// `try_acquire`.
    Try,
    /// `try_acquire_for`.
    For(Duration),
    /// `acquire_timeout`.
    Timeout(Duration),
    /// `acquire`.
    Forever,
}

/// The kind of lock to acquire.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Kind {
    Mutex,
    Reader,
    Writer,
    Upgradeable,
    /// One permit of a semaphore. The number is the semaphore's total number of permits.
    Permit(u32),
    /// Several mutexes: the one with the lock's own name, plus one for each of these names.
    MultiMutex(Vec<String>),
}

impl Kind {
    /// Returns a kind that a hold of this kind keeps out.
    pub(crate) fn rival(&self) -> Self {
        if *self == Self::Reader { Self::Writer } else { self.clone() }
    }

    pub(crate) fn primitive(&self) -> Primitive {
        match self {
            Self::Mutex | Self::MultiMutex(_) => Primitive::Mutex,
            Self::Reader => Primitive::Read,
            Self::Writer => Primitive::Write,
            Self::Upgradeable => Primitive::UpgradeableRead,
            Self::Permit(permits) => {
                Primitive::Permit(std::num::NonZeroU32::new(*permits).unwrap_or(std::num::NonZeroU32::MIN))
            }
        }
    }
}

/// The parameters of an acquire, except for how long it waits.
#[derive(Debug, Clone)]
struct Plan {
    name: String,
    kind: Kind,
    lease: Option<Duration>,
    hold_at_most: Option<Duration>,
    fenced: bool,
    cancel: Option<CancelToken>,
}

macro_rules! options {
    ($plan:expr, $lock:expr) => {{
        let mut lock = $lock;
        if let Some(lease) = $plan.lease {
            lock = lock.lease(lease);
        }
        if let Some(limit) = $plan.hold_at_most {
            lock = lock.hold_at_most(limit);
        }
        lock
    }};
}

/// Calls whichever of the four given acquire methods matches `$wait`.
macro_rules! call_acquire {
    ($wait:expr, $lock:expr, [$($await:tt)*], $try:ident, $within:ident, $forever:ident, $timeout:ident) => {
        match $wait {
            Wait::Try => $lock.$try()$($await)*?,
            Wait::For(limit) => $lock.$within(limit)$($await)*?,
            Wait::Timeout(limit) => Some($lock.$timeout(limit)$($await)*?),
            Wait::Forever => Some($lock.$forever()$($await)*?),
        }
    };
}

/// Generates the module for one API. The async API passes `async` and `.await`; the blocking API passes nothing.
macro_rules! form {
    ($module:ident, [$($root:tt)*], [$($async:ident)?], [$($await:tt)*], $cancellable:ident) => {
        mod $module {
            use super::*;

            pub(super) enum Hold {
                Plain($($root)*::Guard),
                Fenced($($root)*::FencedGuard),
                Upgradeable($($root)*::UpgradeableGuard),
                Multi($($root)*::MultiGuard),
            }

            macro_rules! take {
                ($plan:ident, $wait:ident, $lock:expr) => {{
                    let lock = $lock;
                    if $plan.fenced {
                        let lock = lock.fenced()?;
                        call_acquire!($wait, lock, [$($await)*], try_acquire, try_acquire_for, acquire, acquire_timeout)
                            .map(Hold::Fenced)
                    } else {
                        call_acquire!($wait, lock, [$($await)*], try_acquire, try_acquire_for, acquire, acquire_timeout)
                            .map(Hold::Plain)
                    }
                }};
            }

            pub(super) $($async)? fn acquire(locks: &$($root)*::Locks, plan: &Plan, wait: Wait) -> Result<Option<Hold>> {
                Ok(match &plan.kind {
                    Kind::Mutex => take!(plan, wait, $cancellable!(plan, options!(plan, locks.mutex(&plan.name)))),
                    Kind::Permit(permits) => {
                        take!(plan, wait, $cancellable!(plan, options!(plan, locks.semaphore(&plan.name, *permits))))
                    }
                    Kind::Reader => {
                        let lock = $cancellable!(plan, options!(plan, locks.rw_lock(&plan.name)));
                        if plan.fenced {
                            take!(plan, wait, lock.reader())
                        } else {
                            call_acquire!(wait, lock, [$($await)*], try_read, try_read_for, read, read_timeout)
                                .map(Hold::Plain)
                        }
                    }
                    Kind::Writer => {
                        let lock = $cancellable!(plan, options!(plan, locks.rw_lock(&plan.name)));
                        if plan.fenced {
                            take!(plan, wait, lock.writer())
                        } else {
                            call_acquire!(wait, lock, [$($await)*], try_write, try_write_for, write, write_timeout)
                                .map(Hold::Plain)
                        }
                    }
                    Kind::Upgradeable => {
                        let lock = $cancellable!(plan, options!(plan, locks.rw_lock(&plan.name)));
                        call_acquire!(
                            wait, lock, [$($await)*],
                            try_upgradeable_read, try_upgradeable_read_for, upgradeable_read, upgradeable_read_timeout
                        )
                        .map(Hold::Upgradeable)
                    }
                    Kind::MultiMutex(others) => all(locks, plan, others, wait)$($await)*?.map(Hold::Multi),
                })
            }

            $($async)? fn all(
                locks: &$($root)*::Locks,
                plan: &Plan,
                others: &[String],
                wait: Wait,
            ) -> Result<Option<$($root)*::MultiGuard>> {
                let names = || others.iter().chain([&plan.name]).map(String::as_str).collect::<Vec<_>>();
                Ok(match wait {
                    Wait::Try => locks.try_acquire_all(names())$($await)*?,
                    Wait::Forever if plan.cancel.is_none() => Some(locks.acquire_all(names())$($await)*?),
                    wait => {
                        let limit = match wait {
                            Wait::For(limit) | Wait::Timeout(limit) => limit,
                            Wait::Try | Wait::Forever => Duration::MAX,
                        };
                        let all = $cancellable!(all plan, locks, names(), limit)$($await)*?;
                        if all.is_none() && matches!(wait, Wait::Timeout(_)) {
                            return Err(Error::new(pilotman_core::ErrorKind::TimedOut, "can't acquire all locks within the limit"));
                        }
                        all
                    }
                })
            }

            impl Hold {
                pub(super) $($async)? fn release(self) -> Result<Release> {
                    match self {
                        Self::Plain(guard) => guard.release()$($await)*,
                        Self::Fenced(guard) => guard.release()$($await)*,
                        Self::Upgradeable(guard) => guard.release()$($await)*,
                        Self::Multi(guard) => guard.release()$($await)*,
                    }
                }

                pub(super) $($async)? fn upgrade(&mut self, wait: Wait) -> Result<bool> {
                    let Self::Upgradeable(guard) = self else { panic!("not an upgradeable read") };
                    match wait {
                        Wait::Try => guard.try_upgrade()$($await)*,
                        Wait::For(limit) | Wait::Timeout(limit) => guard.try_upgrade_for(limit)$($await)*,
                        Wait::Forever => guard.upgrade()$($await)*.map(|()| true),
                    }
                }

                /// Returns the guard, or the first of several.
                pub(super) fn guard(&self) -> &pilotman_core::Guard {
                    match self {
                        Self::Plain(guard) => guard,
                        Self::Fenced(guard) => guard,
                        Self::Upgradeable(guard) => guard,
                        Self::Multi(guard) => &guard.guards()[0],
                    }
                }

                pub(super) fn state(&self) -> HoldState {
                    match self {
                        Self::Multi(guard) => guard.state(),
                        Self::Upgradeable(guard) => guard.state(),
                        other => other.guard().state(),
                    }
                }
            }
        }
    };
}

macro_rules! with_cancel {
    (all $plan:expr, $locks:expr, $names:expr, $limit:expr) => {
        $locks.try_acquire_all_for($names, $limit, $plan.cancel.as_ref())
    };
    ($plan:expr, $lock:expr) => {{
        let lock = $lock;
        match &$plan.cancel {
            Some(cancel) => lock.with_cancel(cancel),
            None => lock,
        }
    }};
}

/// Ignores the plan's cancel token, because the async API cancels by dropping the future.
macro_rules! without_cancel {
    (all $plan:expr, $locks:expr, $names:expr, $limit:expr) => {
        $locks.try_acquire_all_for($names, $limit)
    };
    ($plan:expr, $lock:expr) => {
        $lock
    };
}

form!(asynchronous, [pilotman_core], [async], [.await], without_cancel);
form!(blocking, [pilotman_core::blocking], [], [], with_cancel);

/// Simulates a separate process: an independent [`Locks`], and the API through which a case calls it.
#[derive(Debug, Clone)]
pub(crate) struct Client {
    pub(crate) locks: Locks,
    pub(crate) api: Api,
}

impl Client {
    /// Returns a copy of this client that treats every name as a physical name.
    pub(crate) fn with_physical_names(&self) -> Self {
        Self { locks: self.locks.with_physical_names(), api: self.api.clone() }
    }

    pub(crate) fn lock(&self, kind: Kind, name: &str) -> Lock {
        let plan = Plan { name: name.into(), kind, lease: None, hold_at_most: None, fenced: false, cancel: None };
        Lock { client: self.clone(), plan }
    }

    pub(crate) fn mutex(&self, name: &str) -> Lock {
        self.lock(Kind::Mutex, name)
    }

    pub(crate) fn reader(&self, name: &str) -> Lock {
        self.lock(Kind::Reader, name)
    }

    pub(crate) fn writer(&self, name: &str) -> Lock {
        self.lock(Kind::Writer, name)
    }

    pub(crate) fn upgradeable(&self, name: &str) -> Lock {
        self.lock(Kind::Upgradeable, name)
    }

    pub(crate) fn semaphore(&self, name: &str, permits: u32) -> Lock {
        self.lock(Kind::Permit(permits), name)
    }

    /// Returns a lock on all these mutexes. Needs at least one name.
    pub(crate) fn all(&self, names: &[&str]) -> Lock {
        let others = names[1..].iter().map(|name| (*name).to_owned()).collect();
        self.lock(Kind::MultiMutex(others), names[0])
    }

    pub(crate) fn inspect(&self, kind: &Kind, name: &str) -> Result<pilotman_core::backend::Inspection> {
        match &self.api {
            Api::Async(handle) => handle.block_on(self.locks.inspect(name, kind.primitive())),
            Api::Blocking => self.blocking().inspect(name, kind.primitive()),
        }
    }

    pub(crate) fn list(&self) -> Result<Vec<pilotman_core::backend::Inspection>> {
        match &self.api {
            Api::Async(handle) => handle.block_on(self.locks.list()),
            Api::Blocking => self.blocking().list(),
        }
    }

    pub(crate) fn force_release(&self, kind: &Kind, name: &str) -> Result<Vec<pilotman_core::backend::Holder>> {
        match &self.api {
            Api::Async(handle) => handle.block_on(self.locks.force_release(name, kind.primitive())),
            Api::Blocking => self.blocking().force_release(name, kind.primitive()),
        }
    }

    pub(crate) fn check(&self) -> Result<()> {
        match &self.api {
            Api::Async(handle) => handle.block_on(self.locks.check()),
            Api::Blocking => self.blocking().check(),
        }
    }

    pub(crate) fn close(&self) {
        match &self.api {
            Api::Async(handle) => handle.block_on(self.locks.close()),
            Api::Blocking => self.blocking().close(),
        }
    }

    fn blocking(&self) -> pilotman_core::blocking::Locks {
        self.locks.clone().into()
    }
}

/// A lock of any kind.
#[derive(Debug, Clone)]
pub(crate) struct Lock {
    client: Client,
    plan: Plan,
}

impl Lock {
    pub(crate) fn lease(mut self, lease: Duration) -> Self {
        self.plan.lease = Some(lease);
        self
    }

    pub(crate) fn hold_at_most(mut self, limit: Duration) -> Self {
        self.plan.hold_at_most = Some(limit);
        self
    }

    pub(crate) fn fenced(mut self) -> Self {
        self.plan.fenced = true;
        self
    }

    pub(crate) fn with_cancel(mut self, cancel: &CancelToken) -> Self {
        self.plan.cancel = Some(cancel.clone());
        self
    }

    pub(crate) fn kind(&self) -> &Kind {
        &self.plan.kind
    }

    pub(crate) fn name(&self) -> &str {
        &self.plan.name
    }

    /// Acquires the lock with the method that `wait` selects.
    pub(crate) fn get(&self, wait: Wait) -> Result<Option<Hold>> {
        let Self { client: Client { locks, api }, plan } = self.clone();
        match api {
            Api::Async(handle) => {
                let task = handle.spawn(async move { asynchronous::acquire(&locks, &plan, wait).await });
                // Propagate a task panic to the case.
                let hold = handle.block_on(task).unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
                Ok(hold?.map(|hold| Hold(Inner::Async(hold, handle))))
            }
            Api::Blocking => Ok(blocking::acquire(&locks.into(), &plan, wait)?.map(|hold| Hold(Inner::Blocking(hold)))),
        }
    }

    /// Makes a single attempt.
    #[track_caller]
    pub(crate) fn try_once(&self) -> Option<Hold> {
        self.get(Wait::Try).unwrap_or_else(|error| panic!("the attempt failed: {error}"))
    }

    /// Acquires the lock, and panics if that takes more than 20 s.
    #[track_caller]
    pub(crate) fn take(&self) -> Hold {
        match self.get(Wait::For(Duration::from_secs(20))) {
            Ok(Some(hold)) => hold,
            Ok(None) => panic!("can't acquire the lock {:?} within 20 s", truncated(self.name())),
            Err(error) => panic!("acquiring failed: {error}"),
        }
    }

    /// Makes a single attempt, which must fail because others have the lock.
    #[track_caller]
    pub(crate) fn assert_contended(&self) {
        assert!(
            self.try_once().is_none(),
            "{:?} of {:?} was free, but others should hold it",
            self.kind(),
            truncated(self.name())
        );
    }

    /// Checks that waits time out while others have the lock. A server on a busy machine may need longer than `limit`
    /// to respond, so the limit is raised if necessary.
    #[track_caller]
    pub(crate) fn assert_times_out(&self, limit: Duration) {
        for wait in [Wait::For as fn(Duration) -> Wait, Wait::Timeout] {
            let mut limit = limit;
            loop {
                let start = Instant::now();
                match self.get(wait(limit)) {
                    Ok(None) => {}
                    Err(error) if error.kind() == ErrorKind::TimedOut && error.has_no_effect() => {}
                    Err(error)
                        if matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::NoQuorum)
                            && limit < STEP_TIMEOUT =>
                    {
                        limit = limit * 2 + Duration::from_millis(100);
                        continue;
                    }
                    answer => panic!("{:?} returned {answer:?}, though others have the lock", wait(limit)),
                }
                let elapsed = start.elapsed();
                assert!(elapsed >= limit && elapsed < limit + MAX_DELAY, "a timeout of {limit:?} took {elapsed:?}");
                break;
            }
        }
    }

    /// Waits until another client's pending acquire has taken the lock.
    #[track_caller]
    pub(crate) fn wait_until_contended(&self) {
        let start = Instant::now();
        while let Some(hold) = self.try_once() {
            hold.release();
            assert!(
                start.elapsed() < Duration::from_secs(20),
                "{:?} of {:?} stays free, but others should get it",
                self.kind(),
                truncated(self.name())
            );
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Starts to acquire in the background. Returns once the background task or thread is running.
    pub(crate) fn start(&self, wait: Wait) -> Pending {
        let (started_sender, started) = mpsc::channel();
        let pending = self.spawn(wait, move || started_sender.send(()).expect("the case should still be listening"));
        started.recv().expect("the waiter should start");
        pending
    }

    /// Acquires on a new task or thread, and returns at once. A thread first calls `on_start`. A task
    /// calls it after the first poll, when it has its place in the queue of this process.
    pub(crate) fn spawn(&self, wait: Wait, on_start: impl FnOnce() + Send + 'static) -> Pending {
        let (sender, results) = mpsc::channel();
        let Self { client: Client { locks, api }, mut plan } = self.clone();
        match api {
            Api::Async(handle) => {
                let for_task = handle.clone();
                let task = handle.spawn(async move {
                    let result = after_first_poll(asynchronous::acquire(&locks, &plan, wait), on_start).await;
                    let result = result.map(|hold| hold.map(|hold| Hold(Inner::Async(hold, for_task))));
                    // If nobody receives the hold, it is dropped here.
                    let _ = sender.send(AcquireResult { at: Instant::now(), result });
                });
                Pending { results, cancel: Cancel::Abort(task.abort_handle()) }
            }
            Api::Blocking => {
                let token = CancelToken::new();
                plan.cancel = Some(token.clone());
                std::thread::Builder::new()
                    .name("waiter".into())
                    .stack_size(1 << 20)
                    .spawn(move || {
                        on_start();
                        let result = blocking::acquire(&locks.into(), &plan, wait);
                        let result = result.map(|hold| hold.map(|hold| Hold(Inner::Blocking(hold))));
                        let _ = sender.send(AcquireResult { at: Instant::now(), result });
                    })
                    .expect("can't spawn a waiter thread");
                Pending { results, cancel: Cancel::Token(token) }
            }
        }
    }

    /// Starts to acquire in the background, and leaves time for the wait to join the queue.
    pub(crate) fn start_waiting(&self) -> Pending {
        let pending = self.start(Wait::Forever);
        if let Cancel::Token(token) = &pending.cancel {
            wait_for_first_poll(token);
        }
        std::thread::sleep(settle_time());
        pending
    }
}

pub(crate) fn truncated(name: &str) -> String {
    name.chars().take(60).collect()
}

/// A running acquire.
pub(crate) struct Pending {
    results: mpsc::Receiver<AcquireResult>,
    cancel: Cancel,
}

enum Cancel {
    Abort(tokio::task::AbortHandle),
    Token(CancelToken),
}

/// The result of an acquire.
pub(crate) struct AcquireResult {
    /// When the acquire returned.
    pub(crate) at: Instant,
    pub(crate) result: Result<Option<Hold>>,
}

impl Pending {
    /// Waits up to `limit` for the result.
    pub(crate) fn within(&self, limit: Duration) -> Option<AcquireResult> {
        self.results.recv_timeout(limit).ok()
    }

    pub(crate) fn is_waiting(&self) -> bool {
        matches!(self.results.try_recv(), Err(mpsc::TryRecvError::Empty))
    }

    /// Returns the hold and the time at which it was acquired. Panics if no hold arrives within `limit`.
    #[track_caller]
    pub(crate) fn hold_within(&self, limit: Duration) -> (Hold, Instant) {
        let Some(AcquireResult { at, result }) = self.within(limit) else {
            panic!("the waiter did not get the lock within {limit:?}")
        };
        match result {
            Ok(Some(hold)) => (hold, at),
            Ok(None) => panic!("the waiter gave up"),
            Err(error) => panic!("the wait failed: {error}"),
        }
    }

    /// Ends the wait: drops the future, or triggers the [`CancelToken`]. Returns the call's result, or `None` if the
    /// future was dropped before it finished.
    pub(crate) fn cancel(self) -> Option<AcquireResult> {
        match &self.cancel {
            Cancel::Abort(task) => task.abort(),
            Cancel::Token(token) => token.cancel(),
        }
        self.within(Duration::from_secs(10))
    }
}
