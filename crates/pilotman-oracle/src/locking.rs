//! Implements the session pool's traits for acquiring, waiting and releasing on one session.
//!
//! A wait is a series of one-second requests, because the driver can't be interrupted and `DBMS_LOCK` takes whole
//! seconds. The waiting block releases the lock as soon as it is granted, so that a stopped process doesn't keep it.
//! The waiter then *claims* the lock with another request. After three failed claims it keeps the next grant, so that
//! clients with a plain `REQUEST` have no lasting advantage.
//!
//! The database may forget a name that nobody has allocated for ten days, and map it to another lock. So the names in
//! use are allocated again every 12 hours.
//!
//! The workarounds here are for `oracledb` 26.0.0-beta.5.

use std::fmt;
use std::future;
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::BoxFuture;
use pilotman_core::{Error, LossReason, Result};
use pilotman_session::{Attempted, Granted, QueueTimer, Session, Stop};

use crate::connect::Connector;
use crate::failure::{self, Answer};
use crate::names::LockName;
use crate::permits::Permits;
use crate::request::{Mode, OracleRequest};
use crate::session::{CHECK_INTERVAL, Handle, OracleSession, SLICE_SECONDS};
use crate::statements::{self, MAX_RELEASES_PER_BLOCK};
use crate::{control, tokens};

/// A waiter normally waits until the lock is free, then takes it with a second request (see `lock` below). After losing
/// that race this many times, it waits and takes the lock in one request. Otherwise, clients that wait with a plain
/// `REQUEST` could starve it.
const MAX_MISSED_TURNS: u32 = 3;

/// The lock of a hold, and its `DBMS_LOCK` handle. For a semaphore, that lock is one of its permits.
#[derive(Debug, Clone)]
pub(crate) struct Cookie {
    name: LockName,
    handle: Arc<str>,
}

/// Opens Oracle sessions for the pool. Cheap to clone.
#[derive(Clone)]
pub(crate) struct OracleDriver(pub(crate) Arc<Connector>);

impl fmt::Debug for OracleDriver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("OracleDriver").field(&self.0.driver.name()).field(&self.0.oracle).finish()
    }
}

impl pilotman_session::Driver for OracleDriver {
    type Session = OracleSession;

    fn connect(&self, _: QueueTimer) -> BoxFuture<'_, Result<OracleSession>> {
        Box::pin(OracleSession::open(&self.0))
    }

    fn current_password(&self) -> BoxFuture<'static, Option<Vec<u8>>> {
        let source = self.0.oracle.password.clone();
        let read = move || source?.read().ok().map(String::into_bytes);
        // `password_from` allows its function to block.
        Box::pin(async { tokio::task::spawn_blocking(read).await.ok()? })
    }
}

impl OracleSession {
    /// Records a grant, which has no fencing token yet.
    fn record_grant(&mut self, name: LockName, handle: Handle) -> Granted<Cookie> {
        let cookie = Cookie { name: name.clone(), handle: handle.text.clone() };
        self.held.insert(name, handle);
        Granted { cookie, token: None }
    }

    /// Adds the fencing token if the request needs one. If that fails, releases the lock.
    async fn add_token(&mut self, request: &OracleRequest, granted: Granted<Cookie>) -> Result<Granted<Cookie>> {
        if !request.wants_token {
            return Ok(granted);
        }
        let token = tokens::next(self).await;
        if token.is_err() {
            self.held.remove(&granted.cookie.name);
            self.undo_grant(&granted.cookie.handle).await;
        }
        Ok(Granted { token: Some(token?), ..granted })
    }
}

impl Session for OracleSession {
    type Request = OracleRequest;
    type Cookie = Cookie;

    async fn try_lock(&mut self, request: &OracleRequest, _: &[Cookie]) -> Result<Attempted<Cookie>> {
        self.refuse_pooled_server()?;
        self.check_if_due().await?;
        let acquired = match request.permits {
            Some(limit) => Permits::new(self, &request.name, limit).attempt().await?,
            None => match self.request(request, 0).await? {
                (handle, Answer::Done) => Some((request.name.clone(), handle)),
                (_, Answer::TimedOut) => None,
                // This session unexpectedly holds the lock already, so try another session.
                (_, Answer::OwnershipMismatch) => return Ok(Attempted::Elsewhere),
                (_, Answer::IllegalHandle) => return Err(self.illegal_handle_error()),
            },
        };
        let Some((name, handle)) = acquired else { return Ok(Attempted::Contended) };
        let granted = self.record_grant(name, handle);
        self.add_token(request, granted).await.map(Attempted::Granted)
    }

    /// The database grants a lock to a waiting session even if the client process is stopped. A session can't set its
    /// own idle timeout, so the stopped process would keep the lock and block all others. A waiter therefore first
    /// waits for its turn without keeping the lock, and then claims the lock with another request.
    async fn lock(&mut self, request: &OracleRequest, stop: Stop) -> Result<Option<Granted<Cookie>>> {
        self.refuse_pooled_server()?;
        if let Some(limit) = request.permits {
            let acquired = Permits::new(self, &request.name, limit).wait(stop).await?;
            return Ok(acquired.map(|(name, handle)| self.record_grant(name, handle)));
        }
        let mut turns = 0;
        while !stop.is_requested() {
            let seconds = if turns == 0 { 0 } else { SLICE_SECONDS };
            match self.request(request, seconds).await? {
                (handle, Answer::Done) if stop.is_requested() => self.undo_grant(&handle.text).await,
                (handle, Answer::Done) => return Ok(Some(self.record_grant(request.name.clone(), handle))),
                (_, Answer::TimedOut) if turns < MAX_MISSED_TURNS => {
                    self.wait_for_turn(request, &stop).await?;
                    turns += 1;
                }
                (_, Answer::TimedOut) => {}
                (_, Answer::OwnershipMismatch) => {
                    self.is_lost = true;
                    return Err(failure::already_held(request.mode));
                }
                (_, Answer::IllegalHandle) => return Err(self.illegal_handle_error()),
            }
        }
        Ok(None)
    }

    async fn complete_wait(&mut self, request: &OracleRequest, granted: Granted<Cookie>) -> Result<Granted<Cookie>> {
        self.add_token(request, granted).await
    }

    async fn unlock(&mut self, holds: &[(OracleRequest, Cookie)]) -> Result<Vec<bool>> {
        let mut was_held = Vec::with_capacity(holds.len());
        for batch in holds.chunks(MAX_RELEASES_PER_BLOCK) {
            let call = statements::release(batch.iter().map(|(_, cookie)| &*cookie.handle));
            let outputs = self.run(call).await.map_err(|failure| self.error(failure))?;
            for (index, (_, cookie)) in batch.iter().enumerate() {
                self.held.remove(&cookie.name);
                was_held.push(self.parse_result(Ok(outputs.clone()), index)? == Answer::Done);
            }
        }
        // If a lock vanished, the session was replaced or reset, and its other holds can't be trusted.
        self.is_lost |= was_held.contains(&false);
        Ok(was_held)
    }

    fn releases_at_once(&self) -> usize {
        // Four blocks, each of which takes one round trip.
        4 * MAX_RELEASES_PER_BLOCK
    }

    async fn upgrade(&mut self, _: &OracleRequest, cookie: &Cookie, stop: Option<Stop>) -> Result<bool> {
        let seconds = if stop.is_some() { SLICE_SECONDS } else { 0 };
        loop {
            let answer = self.run_slice(statements::convert(&cookie.handle, Mode::Exclusive, seconds)).await;
            match self.parse_result(answer, 0)? {
                Answer::Done => return Ok(true),
                Answer::TimedOut if stop.as_ref().is_some_and(|stop| !stop.is_requested()) => {}
                Answer::TimedOut => return Ok(false),
                Answer::OwnershipMismatch => {
                    self.is_lost = true;
                    return Err(Error::lost(LossReason::Gone));
                }
                Answer::IllegalHandle => return Err(self.illegal_handle_error()),
            }
        }
    }

    async fn mint(&mut self, _: &OracleRequest) -> Result<u64> {
        if !self.is_usable() {
            return Err(Error::lost(LossReason::SessionEnded));
        }
        self.check_if_due().await?;
        tokens::next(self).await
    }

    async fn ping(&mut self) -> Result<()> {
        self.check_alive().await.map_err(|failure| self.error(failure))?;
        self.refresh_one_name_if_due().await
    }

    fn is_usable(&self) -> bool {
        !self.is_lost
    }

    fn closed(&self) -> BoxFuture<'static, ()> {
        // The drivers don't expose their sockets, so a closed connection is noticed only by the next call.
        Box::pin(future::pending())
    }

    fn longest_silence(&self) -> Option<Duration> {
        Some(CHECK_INTERVAL)
    }

    fn end_remotely(&self) -> BoxFuture<'static, ()> {
        match self.id {
            Some(id) => Box::pin(control::end_session(self.connector.clone(), id)),
            None => Box::pin(future::ready(())),
        }
    }

    async fn end(self) {
        if self.is_usable() {
            self.worker.close().await;
        }
    }
}
