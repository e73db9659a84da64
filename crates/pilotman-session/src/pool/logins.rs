//! Opens sessions, as far as `max_sessions` and the server allow.

use std::error::Error as _;
use std::fmt;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use pilotman_connect::catch_connect_panic;
use pilotman_core::backend::{BackendError, Budget, Cause};
use pilotman_core::clock::Sleep;
use pilotman_core::unstable::logs;
use pilotman_core::{Error, ErrorKind, Result};
use tokio::sync::{mpsc, oneshot};

use crate::ConnectionLimit;
use crate::driver::{Driver, QueueTimer, Session};
use crate::pool::choice::Activity;
use crate::pool::limits::{QUEUED_LOGIN_AFTER, QUEUED_LOGIN_PINGS};
use crate::pool::registry::SessionDropGuard;
use crate::pool::session_handle::{Command, SessionHandle, State, VisitReply};
use crate::pool::state::Pool;
use crate::pool::task::Task;
use crate::pool::turn_logins::{PasswordPause, TurnLogins};

/// The most round trips that a login takes, with TLS and the settings of the session.
const LOGIN_ROUND_TRIPS: u32 = 12;

/// The source of [`Pool::full_error`]. Contains the number of sessions.
#[derive(Debug)]
struct PoolFull(usize);

impl fmt::Display for PoolFull {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "all {} sessions are in use", self.0)
    }
}

impl std::error::Error for PoolFull {}

impl<D: Driver> Pool<D> {
    /// Opens a session, unless `find_existing` finds a suitable one once the caller has passed the connect gate.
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
            if pool.is_full() {
                return Err(pool.full_error());
            }

            // The next caller can't use this session if each hold needs its own. The first login runs alone, so that a
            // server that is down or refuses it gets one request. So do the logins at a server that has been full.
            let was_full = pool.registry.shortage.lasts_at(pool.environment.now());
            if !pool.driver.shares_sessions() && pool.has_open_session() && !was_full {
                permit.admit_next();
            }

            let connect = async { pool.driver.connect(pool.queue_timer()).await };
            match pool.lookups.count(catch_connect_panic(connect)).await {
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

    fn queue_timer(self: &Arc<Self>) -> QueueTimer {
        let pool = self.clone();
        Arc::new(move || Box::pin(pool.clone().until_login_is_queued()))
    }

    /// Implements [`QueueTimer`]. If no other session answers, the silence may be an outage, and this never completes.
    async fn until_login_is_queued(self: Arc<Self>) {
        let Ok(environment) = self.environment.get() else { return std::future::pending().await };
        let patience = QUEUED_LOGIN_AFTER.min(environment.operation_timeout / 4);
        Sleep::new(environment.clock.clone(), patience).await;

        let mut answers = 0;
        while answers < QUEUED_LOGIN_PINGS {
            if self.ping_any_session().await {
                answers += 1;
            } else {
                Sleep::new(environment.clock.clone(), patience).await;
            }
        }
    }

    /// Waits for a session that can take a ping, and returns whether it answers.
    async fn ping_any_session(&self) -> bool {
        let takes_ping = |state: &State<D::Session>| {
            let session = state.snapshot(None, self.driver.shares_sessions(), self.environment.now());
            session.is_some_and(|session| matches!(session.activity, Activity::Idle | Activity::Shared))
        };
        loop {
            let freed = self.registry.freed.notified();
            let (reply, answer) = oneshot::channel();
            let ping = Command::Visit(Box::new(move |session: &mut D::Session| {
                Box::pin(async move {
                    let pinged = session.ping().await;
                    Box::new(move || drop(reply.send(pinged))) as VisitReply
                })
            }));
            let handle = self.registry.handles().iter().find(|handle| takes_ping(&handle.state())).cloned();
            if handle.is_some_and(|handle| handle.send_if(takes_ping, ping)) {
                return matches!(answer.await, Ok(Ok(())));
            }
            freed.await;
        }
    }

    /// Makes the pool get by with the sessions that it has, if it has any, and closes those that it can spare.
    fn begin_shortage(&self, error: &Error) {
        let open_sessions = self.open_count();
        if open_sessions == 0 {
            return;
        }
        let now = self.environment.now();
        if !self.registry.shortage.lasts_at(now) {
            logs::warn!(%error, "the server is full; going on with the sessions that are open");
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

    /// Makes the waiters poll for a while, instead of logging in for their turns.
    pub(crate) fn pause_turn_logins(self: &Arc<Self>, error: &Error) {
        logs::debug!(%error, "can't open a session for a waiter's turn");
        let Some(pause) = self.turn_logins().note_failure(error, self.environment.now()) else { return };
        if pause.is_first {
            logs::warn!(%error, "can't log in for a waiter's turn; waiters poll, and may not get a busy lock");
        }
        drop(self.spawn(Self::watch_password(Arc::downgrade(self), pause)));
    }

    /// Ends `pause` when the password changes. Returns `None` if the pause or the pool ends first.
    async fn watch_password(pool: Weak<Self>, pause: PasswordPause) -> Option<()> {
        let is_paused = |pool: &Arc<Self>| {
            !pool.closed.load(Ordering::Acquire) && pool.turn_logins().is_in(pause, pool.environment.now())
        };
        let paused_pool = || pool.upgrade().filter(is_paused);
        // These futures don't keep the pool, so that dropping it still closes its sessions.
        let read_password = || Some(paused_pool()?.driver.current_password());
        let sleep = || paused_pool()?.environment.sleep(pause.read_interval).ok();

        let refused = read_password()?.await;
        loop {
            sleep()?.await;
            let current = read_password()?.await;
            if current.is_some() && current != refused {
                paused_pool()?.turn_logins().note_new_password();
                return Some(());
            }
        }
    }

    /// Gives the caller time for the DNS lookup and the round trips of a login, which the drivers don't report.
    pub(crate) async fn allow_for_login(&self) -> ! {
        let Ok(environment) = self.environment.get() else { std::future::pending::<!>().await };
        tokio::select! {
            biased;
            never = self.allow_for_round_trips() => never,
            never = Box::pin(self.lookups.extend_call(&environment.clock)) => never,
        }
    }

    async fn allow_for_round_trips(&self) -> ! {
        let round_trip = Duration::from_nanos(self.round_trip.load(Ordering::Relaxed));
        for _ in 0..LOGIN_ROUND_TRIPS {
            if let Ok(pause) = self.environment.sleep(round_trip) {
                pause.await;
                Budget::current().restart();
            }
        }
        std::future::pending().await
    }

    /// Returns whether no session can be opened now, because of `max_sessions` or the server's limit.
    fn is_full(&self) -> bool {
        self.room() == 0 || self.registry.shortage.pauses_logins(self.environment.now(), self.open_count())
    }

    /// Returns whether the error only says that the caller must do with the open sessions.
    pub(crate) fn is_full_error(&self, error: &Error) -> bool {
        error.source().is_some_and(<dyn std::error::Error>::is::<PoolFull>)
            || ConnectionLimit::is_cause_of(error) && self.has_open_session()
    }

    /// Returns how many more sessions `max_sessions` allows.
    pub(crate) fn room(&self) -> usize {
        self.options.max_sessions.saturating_sub(self.open_count())
    }

    fn open_count(&self) -> usize {
        self.registry.handles().iter().filter(|handle| !handle.is_over()).count()
    }

    /// Returns why no session can be opened: the server's latest refusal, or else `max_sessions`.
    pub(crate) fn full_error(&self) -> Error {
        if self.room() > 0
            && let Some(refusal) = self.registry.shortage.latest_error()
        {
            return refusal.with_cause(Cause::PoolFull);
        }
        Error::unsent("can't open another session")
            .with_source(PoolFull(self.options.max_sessions))
            .with_advice("raise max-sessions, or hold fewer locks at the same time")
            .with_cause(Cause::PoolFull)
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
        self.registry.shortage.note_login(self.open_count());
        *self.turn_logins() = TurnLogins::default();
        // The task ends with its session, so its join handle is not needed.
        drop(self.spawn(callers.serve(Box::pin(task.run()))));

        // A `close` during the login has missed this session. Check only after listing it: in the other order, `close`
        // could come between the two steps, and the session would stay open.
        if self.closed.load(Ordering::Acquire) {
            self.end_all();
            return Err(self.closed_error());
        }
        self.registry.freed.notify_waiters();
        Ok(())
    }
}
