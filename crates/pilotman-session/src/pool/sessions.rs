//! Runs the operations of a backend on the sessions of its pool.

mod direct;
mod shared_reads;
mod upgrade;
mod visit;

use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use pilotman_core::backend::{
    Attempt, BackendError, BoxFuture, Budget, DirectBackend, Environment, Events, Grant, Holding, Outcome, Released,
    before_timeout,
};
use pilotman_core::clock::{Sleep, Time};
use pilotman_core::{Error, ErrorKind, LossReason, Primitive, Result};
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use crate::SessionOptions;
use crate::driver::{Attempted, Driver, Granted, Request, Session};
use crate::pool::choice::Need;
use crate::pool::hold_limit::HoldDeadline;
use crate::pool::limits::{MAX_SILENT_SESSIONS, MAX_USELESS_LOGINS};
use crate::pool::registry::{AttemptDropGuard, SentAttempt};
use crate::pool::selection::Offer;
use crate::pool::session_handle::{Command, InCrowd, SessionHandle};
use crate::pool::state::{CookieOf, HandleOf, Pool, RequestOf};
use crate::pool::task::session_ended_error;

/// The sessions of one [`Locks`](pilotman_core::Locks). Cheap to clone.
pub struct Sessions<D: Driver>(pub(crate) Arc<Pool<D>>, Arc<PoolDropGuard<D>>);

/// Ends all sessions when the last clone of [`Sessions`] is dropped. The sessions' tasks don't keep the pool alive.
struct PoolDropGuard<D: Driver>(Arc<Pool<D>>);

impl<D: Driver> Drop for PoolDropGuard<D> {
    fn drop(&mut self) {
        drop(self.0.end_all());
    }
}

/// The session that owns a hold. Stored in [`Holding::state`].
pub struct SessionHold<S: Session> {
    handle: Arc<SessionHandle<S>>,
    deadline: Option<Box<HoldDeadline>>,
    /// Identifies the hold for the driver.
    pub cookie: S::Cookie,
}

impl<S: Session> fmt::Debug for SessionHold<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SessionHold").field("is_over", &self.handle.is_over()).finish_non_exhaustive()
    }
}

impl<D: Driver> Clone for Sessions<D> {
    fn clone(&self) -> Self {
        Self(self.0.clone(), self.1.clone())
    }
}

impl<D: Driver> fmt::Debug for Sessions<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sessions").field("driver", &self.0.driver).field("open", &self.open_sessions()).finish()
    }
}

/// Returns whether a retry on another session may succeed: this session has ended, and the error is not
/// `Misconfigured`.
pub(crate) fn is_session_failure<S: Session>(error: &Error, handle: &SessionHandle<S>) -> bool {
    handle.is_over() && error.kind() != ErrorKind::Misconfigured
}

/// Returns whether the `held` primitives of a lock prevent acquiring it as `wanted`.
fn excludes(held: &[Primitive], wanted: Primitive) -> bool {
    match wanted {
        Primitive::Mutex | Primitive::Write => !held.is_empty(),
        Primitive::Read => held.iter().any(|other| matches!(other, Primitive::Mutex | Primitive::Write)),
        Primitive::UpgradeableRead => held.iter().any(|other| *other != Primitive::Read),
        Primitive::Permit(permits) => held.len() >= permits.get() as usize,
    }
}

/// Returns the error for a request that got no answer within a heartbeat.
pub(crate) fn timeout_error(request: &impl Request) -> Error {
    Error::unavailable("the server gave no answer within a heartbeat").with_advice(if request.needs_token() {
        "check whether the server is reachable and can commit writes, and the token table or sequence is free"
    } else {
        "check whether the server is reachable; if it is only slow, raise heartbeat"
    })
}

impl<D: Driver> Sessions<D> {
    /// Creates an empty session pool. Sessions are opened on demand.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if `max_sessions`, `max_waiting` or `heartbeat` is zero.
    pub fn new(driver: D, options: SessionOptions) -> Result<Self> {
        let zero = |what: &str| Error::misconfigured(format!("{what} is zero, so nothing could ever be locked"));
        if options.max_sessions == 0 {
            return Err(zero("the number of sessions"));
        }
        if options.max_waiting == 0 {
            return Err(zero("the number of waiting sessions"));
        }
        if options.heartbeat.is_zero() {
            return Err(Error::misconfigured("the heartbeat must be greater than zero"));
        }
        let pool = Arc::new(Pool::new(driver, options));
        Ok(Self(pool.clone(), Arc::new(PoolDropGuard(pool))))
    }

    /// Implements [`Backend::start`](pilotman_core::backend::Backend::start).
    pub fn start(&self, environment: Environment) {
        self.0.environment.set(environment);
    }

    /// Returns the driver.
    pub fn driver(&self) -> &D {
        &self.0.driver
    }

    /// Returns the number of open sessions.
    pub fn open_sessions(&self) -> usize {
        self.0.registry.handles().len()
    }

    /// Implements [`Backend::ready`](pilotman_core::backend::Backend::ready): opens the first session.
    pub fn ready(&self) -> Option<BoxFuture<'_, Result<()>>> {
        let find_open = |pool: &Arc<Pool<D>>| pool.has_open_session().then_some(());
        let open = async move { self.0.open(find_open).await.map(drop) };
        find_open(&self.0).is_none().then(|| Box::pin(open) as BoxFuture<'_, Result<()>>)
    }

    /// Implements [`Backend::direct`](pilotman_core::backend::Backend::direct), for backends whose `prepare` returns
    /// the driver's request type. Returns `None` until the first session is open.
    pub fn direct(&self) -> Option<&dyn DirectBackend> {
        self.0.has_open_session().then_some(self)
    }

    /// Implements [`Backend::try_acquire`](pilotman_core::backend::Backend::try_acquire).
    ///
    /// # Errors
    ///
    /// Returns an error if no session could make the attempt, or if a session gave no answer within a heartbeat.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, [`Self::abandon`] releases any lock that the attempt acquires, even later.
    ///
    /// # Cost
    ///
    /// One statement. It opens a session if none suits the request.
    pub async fn try_acquire(&self, attempt: &Attempt, request: &<D::Session as Session>::Request) -> Result<Outcome> {
        let clock = self.0.environment.get()?.clock.clone();
        let mut tried: Vec<HandleOf<D>> = Vec::new();
        let called_at = clock.now();
        let mut timeouts = 0;
        let mut opened = 0;
        let max_tries = self.0.max_tries();
        loop {
            let mut handle = self.0.open_session_for(request, &tried);
            if handle.is_none() {
                handle = self.wait_for_session(attempt, request, &tried, called_at).await?;
                opened += 1;
            }
            let Some(handle) = handle else {
                self.0.environment.get()?.events.contended(attempt.id);
                return Ok(Outcome::Contended { retry_after: None });
            };

            let begun = clock.now();
            let Some(answer) = self.try_on(&handle, attempt, request).await else {
                // The session may become suitable again, so don't add it to `tried`.
                tokio::task::yield_now().await;
                continue;
            };
            match answer {
                Ok(Attempted::Granted(granted)) => return Ok(Outcome::Granted(self.grant(&handle, granted))),
                Ok(Attempted::Contended) => return Ok(Outcome::Contended { retry_after: None }),
                // A session that can make no attempts at all is closed. If new ones are too, more logins won't help.
                Ok(Attempted::Elsewhere) if opened >= MAX_USELESS_LOGINS && handle.is_over() => {
                    return Err(Error::unsent("no session could make the attempt")
                        .with_advice("check whether a proxy sends statements to a read-only server"));
                }
                Ok(Attempted::Elsewhere) => {}
                Err(error) if tried.len() >= max_tries || !is_session_failure(&error, &handle) => return Err(error),
                // The session may have broken while it was idle.
                Err(_) if clock.now() < begun.after(self.0.options.heartbeat) => {}
                Err(_) if attempt.waits && timeouts < MAX_SILENT_SESSIONS => {
                    // The statement may hang again, which would end another session. Spare those with holds.
                    timeouts += 1;
                    tried.extend(self.0.sessions_with_holds());
                }
                // The silent session may have the lock, so another try could be refused and hide the outage.
                Err(_) => return Err(timeout_error(request)),
            }
            tried.push(handle);
        }
    }

    /// Opens a session for an attempt, or waits for one. Returns `None` if the pool is full, but its own holds and
    /// attempts show that the lock is taken.
    async fn wait_for_session(
        &self,
        attempt: &Attempt,
        request: &RequestOf<D>,
        tried: &[HandleOf<D>],
        called_at: Time,
    ) -> Result<Option<HandleOf<D>>> {
        let clock = &self.0.environment.get()?.clock;
        loop {
            let freed = self.0.registry.freed.notified();
            let offer = self.0.session_for(Need::Attempt, Some(request), tried).await?;
            if let Offer::Shared(handle) = offer {
                return Ok(Some(handle));
            }

            // If the caller waits, even a compatible hold counts, because its end makes a session suitable.
            let held = self.0.primitives_on_lock(request);
            if excludes(&held, attempt.spec.target.primitive) || (attempt.waits && !held.is_empty()) {
                return Ok(None);
            }
            // Another thread may have released a hold between the offer and that check. Its session suits now, so the
            // old offer would report a full pool that has room.
            if self.0.open_session_for(request, tried).is_some() {
                continue;
            }
            if matches!(offer, Offer::Later) {
                freed.await;
                continue;
            }

            // If each hold needs its own session, a caller that waits for a lock also waits for a free session, for as
            // long as others get theirs.
            let patience = before_timeout(attempt.spec.operation_timeout());
            let deadline = called_at.max(self.0.last_grant()).after(patience);
            if !attempt.waits || self.0.driver.shares_sessions() || clock.now() >= deadline {
                return Err(self.0.full_error());
            }
            tokio::select! {
                biased;
                () = freed => {}
                () = Sleep::until(clock.clone(), deadline) => {}
            }
        }
    }

    pub(crate) fn grant(&self, handle: &HandleOf<D>, granted: Granted<CookieOf<D>>) -> Grant {
        self.0.last_grant.store(self.0.environment.now().as_nanos(), Ordering::Relaxed);
        let limit = self.0.driver.hold_limit().zip(self.0.environment.get().ok());
        let deadline = limit.map(|(limit, environment)| Box::new(HoldDeadline::new(limit, environment)));
        let hold = SessionHold { handle: handle.clone(), deadline, cookie: granted.cookie };
        Grant { token: granted.token, state: Some(Box::new(hold)), ..Grant::default() }
    }

    /// Makes an attempt on one session. Returns `None` if another attempt has made the session unsuitable.
    async fn try_on(
        &self,
        handle: &HandleOf<D>,
        attempt: &Attempt,
        request: &RequestOf<D>,
    ) -> Option<Result<Attempted<CookieOf<D>>>> {
        if let Some(events) = self.events_of(attempt) {
            events.asking(attempt.id);
        }
        self.try_announced(handle, attempt, request, InCrowd::Stays).await
    }

    /// Returns where to report an attempt's requests. The engine itself sees those of an attempt that doesn't wait.
    fn events_of(&self, attempt: &Attempt) -> Option<&Events> {
        self.0.environment.get().ok().filter(|_| attempt.waits).map(|environment| &environment.events)
    }

    /// Like [`Self::try_on`], if the engine already knows that the attempt may hold the lock.
    pub(crate) async fn try_announced(
        &self,
        handle: &HandleOf<D>,
        attempt: &Attempt,
        request: &RequestOf<D>,
        in_crowd: InCrowd,
    ) -> Option<Result<Attempted<CookieOf<D>>>> {
        let id = attempt.id;
        let begun = self.0.environment.now();
        let shares_sessions = self.0.driver.shares_sessions();
        let drop_guard = AttemptDropGuard(&self.0.registry, id);
        let offer = |reply| handle.offer((id, request), shares_sessions, in_crowd, reply);
        let reply = self.send_attempt(handle, attempt, offer).await;
        drop_guard.disarm();

        if matches!(reply, Some(Ok(Attempted::Granted(_)))) {
            self.0.note_round_trip(begun);
            return reply;
        }

        self.0.registry.attempts().remove(&id);
        match (&reply, self.events_of(attempt)) {
            (_, None) => {}
            (Some(Ok(Attempted::Contended)), Some(events)) => {
                // A session refuses a conflicting attempt without a request, but a waiter rarely gets such an answer.
                self.0.note_round_trip(begun);
                events.contended(id);
            }
            (_, Some(events)) => events.request_failed(id),
        }
        reply
    }

    /// Sends an attempt to a session and waits for the reply. Returns `None` if the session is open, but didn't take
    /// the attempt. The attempt is recorded first, so that [`Self::abandon`] finds it even if the caller stops waiting.
    pub(crate) async fn send_attempt<T>(
        &self,
        handle: &HandleOf<D>,
        attempt: &Attempt,
        send: impl FnOnce(oneshot::Sender<Result<T>>),
    ) -> Option<Result<T>> {
        let name = attempt.spec.target.name.clone();
        let primitive = attempt.spec.target.primitive;
        let sent = SentAttempt { handle: handle.clone(), name, primitive, is_dropped: false };
        self.0.registry.attempts().insert(attempt.id, sent);
        let (reply, answer) = oneshot::channel();
        let _caller = handle.callers.join();
        send(reply);
        answer.await.ok().or_else(|| handle.is_over().then(|| Err(session_ended_error())))
    }

    /// Sends a command to the session of a hold, and waits for the reply.
    async fn ask_holder<T>(
        hold: &Holding,
        command: impl FnOnce(oneshot::Sender<Result<T>>) -> Command<D::Session>,
    ) -> Result<T> {
        let gone = || Error::lost(LossReason::SessionEnded);
        let handle = &hold.state::<SessionHold<D::Session>>().ok_or_else(gone)?.handle;
        let (reply, answer) = oneshot::channel();
        let _caller = handle.callers.join();
        handle.send(command(reply));
        answer.await.map_err(|_| gone())?
    }

    /// Implements [`Backend::abandon`](pilotman_core::backend::Backend::abandon).
    ///
    /// # Errors
    ///
    /// None: if a session can't release a hold, it is closed.
    ///
    /// # Cancel safety
    ///
    /// The sessions complete the releases even if the future is dropped.
    ///
    /// # Cost
    ///
    /// One statement for each attempt that has a hold.
    pub async fn abandon(&self, attempts: &[Attempt]) -> Vec<Result<()>> {
        let mut answers = Vec::with_capacity(attempts.len());
        for attempt in attempts {
            let handle = self.0.registry.attempts().get(&attempt.id).map(|sent| sent.handle.clone());
            let id = attempt.id;
            let (reply, answer) = oneshot::channel();
            answers.push(
                handle
                    .filter(|handle| handle.send(Command::Abandon { id, reply }))
                    .map(|handle| (answer, handle.callers.join())),
            );
        }

        for (attempt, answer) in attempts.iter().zip(answers) {
            if let Some((answer, _caller)) = answer {
                // A session that breaks instead of replying reports its locks as unsettled.
                let _ = answer.await;
            }
            self.0.registry.attempts().remove(&attempt.id);
        }

        self.0.registry.freed.notify_waiters();
        attempts.iter().map(|_| Ok(())).collect()
    }

    /// Implements [`Backend::release`](pilotman_core::backend::Backend::release).
    ///
    /// # Errors
    ///
    /// `Unavailable` for holds whose session hasn't answered in time. If a session has ended, its holds are reported as
    /// [`Released::Gone`].
    ///
    /// # Cancel safety
    ///
    /// The sessions complete the releases even if the future is dropped.
    ///
    /// # Cost
    ///
    /// One statement for each session.
    pub async fn release(&self, holds: &[Arc<Holding>]) -> Vec<Result<Released>> {
        // Group the positions of the holds by session.
        let mut handles: Vec<(Arc<SessionHandle<_>>, Vec<usize>)> = Vec::new();
        for (position, hold) in holds.iter().enumerate() {
            let Some(SessionHold { handle, .. }) = hold.state::<SessionHold<D::Session>>() else { continue };
            match handles.iter_mut().find(|(other, _)| Arc::ptr_eq(other, handle)) {
                Some((_, positions)) => positions.push(position),
                None => handles.push((handle.clone(), vec![position])),
            }
        }

        let mut pending = Vec::new();
        for (handle, positions) in handles {
            let ids = positions.iter().map(|position| holds[*position].attempt.id).collect();
            let (reply, answer) = oneshot::channel();
            handle.send(Command::Release { ids, reply });
            pending.push((positions, answer, handle.callers.join()));
        }

        let mut received = Vec::new();
        let all = async {
            for (_, answer, _) in &mut pending {
                received.push(answer.await.unwrap_or_default());
            }
            Ok(())
        };
        let timeout = Budget::current().request(all).await.err();

        let mut received = received.into_iter();
        let mut results: Vec<_> = holds.iter().map(|_| Ok(Released::Gone(LossReason::SessionEnded))).collect();
        for (positions, mut answer, _) in pending {
            // One session that hangs must not cost the results of the others.
            let answers = match received.next().map_or_else(|| answer.try_recv(), Ok) {
                Ok(answers) => answers,
                Err(TryRecvError::Closed) => continue,
                Err(TryRecvError::Empty) => positions.iter().filter_map(|_| timeout.clone().map(Err)).collect(),
            };
            for (position, released) in positions.into_iter().zip(answers) {
                let loss = Self::deadline(&holds[position]).and_then(HoldDeadline::loss);
                results[position] = released.map(|released| loss.map_or(released, Released::Gone));
            }
        }

        let mut attempts = self.0.registry.attempts();
        // A session that hasn't answered may still have the lock when it breaks. Its attempts stay registered, so that
        // `mark_broken` can report them as unsettled.
        for (hold, _) in holds.iter().zip(&results).filter(|(_, result)| result.is_ok()) {
            attempts.remove(&hold.attempt.id);
        }
        results
    }

    /// Implements [`Backend::mint`](pilotman_core::backend::Backend::mint).
    ///
    /// # Errors
    ///
    /// `Lost` if the hold is gone; otherwise the driver's error.
    ///
    /// # Cancel safety
    ///
    /// The server creates the token even if the future is dropped.
    ///
    /// # Cost
    ///
    /// One statement.
    pub async fn mint(&self, hold: &Holding) -> Result<u64> {
        Self::ask_holder(hold, |reply| Command::Mint { id: hold.attempt.id, reply }).await
    }

    /// Implements [`Backend::verify`](pilotman_core::backend::Backend::verify): returns a reason if the session has
    /// ended, or the hold is too old for the server.
    pub fn verify(&self, hold: &Holding) -> Option<LossReason> {
        let is_over = hold.state::<SessionHold<D::Session>>().is_none_or(|hold| hold.handle.is_over());
        if is_over { Some(LossReason::SessionEnded) } else { Self::deadline(hold)?.loss() }
    }

    fn deadline(hold: &Holding) -> Option<&HoldDeadline> {
        hold.state::<SessionHold<D::Session>>()?.deadline.as_deref()
    }

    /// Implements [`Backend::observe`](pilotman_core::backend::Backend::observe). It reports a loss if the session
    /// ended before the engine knew of the hold.
    pub fn observe(&self, hold: &Holding) {
        let Ok(environment) = self.0.environment.get() else { return };
        if let Some(reason) = self.verify(hold) {
            environment.events.lost(hold.attempt.id, reason);
        } else if let Some(deadline) = Self::deadline(hold) {
            deadline.watch(hold.attempt.id, &environment.events);
        }
    }

    /// Implements [`Backend::close`](pilotman_core::backend::Backend::close).
    ///
    /// # Errors
    ///
    /// None.
    ///
    /// # Cancel safety
    ///
    /// The sessions end even if the future is dropped.
    ///
    /// # Cost
    ///
    /// One logout for each session.
    pub async fn close(&self) {
        self.0.closed.store(true, Ordering::Release);
        for ended in self.0.end_all() {
            let _ = ended.await;
        }
        self.0.driver.close_other_connections().await;
    }
}

#[allow(dead_code, reason = "a compile-time check")]
fn futures_are_send<D: Driver>(sessions: &Sessions<D>, attempt: &Attempt, request: &<D::Session as Session>::Request) {
    fn check(_: impl Future + Send) {}
    check(sessions.try_acquire(attempt, request));
    check(sessions.enqueue(attempt, request));
}
