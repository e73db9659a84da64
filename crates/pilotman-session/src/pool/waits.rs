//! Server-side waiting. Each wait runs in a session that holds no locks.

use std::pin::pin;
use std::time::Duration;

use pilotman_core::backend::{Attempt, Grant, Outcome, next_pause};
use pilotman_core::{ErrorKind, Result};

use crate::driver::{Driver, Session};
use crate::pool::limits::RETRY_INTERVAL;
use crate::pool::session_handle::{Command, Waited};
use crate::pool::sessions::{Sessions, is_session_failure, timeout_error};
use crate::pool::state::RequestOf;
use crate::pool::task::session_ended_error;

/// The shortest pause between polls.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);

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

    /// Makes an attempt, on a new session if no open one suits. If the pool is full too, sleeps until a session can
    /// make the attempt. Returns `None` if the caller should wait for the lock or poll it.
    async fn try_on_any_session(&self, attempt: &Attempt, request: &RequestOf<D>) -> Result<Option<Grant>> {
        loop {
            let has_room = self.0.has_room_for(request);
            // Call this even without room: it reports contention with the pool's own holds.
            match self.try_acquire(attempt, request).await {
                Ok(Outcome::Granted(grant)) => return Ok(Some(grant)),
                Ok(Outcome::Contended { .. }) => {}
                // If each hold needs its own session, `try_acquire` has already waited for one.
                Err(error) if self.0.is_full_error(&error) && self.0.driver.shares_sessions() => {}
                Err(error) => return Err(error),
            }
            if has_room {
                return Ok(None);
            }
            self.0.until_room_for(request).await?;
        }
    }

    /// Polls until the lock is granted. Attempts have no timeout of their own, because it takes a while to open many
    /// sessions.
    async fn poll(&self, attempt: &Attempt, request: &RequestOf<D>) -> Result<Grant> {
        let max_pause = attempt.spec.options.retry.unwrap_or(2 * RETRY_INTERVAL);
        let mut pause = MIN_POLL_INTERVAL;
        loop {
            if let Some(grant) = self.try_on_any_session(attempt, request).await? {
                return Ok(grant);
            }
            pause = next_pause(self.0.environment.random(), pause, MIN_POLL_INTERVAL, max_pause);
            self.0.environment.sleep(pause)?.await;
        }
    }

    /// Waits on the server, and replaces sessions that break. After a timeout or any other error, the engine decides
    /// how to go on.
    async fn wait(&self, attempt: &Attempt, request: &RequestOf<D>) -> Result<Grant> {
        let id = attempt.id;
        let mut broken_sessions = 0;
        let patience_ends = self.0.environment.now().after(self.0.options.heartbeat);
        loop {
            // Waiters for other locks may have all `max_waiting` permits, so poll the lock until one is available.
            let mut permit = pin!(self.0.waiting.acquire());
            let _permit = loop {
                let pause = self.0.pause()?;
                tokio::select! {
                    biased;
                    permit = &mut permit => break permit.map_err(|_| self.0.closed_error())?,
                    () = pause => {}
                }
                if let Some(grant) = self.try_on_any_session(attempt, request).await? {
                    return Ok(grant);
                }
            };
            let handle = match self.0.session_for_wait().await {
                Ok(Some(reserved)) => reserved.transfer_to_task(),
                Ok(None) => match self.try_on_any_session(attempt, request).await? {
                    Some(grant) => return Ok(grant),
                    None => continue,
                },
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
            let send = |reply| _ = handle.send(Command::Wait { id, request: request.clone(), reply });
            let waited = self.send_attempt(&handle, attempt, send).await.unwrap_or_else(|| Err(session_ended_error()));
            if let Ok(Waited::Granted(granted)) = waited {
                return Ok(self.grant(&handle, granted));
            }
            self.0.registry.attempts().remove(&id);
            self.0.environment.get()?.events.request_failed(id);
            let Err(error) = waited else { return Err(timeout_error(request)) };
            // The session may have broken while it was idle. If so, wait on another one.
            if broken_sessions >= self.0.max_tries() || !is_session_failure(&error, &handle) {
                return Err(error);
            }
            broken_sessions += 1;
        }
    }
}
