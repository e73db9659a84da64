//! The session pool of a [`Locks`](pilotman_core::Locks): picks a session for each request, and opens new ones.

use std::convert::Infallible;
use std::error::Error as _;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use pilotman_connect::catch_connect_panic;
use pilotman_core::backend::{AttemptId, Budget, next_pause};
use pilotman_core::clock::{Sleep, Time};
use pilotman_core::unstable::Slots;
use pilotman_core::{Error, ErrorKind, Primitive, Result};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::JoinHandle;

use crate::driver::{Driver, Request, Session};
use crate::environment::EnvironmentCell;
use crate::pool::connect_gate::ConnectGate;
use crate::pool::registry::{Registry, SessionDropGuard};
use crate::pool::session_handle::{Command, Placement, SessionHandle};
use crate::pool::task::Task;
use crate::{ConnectionLimit, SessionOptions};

/// The poll interval of a waiter that has no session to wait on. Jitter can double it.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// The most broken sessions that [`Pool::max_tries`] allows for, even if `max_sessions` is practically unlimited.
const MAX_BROKEN_SESSIONS: usize = 1024;
/// How many visits run at once. With two, one slow query doesn't hold up the others.
const VISIT_TURNS: usize = 2;
/// How many sessions visits occupy, including the visits whose callers have given up. The extra one lets a retry get
/// past silent connections.
const VISITED_SESSIONS: usize = VISIT_TURNS + 1;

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

/// The sessions of one backend.
pub(crate) struct Pool<D: Driver> {
    pub(crate) driver: D,
    pub(crate) options: SessionOptions,
    pub(crate) environment: EnvironmentCell,
    pub(crate) registry: Arc<Registry<D::Session>>,
    /// Limits how many sessions wait for locks at the same time.
    pub(crate) waiting: Semaphore,
    /// Each caller that waits for a lock has a clone.
    pub(crate) waiters: Arc<()>,
    pub(crate) visit_turns: Slots,
    pub(crate) visited_sessions: Arc<Semaphore>,
    pub(crate) connect_gate: ConnectGate,
    /// How long the server took to answer the latest attempt, in nanoseconds.
    round_trip: AtomicU64,
    /// The [`Time`] of the latest grant.
    pub(crate) last_grant: AtomicU64,
    pub(crate) closed: AtomicBool,
    /// Runs the sessions' tasks. Callers may use other runtimes, or none.
    runtime: OnceLock<Handle>,
}

impl<D: Driver> Pool<D> {
    pub(crate) fn new(driver: D, options: SessionOptions) -> Self {
        Self {
            waiting: Semaphore::new(options.max_waiting.min(options.max_sessions).min(Semaphore::MAX_PERMITS)),
            waiters: Arc::new(()),
            visit_turns: Slots::new(VISIT_TURNS),
            visited_sessions: Arc::new(Semaphore::new(VISITED_SESSIONS)),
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

    pub(crate) fn waiter_count(&self) -> usize {
        Arc::strong_count(&self.waiters) - 1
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
    pub(crate) async fn until_room_for(&self, request: &RequestOf<D>) -> Result<()> {
        loop {
            let freed = self.registry.freed.notified();
            if self.has_room_for(request) {
                return Ok(());
            }
            // Nothing announces that a full server may be asked again.
            let is_server_full = self.room() > 0;
            let pause = self.environment.sleep(RETRY_INTERVAL)?;
            tokio::select! {
                biased;
                () = freed => {}
                () = pause, if is_server_full => {}
            }
        }
    }

    /// Returns the primitive of each hold and each pending attempt that the sessions have on this lock.
    pub(crate) fn primitives_on_lock(&self, request: &RequestOf<D>) -> Vec<Primitive> {
        let ids = self.attempts_on_lock(request);
        let attempts = self.registry.attempts();
        ids.iter().filter_map(|id| attempts.get(id)).map(|sent| sent.primitive).collect()
    }

    /// Returns the attempts on this lock that their callers have dropped, and that may still hold it.
    pub(crate) fn dropped_on_lock(&self, request: &RequestOf<D>) -> Vec<AttemptId> {
        let ids = self.attempts_on_lock(request);
        let attempts = self.registry.attempts();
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

    /// Opens a session, unless `find_existing` finds a suitable one once the caller has passed the [`ConnectGate`].
    /// Connecting continues if the caller stops waiting, so a session gets opened even if connecting takes longer than
    /// any caller's timeout.
    ///
    /// Returns what `find_existing` has found, or `None` after opening a session. If `max_sessions` are open already,
    /// or the server is full, the error satisfies [`Self::is_full_error`].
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
            if pool.room() == 0 {
                return Err(pool.full_error());
            }
            if let Some(refusal) = pool.standing_refusal() {
                return Err(refusal);
            }
            // The next caller can't use this session if each hold needs its own. The first login runs alone, so that a
            // server that is down or refuses it gets one request.
            if !pool.driver.shares_sessions() && pool.has_open_session() {
                permit.admit_next();
            }
            match catch_connect_panic(async { pool.driver.connect().await }).await {
                Ok(session) => pool.add(session).map(|()| None),
                Err(error) => {
                    permit.record_failure(&error);
                    if ConnectionLimit::is_cause_of(&error) {
                        pool.begin_shortage(&error);
                    }
                    Err(error)
                }
            }
        });
        let opened = tokio::select! {
            biased;
            opened = task => opened,
            never = self.allow_for_login() => match never {},
        };
        opened.unwrap_or_else(|_| Err(Error::new(ErrorKind::Internal, "the task that opens a session was cancelled")))
    }

    /// Makes the pool get by with the sessions that it has, if it has any, and closes those that it can spare.
    fn begin_shortage(&self, error: &Error) {
        let open_sessions = self.open_count();
        if open_sessions == 0 {
            return;
        }
        let now = self.environment.now();
        if !self.registry.shortage.lasts_at(now) {
            tracing::warn!(%error, "the server is full; going on with the sessions that are open");
        }
        self.registry.shortage.begin(now, open_sessions, error.clone());
        let handles = self.registry.handles().clone();
        for handle in handles {
            if self.registry.reserve_surplus(&handle, now) {
                let (reply, _) = oneshot::channel();
                handle.send(Command::End { reply });
            }
        }
    }

    /// Gives the caller time for the round trips of a login, which the drivers don't report.
    pub(crate) async fn allow_for_login(&self) -> Infallible {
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

    /// Returns whether no session can be opened now, because of `max_sessions` or the server's limit.
    pub(crate) fn is_full(&self) -> bool {
        self.room() == 0 || self.standing_refusal().is_some()
    }

    /// Returns whether the error only says that the caller must do with the open sessions.
    pub(crate) fn is_full_error(&self, error: &Error) -> bool {
        error.source().is_some_and(<dyn std::error::Error>::is::<PoolFull>)
            || ConnectionLimit::is_cause_of(error) && self.has_open_session()
    }

    fn standing_refusal(&self) -> Option<Error> {
        self.registry.shortage.standing_refusal(self.environment.now(), self.open_count())
    }

    /// Returns how many more sessions `max_sessions` allows.
    pub(crate) fn room(&self) -> usize {
        self.options.max_sessions.saturating_sub(self.open_count())
    }

    fn open_count(&self) -> usize {
        self.registry.handles().iter().filter(|handle| !handle.is_over()).count()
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
        let registry = Arc::downgrade(&self.registry);
        let environment = self.environment.get()?.clone();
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
