//! Server-side waiting. Each wait runs in a session that holds no locks.

use std::pin::pin;
use std::slice;
use std::time::Duration;

use pilotman_core::backend::{Attempt, Grant, Outcome, next_pause};
use pilotman_core::clock::Time;
use pilotman_core::unstable::logs;
use pilotman_core::{ErrorKind, Result};
use tokio::sync::oneshot;

use crate::driver::{Attempted, Driver, Session};
use crate::pool::limits::{DISPLACEMENT_PAUSE, MAX_POLL_INTERVAL, MIN_POLL_INTERVAL};
use crate::pool::session_handle::{Command, InCrowd, Waited};
use crate::pool::sessions::{Sessions, is_session_failure, timeout_error};
use crate::pool::state::{CookieOf, HandleOf, RequestOf};
use crate::pool::task::session_ended_error;
use crate::pool::ticket::Ticket;

impl<D: Driver> Sessions<D> {
    /// Implements [`Backend::enqueue`](pilotman_core::backend::Backend::enqueue).
    ///
    /// # Errors
    ///
    /// Returns the error that ended the wait.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, [`Self::abandon`] ends the wait on the server and releases any lock it acquired.
    ///
    /// # Cost
    ///
    /// One non-waiting attempt, then one wait on the server.
    pub async fn enqueue(&self, attempt: &Attempt, request: &<D::Session as Session>::Request) -> Result<Grant> {
        if !self.0.driver.shares_sessions() {
            return self.poll(attempt, request).await;
        }
        let _waiter = self.0.waiters.clone();
        match self.try_before_wait(attempt, request).await? {
            Some(grant) => Ok(grant),
            None => self.wait(attempt, request).await,
        }
    }

    /// Makes a non-waiting attempt. Unlike a wait, it can share a session, so concurrent callers for free locks open
    /// one session between them. Returns `None` if the caller should wait.
    async fn try_before_wait(&self, attempt: &Attempt, request: &RequestOf<D>) -> Result<Option<Grant>> {
        let failed_connects = self.0.connect_gate.failure_count();
        let dropped = self.0.dropped_on_lock(request);
        let mut tried = self.try_on_any_session(attempt, request).await;

        // One of our own dropped attempts may hold the lock. Wait locally until it is abandoned. Keep polling, though:
        // the holder may be another client, while the dropped attempt is stuck on an unresponsive session.
        let clock = &self.0.environment.get()?.clock;
        let until = clock.now().after(self.0.options.heartbeat);
        let mut is_gone = dropped.is_empty();
        while matches!(tried, Ok(None)) && !is_gone && clock.now() < until {
            let pause = self.0.pause()?;
            is_gone = tokio::select! {
                biased;
                () = self.0.registry.until_gone(&dropped) => true,
                () = pause => false,
            };
            tried = self.try_on_any_session(attempt, request).await;
        }

        tried.or_else(|error| {
            // Ignore the error and go on to wait, unless connecting just failed and no open session can run the wait.
            let has_connect_failed = self.0.connect_gate.failure_count() > failed_connects;
            let may_get_session = error.kind() == ErrorKind::Unavailable && self.0.has_session_without_holds();
            if has_connect_failed && !may_get_session {
                return Err(error);
            }
            self.0.environment.get()?.events.request_failed(attempt.id);
            Ok(None)
        })
    }

    /// Makes an attempt, on a new session if no open one suits. Returns `None` if the lock is taken or the pool is
    /// full.
    async fn try_on_any_session(&self, attempt: &Attempt, request: &RequestOf<D>) -> Result<Option<Grant>> {
        match self.try_acquire(attempt, request).await {
            Ok(Outcome::Granted(grant)) => Ok(Some(grant)),
            Ok(Outcome::Contended { .. }) => Ok(None),
            // If each hold needs its own session, `try_acquire` has already waited for one.
            Err(error) if self.0.is_full_error(&error) && self.0.driver.shares_sessions() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Completes when it is time to poll a lock again: after `pause`, or once a full pool can make the attempt.
    async fn until_next_poll(&self, attempt: &Attempt, request: &RequestOf<D>, pause: Duration) -> Result<()> {
        if !self.0.has_room_for(request) {
            return self.0.until_room_for(request).await;
        }
        // A caller must not sleep through its timeout while the lock is free.
        let time_left = self.0.environment.get()?.events.wait_ends(attempt.id).since(self.0.environment.now());
        self.0.environment.sleep(pause.min(MIN_POLL_INTERVAL.max(time_left / 2)))?.await;
        Ok(())
    }

    /// Polls until the lock is granted. Attempts have no timeout of their own, because it takes a while to open many
    /// sessions.
    async fn poll(&self, attempt: &Attempt, request: &RequestOf<D>) -> Result<Grant> {
        let longest = attempt.spec.options.retry.unwrap_or(MAX_POLL_INTERVAL);
        let mut pause = MIN_POLL_INTERVAL;
        loop {
            if let Some(grant) = self.try_on_any_session(attempt, request).await? {
                return Ok(grant);
            }
            // The rivals poll too, so even an old waiter needs some short pauses to stand a chance.
            pause = next_pause(self.0.environment.random(), pause, MIN_POLL_INTERVAL, longest);
            self.until_next_poll(attempt, request, pause).await?;
        }
    }

    /// Waits on the server while the waiter has a place, and polls otherwise. Replaces sessions that break. After a
    /// timeout or any other error, the engine decides how to go on.
    async fn wait(&self, attempt: &Attempt, request: &RequestOf<D>) -> Result<Grant> {
        let mut ticket = Ticket::new(&self.0);
        let mut pause = MIN_POLL_INTERVAL.min(longest_pause(attempt));
        let mut broken_sessions = 0;
        let mut has_moved = false;
        let patience_ends = self.0.environment.now().after(self.0.options.heartbeat);
        loop {
            // Poll until there is a session to wait on.
            let with_jitter = next_pause(self.0.environment.random(), pause, pause / 2, pause);
            let handle = match ticket.session(self.until_next_poll(attempt, request, with_jitter)).await {
                Ok(Some(reserved)) => reserved.transfer_to_task(),
                Ok(None) => {
                    if let Some(grant) = self.try_on_any_session(attempt, request).await? {
                        return Ok(grant);
                    }
                    pause = longest_pause(attempt).min(pause * 2);
                    continue;
                }
                // The server may refuse a new connection while an open session is merely busy.
                Err(error)
                    if error.is_retryable()
                        && self.0.has_session_without_holds()
                        && self.0.environment.now() < patience_ends =>
                {
                    self.0.pause()?.await;
                    continue;
                }
                Err(error) => return Err(error),
            };

            // Wait there. A waiter risks its grant only once.
            match self.wait_on(&handle, attempt, request, &mut ticket).await {
                Ok(Waited::Granted(granted)) if has_moved || !self.should_move_grant(&handle, request) => {
                    return Ok(self.grant(&handle, granted));
                }
                Ok(Waited::Granted(_)) => match self.move_grant(handle, attempt, request).await? {
                    Some(grant) => return Ok(grant),
                    None => has_moved = true,
                },
                Ok(Waited::Stopped) => {}
                Ok(Waited::TimedOut) => return Err(timeout_error(request)),
                // The session may have broken while it was idle. If so, wait on another one.
                Err(error) if broken_sessions < self.0.max_tries() && is_session_failure(&error, &handle) => {
                    broken_sessions += 1;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Waits on a reserved session until the lock is granted, or the waiter loses its place.
    async fn wait_on(
        &self,
        handle: &HandleOf<D>,
        attempt: &Attempt,
        request: &RequestOf<D>,
        ticket: &mut Ticket<'_, D>,
    ) -> Result<Waited<CookieOf<D>>> {
        let id = attempt.id;
        let environment = self.0.environment.get()?;
        let send = |reply| _ = handle.send(Command::Wait { id, request: request.clone(), reply });
        let mut reply = pin!(self.send_attempt(handle, attempt, send));
        let mut stay_ends = Time::ZERO;
        ticket.begin_stay();
        let (reply, next_displacement) = loop {
            let next_displacement = tokio::select! {
                biased;
                reply = &mut reply => break (reply, None),
                next_displacement = ticket.displaced(&environment.clock, stay_ends) => next_displacement,
            };
            // The server may grant the lock before it learns of this, so only the reply says how the wait ended.
            let (declined, is_declined) = oneshot::channel();
            handle.send(Command::Displace { id, declined });
            tokio::select! {
                biased;
                reply = &mut reply => break (reply, Some(next_displacement)),
                // The driver can't reach the server to cancel the wait, and couldn't replace the session either.
                Ok(()) = is_declined => stay_ends = environment.clock.now().after(DISPLACEMENT_PAUSE),
            }
        };
        ticket.end_stay();

        let waited = match (reply.unwrap_or_else(|| Err(session_ended_error())), next_displacement) {
            (Ok(Waited::Granted(granted)), _) => return Ok(Waited::Granted(granted)),
            (Ok(Waited::Stopped), None) => Err(session_ended_error()),
            // A driver that can't cancel a wait, as on a full server, ends its session. Replacing that takes a login.
            (Err(error), Some(mut next_displacement)) if handle.is_over() => {
                logs::debug!(%error, "a displaced wait has ended its session");
                *next_displacement = environment.clock.now().after(DISPLACEMENT_PAUSE);
                Ok(Waited::Stopped)
            }
            (waited, _) => waited,
        };
        self.0.registry.attempts().remove(&id);
        if !matches!(waited, Ok(Waited::Stopped)) {
            environment.events.request_failed(id);
        }
        waited
    }

    fn should_move_grant(&self, winner: &HandleOf<D>, request: &RequestOf<D>) -> bool {
        let (snapshot, _) = self.0.snapshot(&self.0.registry.handles(), Some(request), slice::from_ref(winner));
        let waiters = self.0.places().waiter_count();
        snapshot.should_move_grant(waiters) && !self.0.is_busy(request)
    }

    /// Frees the session that has won a lock: releases the lock, and takes it again on a shared session. That is safe,
    /// because no guard exists yet. Returns `None` if the caller must wait again, as when a rival was next in the
    /// queue.
    async fn move_grant(
        &self,
        winner: HandleOf<D>,
        attempt: &Attempt,
        request: &RequestOf<D>,
    ) -> Result<Option<Grant>> {
        self.abandon(slice::from_ref(attempt)).await;
        let shared = self.0.open_session_for(request, slice::from_ref(&winner)).unwrap_or(winner);
        // The released grant may have kept out another call of this process. To the engine, this is still the request
        // that was granted, so that call doesn't take the grant for a rival's.
        match self.try_announced(&shared, attempt, request, InCrowd::Stays).await {
            Some(Ok(Attempted::Granted(granted))) => Ok(Some(self.grant(&shared, granted))),
            Some(Err(error)) if !is_session_failure(&error, &shared) => Err(error),
            Some(Ok(Attempted::Contended)) => {
                self.0.note_busy(request);
                Ok(None)
            }
            Some(Ok(Attempted::Elsewhere) | Err(_)) | None => Ok(None),
        }
    }
}

/// Returns the longest pause between the polls of a waiter that is between its turns. Its caller expects the server
/// to wake it, so a long `retry` doesn't apply.
fn longest_pause(attempt: &Attempt) -> Duration {
    attempt.spec.options.retry.unwrap_or(MAX_POLL_INTERVAL).min(MAX_POLL_INTERVAL)
}
