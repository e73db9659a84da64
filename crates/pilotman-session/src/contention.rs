//! Tells other holders from the pool's own unfinished grants.
//!
//! A session holds a lock from the grant until the reply arrives, while it creates the fencing token, and while an
//! attempt is being abandoned. If one of these hangs, the server tells the pool's other sessions that the lock is
//! taken, although nobody has a hold. That is an outage, and must not be reported as contention.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pilotman_core::backend::{Attempt, AttemptId, Environment};
use pilotman_core::clock::{Clock, Time};
use pilotman_core::{Error, Result};
use tokio::sync::Notify;

use crate::driver::{Driver, Request, Session};
use crate::pool::Pool;
use crate::session_handle::{HANG_THRESHOLD, Key};

/// How long a session that was closed during a hung statement may keep its lock. Ending it needs another connection.
const TERMINATION_TIME: Duration = Duration::from_secs(2);

/// The attempts that may hold a lock without knowing it, or without having its token.
pub(crate) struct PendingGrants<S: Session> {
    entries: Mutex<Vec<Entry<S>>>,
    finished: Notify,
}

/// What a statement that takes a lock asks for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Statement {
    LockOnly,
    WithToken,
}

struct Entry<S: Session> {
    id: AttemptId,
    key: Key<S>,
    statement: Statement,
    /// `None` while the request runs. After a failure, the latest time at which it may have held the lock.
    held_until: Option<Time>,
}

/// A running request. Dropping it without [`Self::finish`] means that its session has ended.
pub(crate) struct PendingGrant<S: Session> {
    requests: Arc<PendingGrants<S>>,
    clock: Arc<dyn Clock>,
    id: AttemptId,
    statement: Statement,
    began: Time,
    /// Whether the server answered with an error, if it has answered.
    has_failed: Option<bool>,
}

impl<S: Session> PendingGrants<S> {
    pub(crate) fn new() -> Self {
        Self { entries: Mutex::default(), finished: Notify::new() }
    }

    fn entries(&self) -> MutexGuard<'_, Vec<Entry<S>>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the start of a statement that may take a lock or create its token.
    pub(crate) fn begin(
        self: &Arc<Self>,
        id: AttemptId,
        request: &S::Request,
        environment: &Environment,
    ) -> PendingGrant<S> {
        let statement = if request.needs_token() { Statement::WithToken } else { Statement::LockOnly };
        self.add(id, request, statement, environment)
    }

    /// Records that an attempt is being abandoned, if it may have a grant that its caller never took.
    pub(crate) fn abandon(self: &Arc<Self>, attempt: &Attempt, environment: &Environment) -> Option<PendingGrant<S>> {
        let request = attempt.spec.prepared.downcast_ref().filter(|_| !attempt.waits)?;
        // The attempt's statement may still be running under the attempt's own id.
        Some(self.add(AttemptId(!attempt.id.0), request, Statement::LockOnly, environment))
    }

    fn add(
        self: &Arc<Self>,
        id: AttemptId,
        request: &S::Request,
        statement: Statement,
        environment: &Environment,
    ) -> PendingGrant<S> {
        let (clock, timeout) = (&environment.clock, environment.operation_timeout());
        let (began, mut entries) = (clock.now(), self.entries());
        // Keep a failure for as long as an attempt that overlapped it may still be waiting for its answer.
        entries.retain(|entry| entry.held_until.is_none_or(|until| began < until.after(timeout)));
        entries.push(Entry { id, key: request.key().clone(), statement, held_until: None });
        PendingGrant { requests: self.clone(), clock: clock.clone(), id, statement, began, has_failed: None }
    }

    /// Returns a failed statement that may have held this lock at or after `since`. Prefers one with a token.
    pub(crate) fn failed(&self, key: &Key<S>, since: Time) -> Option<Statement> {
        let may_have_held =
            |entry: &&Entry<S>| entry.key == *key && entry.held_until.is_some_and(|until| until >= since);
        self.entries().iter().filter(may_have_held).map(|entry| entry.statement).max()
    }

    fn running(&self, key: &Key<S>) -> Vec<AttemptId> {
        let entries = self.entries();
        entries.iter().filter(|entry| entry.key == *key && entry.held_until.is_none()).map(|entry| entry.id).collect()
    }
}

impl<S: Session> PendingGrant<S> {
    /// Records the server's answer. After a failure, a session that is still usable has released the lock.
    pub(crate) fn finish(mut self, has_failed: bool, is_usable: bool) {
        self.has_failed = (!has_failed || is_usable).then_some(has_failed);
    }
}

impl<S: Session> Drop for PendingGrant<S> {
    fn drop(&mut self) {
        let now = self.clock.now();
        let held_until = match self.has_failed {
            Some(has_failed) => (has_failed && self.statement == Statement::WithToken).then_some(now),
            None if now >= self.began.after(HANG_THRESHOLD) => Some(now.after(TERMINATION_TIME)),
            // A session that fails at once was already broken, or the server has ended it. It holds nothing now, but may
            // have kept out an attempt that is already on its way.
            None => (now > self.began).then(|| now.before(Duration::from_nanos(1))),
        };
        self.requests.entries().retain_mut(|entry| {
            if entry.id != self.id || entry.held_until.is_some() {
                return true;
            }
            entry.held_until = held_until;
            held_until.is_some()
        });
        self.requests.finished.notify_waiters();
    }
}

impl<D: Driver> Pool<D> {
    /// Reports contention for an attempt that began at `since` and found the lock taken, unless another request of this
    /// pool may be the cause. An attempt that doesn't wait for the lock waits for the results of those requests.
    pub(crate) async fn confirm_contention(&self, attempt: &Attempt, key: &Key<D::Session>, since: Time) -> Result<()> {
        let requests = &self.pending_grants;
        let running = requests.running(key);
        if attempt.waits {
            // The wait goes on in any case. Without a report, the engine probes the lock.
            if running.is_empty() && requests.failed(key, since).is_none() {
                self.environment.get()?.events.contended(attempt.id);
            }
            return Ok(());
        }
        loop {
            let finished = requests.finished.notified();
            if running.is_empty() || requests.running(key).iter().all(|id| !running.contains(id)) {
                return match requests.failed(key, since) {
                    None => Ok(()),
                    Some(Statement::LockOnly) => Err(unanswered_error().no_effect(true)),
                    Some(Statement::WithToken) => Err(token_error().no_effect(true)),
                };
            }
            finished.await;
        }
    }
}

/// Returns the error for a lock whose only holder may be a session of this pool that has failed.
fn unanswered_error() -> Error {
    Error::unavailable("an earlier attempt failed or got no answer, and its session may be what holds the lock")
        .with_advice("try again in a few seconds, and check the network and the server's load")
}

/// Returns the error for a lock that can't be acquired because its token request fails.
pub(crate) fn token_error() -> Error {
    Error::unavailable("a request for the lock's fencing token failed or got no answer")
        .with_advice("check whether the token table or sequence is locked, and whether the server can commit writes")
}
