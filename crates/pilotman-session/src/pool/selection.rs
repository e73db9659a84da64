//! The session pool of a [`Locks`](pilotman_core::Locks): picks a session for each request, and opens new ones.

use std::convert::Infallible;
use std::error::Error as _;
use std::fmt;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use pilotman_connect::catch_connect_panic;
use pilotman_core::backend::{AttemptId, Budget, next_pause};
use pilotman_core::clock::{Sleep, Time};
use pilotman_core::{Error, ErrorKind, Primitive, Result};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::JoinHandle;

use crate::SessionOptions;
use crate::driver::{Driver, Request, Session};
use crate::environment::EnvironmentCell;
use crate::pool::connect_gate::ConnectGate;
use crate::pool::registry::{Registry, SessionDropGuard};
use crate::pool::session_handle::{Command, Placement, SessionHandle};
use crate::pool::task::Task;

/// The poll interval of a waiter that has no session to wait on. Jitter can double it.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// The most broken sessions that [`Pool::max_tries`] allows for, even if `max_sessions` is practically unlimited.
const MAX_BROKEN_SESSIONS: usize = 1024;
/// How long a visit waits for a session without holds before it uses one with holds, unless the operation timeout is
/// short.
const SHARE_SESSION_AFTER: Duration = Duration::from_millis(500);
/// How long a visit waits for any session that it can use, unless the operation timeout is longer.
const VISIT_SESSION_TIMEOUT: Duration = Duration::from_secs(5);

/// The most round trips that a login takes, with TLS and the settings of the session.
const LOGIN_ROUND_TRIPS: u32 = 12;

pub(crate) type RequestOf<D> = <<D as Driver>::Session as Session>::Request;
pub(crate) type CookieOf<D> = <<D as Driver>::Session as Session>::Cookie;
pub(crate) type HandleOf<D> = Arc<SessionHandle<<D as Driver>::Session>>;

/// The source of [`Pool::full_error`]. Contains the number of sessions.
#[derive(Debug)]
struct PoolFull(usize);

impl fmt::Display for PoolFull {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "all {} sessions are in use", self.0)
    }
}

impl std::error::Error for PoolFull {}

/// Returns whether the error only says that all sessions are in use.
pub(crate) fn is_full_error(error: &Error) -> bool {
    error.source().is_some_and(<dyn std::error::Error>::is::<PoolFull>)
}

/// The sessions of one backend.
pub(crate) struct Pool<D: Driver> {
    pub(crate) driver: D,
    pub(crate) options: SessionOptions,
    pub(crate) environment: EnvironmentCell,
    pub(crate) registry: Arc<Registry<D::Session>>,
    /// Limits how many sessions wait for locks at the same time.
    pub(crate) waiting: Semaphore,
    pub(crate) connect_gate: ConnectGate,
    /// How long the server took to answer the latest attempt, in nanoseconds.
    round_trip: AtomicU64,
    /// The [`Time`] of the latest grant.
    pub(crate) last_grant: AtomicU64,
    pub(crate) closed: AtomicBool,
    /// Runs the sessions' tasks. Callers may use other runtimes, or none.
    runtime: OnceLock<Handle>,
}

/// A session that is reserved for one wait, or for one other query (`Sessions::visit`).
pub(crate) struct Reserved<D: Driver> {
    pool: Arc<Pool<D>>,
    pub(crate) handle: HandleOf<D>,
    owns_reservation: bool,
}

impl<D: Driver> Reserved<D> {
    /// Transfers the reservation to the session's task, which clears the reservation after the command.
    pub(crate) fn transfer_to_task(mut self) -> HandleOf<D> {
        self.owns_reservation = false;
        self.handle.clone()
    }
}

impl<D: Driver> Drop for Reserved<D> {
    fn drop(&mut self) {
        if self.owns_reservation {
            self.handle.state().unreserve();
            self.pool.registry.freed.notify_waiters();
        }
    }
}

impl<D: Driver> Pool<D> {
    pub(crate) fn new(driver: D, options: SessionOptions) -> Self {
        Self {
            waiting: Semaphore::new(options.max_waiting.min(options.max_sessions).min(Semaphore::MAX_PERMITS)),
            registry: Arc::new(Registry::new(options.warm)),
            driver,
            options,
            environment: EnvironmentCell::default(),
            last_grant: AtomicU64::new(0),
            connect_gate: ConnectGate::default(),
            round_trip: AtomicU64::new(0),
            closed: AtomicBool::new(false),
            runtime: OnceLock::new(),
        }
    }

    /// Spawns a background task. The first call comes from the engine's thread, and determines the runtime.
    fn spawn<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        self.runtime.get_or_init(Handle::current).spawn(task)
    }

    /// Returns whether a session is open. If so, attempts can run on any thread, not only on the engine's thread.
    pub(crate) fn has_open_session(&self) -> bool {
        self.registry.handles().iter().any(|handle| !handle.is_over())
    }

    pub(crate) fn has_session_without_holds(&self) -> bool {
        self.registry.handles().iter().any(|handle| !handle.is_over() && !handle.state().has_holds())
    }

    pub(crate) fn sessions_with_holds(&self) -> Vec<HandleOf<D>> {
        self.registry.handles().iter().filter(|handle| handle.state().has_holds()).cloned().collect()
    }

    pub(crate) fn closed_error(&self) -> Error {
        Error::new(ErrorKind::Closed, "the locks are closed")
    }

    /// Returns a timer for the pause between two polls of a lock.
    pub(crate) fn pause(&self) -> Result<Sleep> {
        self.environment.sleep(next_pause(
            self.environment.random(),
            RETRY_INTERVAL,
            RETRY_INTERVAL,
            2 * RETRY_INTERVAL,
        ))
    }

    /// Picks a session for an attempt that doesn't wait. Prefers sessions with holds, because waits need the empty
    /// ones. Ties go to the least busy session.
    pub(crate) fn choose(&self, request: &RequestOf<D>, tried: &[HandleOf<D>]) -> Option<HandleOf<D>> {
        let chosen = self.choose_at(self.environment.now(), request, tried);
        // If no other session can be opened, use one that may be hung.
        chosen.or_else(|| self.is_full().then(|| self.choose_at(Time::ZERO, request, tried)).flatten())
    }

    /// Chooses a session, skipping those that appear hung at `now`. Pass `Time::ZERO` to include hung sessions.
    fn choose_at(&self, now: Time, request: &RequestOf<D>, tried: &[HandleOf<D>]) -> Option<HandleOf<D>> {
        let shares_sessions = self.driver.shares_sessions();
        let handles = self.registry.handles();
        let candidates = handles
            .iter()
            .filter(|handle| tried.iter().all(|other| !Arc::ptr_eq(handle, other)))
            .filter_map(|handle| {
                let state = handle.state();
                let placement: Placement = state.placement(request, shares_sessions, now)?;
                Some(((placement, state.unfinished_commands), handle))
            });
        candidates.min_by_key(|(order, _)| *order).map(|(_, handle)| handle.clone())
    }

    /// Returns whether a session suits this request, or one can be opened.
    pub(crate) fn has_room_for(&self, request: &RequestOf<D>) -> bool {
        !self.is_full() || self.choose(request, &[]).is_some()
    }

    /// Completes when [`Self::has_room_for`] is true.
    pub(crate) async fn until_room_for(&self, request: &RequestOf<D>) {
        loop {
            let freed = self.registry.freed.notified();
            if self.has_room_for(request) {
                return;
            }
            freed.await;
        }
    }

    /// Returns the primitive of each hold and each pending attempt that the sessions have on this lock.
    pub(crate) fn primitives_on_lock(&self, request: &RequestOf<D>) -> Vec<Primitive> {
        let (ids, attempts) = (self.attempts_on_lock(request), self.registry.attempts());
        ids.iter().filter_map(|id| attempts.get(id)).map(|sent| sent.primitive).collect()
    }

    /// Returns the attempts on this lock that their callers have dropped, and that may still hold it.
    pub(crate) fn dropped_on_lock(&self, request: &RequestOf<D>) -> Vec<AttemptId> {
        let (ids, attempts) = (self.attempts_on_lock(request), self.registry.attempts());
        ids.into_iter().filter(|id| attempts.get(id).is_some_and(|sent| sent.is_dropped)).collect()
    }

    fn attempts_on_lock(&self, request: &RequestOf<D>) -> Vec<AttemptId> {
        self.registry.handles().iter().flat_map(|handle| handle.state().attempts_on(request.key())).collect()
    }

    /// Returns how many sessions an operation tries before it gives up. All existing sessions might be broken, so this
    /// allows one try for each of them, and two more on new sessions.
    pub(crate) fn max_tries(&self) -> usize {
        self.options.max_sessions.min(MAX_BROKEN_SESSIONS) + 2
    }

    /// Reserves a session without holds.
    fn reserve_idle(self: &Arc<Self>) -> Option<Reserved<D>> {
        let handle = self.registry.handles().iter().find(|handle| handle.state().reserve()).cloned()?;
        Some(Reserved { pool: self.clone(), handle, owns_reservation: true })
    }

    /// Opens a session, unless `find_existing` finds a suitable one once the caller has passed the [`ConnectGate`].
    /// Connecting continues if the caller stops waiting, so a session gets opened even if connecting takes longer than
    /// any caller's timeout.
    ///
    /// Returns what `find_existing` has found, or `None` after opening a session. If `max_sessions` are open already,
    /// returns [`Self::full_error`].
    pub(crate) async fn open<T: Send + 'static>(
        self: &Arc<Self>,
        find_existing: impl Fn(&Arc<Self>) -> Option<T> + Send + 'static,
    ) -> Result<Option<T>> {
        let pool = self.clone();
        let task = self.spawn(async move {
            let mut permit = pool.connect_gate.permit(|| pool.room()).await;
            if let Some(found) = find_existing(&pool) {
                return Ok(Some(found));
            }
            if let Some(error) = permit.failure_while_waiting() {
                return Err(error);
            }
            if pool.closed.load(Ordering::Acquire) {
                return Err(pool.closed_error());
            }
            if pool.is_full() {
                return Err(pool.full_error());
            }
            // The next caller can't use this session if each hold needs its own. The first login runs alone, so that a
            // server that is down or refuses it gets one request.
            if !pool.driver.shares_sessions() && pool.has_open_session() {
                permit.admit_next();
            }
            let connected = catch_connect_panic(async { pool.driver.connect().await }).await;
            let session = connected.inspect_err(|error| permit.record_failure(error))?;
            pool.add(session).map(|()| None)
        });
        let opened = tokio::select! {
            biased;
            opened = task => opened,
            never = self.allow_for_login() => match never {},
        };
        opened.unwrap_or_else(|_| Err(Error::new(ErrorKind::Internal, "the task that opens a session was cancelled")))
    }

    /// Gives the caller time for the round trips of a login, which the drivers don't report.
    async fn allow_for_login(&self) -> Infallible {
        let round_trip = Duration::from_nanos(self.round_trip.load(Ordering::Relaxed));
        for _ in 0..LOGIN_ROUND_TRIPS {
            if let Ok(pause) = self.environment.sleep(round_trip) {
                pause.await;
                Budget::current().restart();
            }
        }
        std::future::pending().await
    }

    pub(crate) fn last_grant(&self) -> Time {
        Time::from_nanos(self.last_grant.load(Ordering::Relaxed))
    }

    /// Records the server's answer to an attempt that went out at `sent`.
    pub(crate) fn note_round_trip(&self, sent: Time) {
        self.round_trip.store(self.environment.now().as_nanos().saturating_sub(sent.as_nanos()), Ordering::Relaxed);
        Budget::current().answered(sent);
    }

    /// Returns whether the session limit is reached.
    pub(crate) fn is_full(&self) -> bool {
        self.room() == 0
    }

    /// Returns how many more sessions may be opened.
    fn room(&self) -> usize {
        self.options
            .max_sessions
            .saturating_sub(self.registry.handles().iter().filter(|handle| !handle.is_over()).count())
    }

    fn full_error(&self) -> Error {
        Error::unavailable("can't open another session")
            .with_source(PoolFull(self.options.max_sessions))
            .with_advice("raise max-sessions, or hold fewer locks at the same time")
            .no_effect(true)
    }

    fn add(self: &Arc<Self>, session: D::Session) -> Result<()> {
        let (sender, commands) = mpsc::unbounded_channel();
        let handle = Arc::new(SessionHandle::new(sender));
        let (registry, environment) = (Arc::downgrade(&self.registry), self.environment.get()?.clone());
        let drop_guard = SessionDropGuard::new(handle.clone(), registry, environment, self.options.heartbeat);
        let task = Task::new(session, commands, drop_guard, self.options.idle);
        let callers = handle.callers.clone();
        self.registry.handles().push(handle);
        // The task ends with its session, so its join handle is not needed.
        drop(self.spawn(callers.serve(Box::pin(task.run()))));
        // If `close` ran after the check in `open`, it missed this session.
        if self.closed.load(Ordering::Acquire) {
            self.end_all();
            return Err(self.closed_error());
        }
        self.registry.freed.notify_waiters();
        Ok(())
    }

    /// Returns a session without holds, reserved for one wait or one `Sessions::visit` call. If all sessions are in
    /// use, waits for one until `timeout` completes.
    pub(crate) async fn reserve(self: &Arc<Self>, timeout: Sleep) -> Result<Reserved<D>> {
        let mut timeout = pin!(timeout);
        loop {
            let freed = self.registry.freed.notified();
            if let Some(reserved) = self.reserve_idle() {
                return Ok(reserved);
            }
            match self.open(Self::reserve_idle).await {
                Ok(Some(reserved)) => return Ok(reserved),
                Ok(None) => {}
                // Most sessions are busy only for a moment, so wait for one to become free.
                Err(error) if is_full_error(&error) => tokio::select! {
                    biased;
                    () = freed => {}
                    () = &mut timeout => return Err(error),
                },
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns a session for `Sessions::visit`, and whether that session is free of holds. A session without holds is
    /// preferred, because its failure loses no locks.
    pub(crate) async fn session_to_visit(self: &Arc<Self>) -> Result<(HandleOf<D>, bool)> {
        let timeout = self.environment.get()?.operation_timeout();
        let deadline = self.environment.now().after(VISIT_SESSION_TIMEOUT.max(timeout));
        // Skip a session that may be waiting for an upgrade: a visit would end the wait.
        let is_available = |handle: &HandleOf<D>| {
            let state = handle.state();
            self.driver.shares_sessions() && !state.is_over() && !state.is_reserved() && !state.needs_own_session()
        };
        loop {
            let error = match self.reserve(self.environment.sleep(SHARE_SESSION_AFTER.min(timeout / 4))?).await {
                Ok(reserved) => return Ok((reserved.transfer_to_task(), true)),
                Err(error) if is_full_error(&error) => error,
                Err(error) => return Err(error),
            };
            let handles = self.registry.handles().clone();
            if let Some(handle) = handles.into_iter().find(is_available) {
                return Ok((handle, false));
            }
            if self.environment.now() >= deadline {
                return Err(error);
            }
        }
    }

    /// Asks all sessions to end. Each returned receiver completes when its session has ended.
    pub(crate) fn end_all(&self) -> Vec<oneshot::Receiver<()>> {
        let handles: Vec<_> = self.registry.handles().clone();
        let mut ended = Vec::new();
        for handle in handles {
            let (reply, answer) = oneshot::channel();
            if handle.send(Command::End { reply }) {
                ended.push(answer);
            }
        }
        ended
    }
}
