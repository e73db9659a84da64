//! A database session that holds and waits for locks.
//!
//! The workarounds here are for `oracledb` 26.0.0-beta.5. An [upstream issue] asks for a way to interrupt a call.
//!
//! [upstream issue]: https://github.com/oracle/rust-oracledb/issues/24

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use pilotman_core::backend::{BackendError, Effect};
use pilotman_core::clock::Time;
use pilotman_core::unstable::logs;
use pilotman_core::{Error, ErrorKind, Result};
use pilotman_session::{Stop, Tokens};

use crate::connect::Connector;
use crate::driver::{Call, Failure, Value};
use crate::failure::{self, Answer};
use crate::names::LockName;
use crate::options::Oracle;
use crate::request::OracleRequest;
use crate::statements::{self, SessionId, number, text};
use crate::worker::Worker;

/// The driver can't be interrupted, so a wait for a lock is split into requests (*slices*) of this many seconds.
pub(crate) const SLICE_SECONDS: u8 = 1;
/// How often a session with holds is checked. At this rate, a killed session is reported within a second, even on a
/// busy machine.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How often a held lock's name is passed to `ALLOCATE_UNIQUE` again, so that it doesn't expire. The database can
/// forget a name that nobody has requested for ten days.
const REFRESH_INTERVAL: Duration = Duration::from_secs(12 * 3600);
/// How long to wait before retrying a refresh that the database rejected.
const REFRESH_RETRY_INTERVAL: Duration = Duration::from_secs(600);
/// The maximum number of cached handles.
const MAX_HANDLES: usize = 4096;

/// A database session that holds and waits for locks.
pub(crate) struct OracleSession {
    pub(crate) connector: Arc<Connector>,
    pub(crate) worker: Worker,
    pub(crate) id: Option<SessionId>,
    /// The `SESSIONID` at login, kept only if the driver can silently replace the session (transparent failover).
    audit_id: Option<Vec<Value>>,
    /// When [`Self::check_if_due`] next checks the session.
    check_at: Time,
    /// Cached lock handles, by name.
    handles: HashMap<LockName, Handle>,
    /// The handles of held locks.
    pub(crate) held: HashMap<LockName, Handle>,
    /// The lowest valid fencing token. `None` until this session has checked the database sequence that issues tokens.
    pub(crate) min_token: Option<u64>,
    /// Whether the session is known to be on a pooled server, and so grants no lock.
    pub(crate) is_pooled: bool,
    /// Whether the session is unusable because it is unknown which locks it holds.
    pub(crate) is_lost: bool,
}

/// The handle that `DBMS_LOCK.ALLOCATE_UNIQUE` returned for a lock name in this session.
#[derive(Debug, Clone)]
pub(crate) struct Handle {
    pub(crate) text: Arc<str>,
    /// When to refresh the name.
    refresh_at: Time,
}

impl OracleSession {
    pub(crate) async fn open(connector: &Arc<Connector>) -> Result<Self> {
        let (worker, id) = connector.connect().await?;
        let mut session = Self {
            connector: connector.clone(),
            worker,
            id,
            audit_id: None,
            check_at: connector.environment.now().after(CHECK_INTERVAL),
            handles: HashMap::new(),
            held: HashMap::new(),
            min_token: None,
            is_pooled: false,
            is_lost: false,
        };
        // Only Oracle's client library has transparent failover. The database service's settings or a `tnsnames.ora`
        // alias can enable it.
        if session.driver_name() == "odpi" {
            let id = session.run(statements::audit_id()).await;
            session.audit_id = Some(id.map_err(|failure| failure::map_connect_error(&connector.oracle, failure))?);
        }
        if !connector.is_server_checked.load(Ordering::Relaxed) {
            session.is_pooled = session.is_on_pooled_server().await.map_err(|error| error.with_effect(Effect::None))?;
            connector.is_server_checked.store(!session.is_pooled, Ordering::Relaxed);
        }
        Ok(session)
    }

    /// Checks that the database responds, and that the connection still has the same session.
    pub(crate) async fn check_alive(&mut self) -> Result<(), Failure> {
        let limit = self.oracle().sessions.heartbeat;
        let answer = match self.audit_id.clone() {
            None => self.connector.with_timeout(limit, self.worker.ping(limit)).await,
            Some(id) if self.run(statements::audit_id()).await? == id => Ok(()),
            Some(_) => Err(Failure::session_lost("a transparent failover replaced the session")),
        };
        self.mark_lost_if_unusable(answer)
    }

    /// Checks for a failover and refreshes a held name, at most once per [`CHECK_INTERVAL`]. A ping does both, but the
    /// pool pings only a silent session, and a busy one may never be silent.
    pub(crate) async fn check_if_due(&mut self) -> Result<()> {
        let now = self.connector.environment.now();
        if now < self.check_at {
            return Ok(());
        }
        self.check_at = now.after(CHECK_INTERVAL);
        if self.audit_id.is_some() {
            self.check_alive().await.map_err(|failure| self.error(failure))?;
        }
        self.refresh_one_name_if_due().await
    }

    /// Returns the user name, for the advice in error messages.
    pub(crate) fn user(&self) -> &str {
        self.oracle().user.as_deref().unwrap_or("the user")
    }

    pub(crate) fn oracle(&self) -> &Oracle {
        &self.connector.oracle
    }

    pub(crate) fn tokens(&self) -> &Tokens {
        &self.connector.tokens
    }

    pub(crate) fn driver_name(&self) -> &'static str {
        self.connector.driver.name()
    }

    pub(crate) fn id(&self) -> Option<SessionId> {
        self.id
    }

    /// Marks the session as unusable, because it is unknown which locks it holds.
    pub(crate) fn mark_lost(&mut self) {
        self.is_lost = true;
    }

    /// Fails if an earlier call has made the session unusable.
    pub(crate) fn ensure_usable(&self) -> Result<()> {
        if self.is_lost { Err(self.error(Failure::session_lost("the session has ended"))) } else { Ok(()) }
    }

    pub(crate) fn mark_lost_if_unusable<T>(&mut self, answer: Result<T, Failure>) -> Result<T, Failure> {
        answer
            .inspect(|_| self.connector.environment.note_answer())
            .inspect_err(|failure| self.is_lost |= !failure.is_session_usable())
    }

    /// Runs a PL/SQL block that should return at once. The timeout is enforced here, because a driver may time out late
    /// or never.
    pub(crate) async fn run(&mut self, call: Call) -> Result<Vec<Value>, Failure> {
        let limit = self.oracle().sessions.heartbeat;
        let answer = self.connector.with_timeout(limit, self.worker.run(call, limit)).await;
        self.mark_lost_if_unusable(answer)
    }

    /// Runs a query.
    pub(crate) async fn query(&mut self, call: Call) -> Result<Vec<Vec<Value>>, Failure> {
        let limit = self.oracle().sessions.heartbeat;
        let answer = self.connector.with_timeout(limit, self.worker.query(call, limit)).await;
        self.mark_lost_if_unusable(answer)
    }

    /// Runs a block that can wait for a lock for up to one slice ([`SLICE_SECONDS`]).
    pub(crate) async fn run_slice(&mut self, call: Call) -> Result<Vec<Value>, Failure> {
        let limit = self.oracle().sessions.heartbeat.saturating_add(Duration::from_secs(SLICE_SECONDS.into()));
        let answer = self.connector.with_timeout(limit, self.worker.run(call, limit)).await;
        self.mark_lost_if_unusable(answer)
    }

    /// Converts a statement failure to an error.
    pub(crate) fn error(&self, failure: Failure) -> Error {
        failure::map_statement_error(self.oracle(), failure)
    }

    fn cached_handle(&self, name: &LockName) -> Option<Handle> {
        self.handles.get(name).filter(|handle| self.connector.environment.now() < handle.refresh_at).cloned()
    }

    fn add_handle(&mut self, name: &LockName, text: Option<String>) -> Result<Handle> {
        let text =
            text.ok_or_else(|| Error::new(ErrorKind::Internal, "the database returned no handle for the lock"))?;
        let handle = Handle { text: text.into(), refresh_at: self.connector.environment.now().after(REFRESH_INTERVAL) };
        if self.handles.len() >= MAX_HANDLES {
            self.handles.clear();
        }
        self.handles.insert(name.clone(), handle.clone());
        Ok(handle)
    }

    /// Returns a handle for each name. Allocates all of them, in one round trip, unless all are cached.
    pub(crate) async fn handles_of(&mut self, names: &[LockName]) -> Result<Vec<Handle>> {
        if let Some(cached) = names.iter().map(|name| self.cached_handle(name)).collect() {
            return Ok(cached);
        }
        let call = statements::allocate(&names.iter().map(LockName::as_str).collect::<Vec<_>>());
        let outputs = self.run(call).await.map_err(|failure| self.error(failure))?;
        names.iter().enumerate().map(|(index, name)| self.add_handle(name, text(&outputs, index))).collect()
    }

    /// Runs a block that requests a lock. If the block fails, releases the lock, because a resource limit can abort
    /// the block after the grant.
    async fn run_request(&mut self, name: &LockName, call: Call) -> Result<Vec<Value>, Failure> {
        let answer = self.run_slice(call).await;
        if answer.is_err() && !self.is_lost {
            let handle = match self.cached_handle(name) {
                Some(handle) => Some(handle.text.to_string()),
                // Allocate the handle again. If that fails, assume that the original block also failed to allocate it,
                // and so never requested the lock, so there is nothing to release.
                None => self.run(statements::refresh(name.as_str())).await.ok().and_then(|outputs| text(&outputs, 0)),
            };
            if let Some(handle) = handle {
                self.undo_grant(&handle).await;
            }
        }
        answer
    }

    /// Requests a lock, waiting up to `seconds` for it.
    pub(crate) async fn request(&mut self, request: &OracleRequest, seconds: u8) -> Result<(Handle, Answer)> {
        let name = &request.name;
        let mode = request.mode;
        if let Some(handle) = self.cached_handle(name) {
            let answer = self.run_request(name, statements::request(&handle.text, mode, seconds)).await;
            let answer = self.parse_result(answer, 0)?;
            if answer != Answer::IllegalHandle {
                return Ok((handle, answer));
            }
            self.handles.remove(name);
        }
        let answer = self.run_request(name, statements::first_request(name.as_str(), mode, seconds)).await;
        let outputs = answer.map_err(|failure| self.error(failure))?;
        let answer = self.parse_result(Ok(outputs.clone()), 1)?;
        let handle = self.add_handle(name, text(&outputs, 0)).inspect_err(|_| self.is_lost = true)?;
        Ok((handle, answer))
    }

    /// Waits until the database grants the lock, and releases it at once. Returns early if `stop` is requested or the
    /// handle must be allocated again.
    pub(crate) async fn wait_for_turn(&mut self, request: &OracleRequest, stop: &Stop) -> Result<()> {
        while !stop.is_requested()
            && let Some(handle) = self.cached_handle(&request.name)
        {
            let call = statements::request_and_release(&handle.text, request.mode, SLICE_SECONDS);
            let outputs = self.run_request(&request.name, call).await;
            // Output 0 is the request's return code, and output 1 is the release's. An unknown code from the release
            // ends the session, because the session might still hold the lock.
            self.parse_result(outputs.clone(), 1)?;
            if self.parse_result(outputs, 0)? != Answer::TimedOut {
                break;
            }
        }
        Ok(())
    }

    /// Parses the `DBMS_LOCK` return code in the output at `index`. An unknown code makes the session unusable.
    pub(crate) fn parse_result(&mut self, outputs: Result<Vec<Value>, Failure>, index: usize) -> Result<Answer> {
        let outputs = outputs.map_err(|failure| self.error(failure))?;
        let answer = failure::parse_answer(number(&outputs, index));
        self.is_lost |= matches!(&answer, Err(error) if !error.has_no_effect());
        answer
    }

    /// Marks the session as unusable, and returns the error for a handle that the database issued but now rejects.
    pub(crate) fn illegal_handle_error(&mut self) -> Error {
        self.is_lost = true;
        Error::new(ErrorKind::Internal, "the database rejected a handle that it had issued (DBMS_LOCK: 5)")
            .with_effect(Effect::None)
    }

    /// Releases a lock that is no longer wanted. If that fails, marks the session as unusable.
    pub(crate) async fn undo_grant(&mut self, handle: &str) {
        if self.is_lost {
            return;
        }
        let answer = self.run(statements::release(std::iter::once(handle))).await;
        // After a release, `OwnershipMismatch` means that the session didn't hold the lock.
        if !matches!(self.parse_result(answer, 0), Ok(Answer::Done | Answer::OwnershipMismatch)) {
            // The session's holders don't know yet.
            let _held_back = logs::hold_back();
            logs::debug!("can't release an unwanted lock; ending the session");
            self.is_lost = true;
        }
    }

    /// Finds one held lock whose name is due for a refresh, and allocates that name again. A rejected refresh doesn't
    /// end the session, because names last ten days, which leaves time to retry.
    pub(crate) async fn refresh_one_name_if_due(&mut self) -> Result<()> {
        let now = self.connector.environment.now();
        let due = self.held.iter().find(|(_, handle)| now >= handle.refresh_at);
        let Some((name, old)) = due.map(|(name, handle)| (name.clone(), handle.text.clone())) else { return Ok(()) };
        let outputs = match self.run(statements::refresh(name.as_str())).await {
            Ok(outputs) => outputs,
            Err(failure) if failure.is_session_usable() => {
                let error = self.error(failure);
                logs::warn!(
                    lock.backend = "oracle",
                    lock.name = name.as_str(),
                    %error,
                    "can't refresh the name of a held lock; trying again in 10 minutes"
                );
                let refresh_at = self.connector.environment.now().after(REFRESH_RETRY_INTERVAL);
                self.held.entry(name).and_modify(|handle| handle.refresh_at = refresh_at);
                return Ok(());
            }
            Err(failure) => return Err(self.error(failure)),
        };
        let handle = self.add_handle(&name, text(&outputs, 0))?;
        if handle.text != old {
            self.is_lost = true;
            return Err(
                Error::unavailable("the name of a held lock expired in the database").with_effect(Effect::Unknown)
            );
        }
        self.held.insert(name, handle);
        Ok(())
    }
}
