//! The list of open sessions, shared by the pool and the session tasks.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;

use pilotman_core::backend::{AttemptId, Environment};
use pilotman_core::clock::Time;
use pilotman_core::unstable::logs;
use pilotman_core::{LossReason, Name, Primitive};
use tokio::sync::Notify;

use crate::driver::Session;
use crate::pool::session_handle::{Purpose, SessionHandle};
use crate::pool::shortage::Shortage;

/// An attempt that might hold a lock.
pub(crate) struct SentAttempt<S: Session> {
    pub(crate) handle: Arc<SessionHandle<S>>,
    pub(crate) name: Name,
    pub(crate) primitive: Primitive,
    /// The caller hasn't read the answer and never will, so the engine is going to abandon the attempt.
    pub(crate) is_dropped: bool,
}

/// Sorted, so that the waiters behind a broken session wake in a repeatable order.
type Attempts<S> = BTreeMap<AttemptId, SentAttempt<S>>;

/// Marks an attempt as dropped, unless [`Self::disarm`] is called.
pub(crate) struct AttemptDropGuard<'a, S: Session>(pub(crate) &'a Registry<S>, pub(crate) AttemptId);

impl<S: Session> AttemptDropGuard<'_, S> {
    pub(crate) fn disarm(self) {
        std::mem::forget(self);
    }
}

impl<S: Session> Drop for AttemptDropGuard<'_, S> {
    fn drop(&mut self) {
        if let Some(sent) = self.0.attempts().get_mut(&self.1) {
            sent.is_dropped = true;
        }
    }
}

pub(crate) struct Registry<S: Session> {
    handles: Mutex<Vec<Arc<SessionHandle<S>>>>,
    attempts: Mutex<Attempts<S>>,
    /// Notified when a session has finished a command and may be free, and when attempts have been abandoned.
    pub(crate) freed: Notify,
    pub(crate) shortage: Shortage,
    min_idle: usize,
}

impl<S: Session> Registry<S> {
    pub(crate) fn new(min_idle: usize) -> Self {
        Self {
            handles: Mutex::default(),
            attempts: Mutex::default(),
            freed: Notify::new(),
            shortage: Shortage::default(),
            min_idle,
        }
    }

    pub(crate) fn handles(&self) -> MutexGuard<'_, Vec<Arc<SessionHandle<S>>>> {
        self.handles.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn attempts(&self) -> MutexGuard<'_, Attempts<S>> {
        self.attempts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Removes a session that has ended.
    pub(crate) fn forget(&self, handle: &Arc<SessionHandle<S>>) {
        self.handles().retain(|other| !Arc::ptr_eq(other, handle));
        self.attempts().retain(|_, sent| !Arc::ptr_eq(&sent.handle, handle));
        self.freed.notify_waiters();
    }

    /// Completes when these attempts have been abandoned, or their sessions have ended.
    pub(crate) async fn until_gone(&self, ids: &[AttemptId]) {
        loop {
            // Subscribe before the check. Otherwise an attempt that ends between the two would wake nobody.
            let freed = self.freed.notified();
            if ids.iter().all(|id| !self.attempts().contains_key(id)) {
                return;
            }
            freed.await;
        }
    }

    /// Reserves this session for closing, if it is idle and the pool has more idle sessions than it keeps. Returns
    /// whether it did.
    pub(crate) fn reserve_surplus(&self, handle: &Arc<SessionHandle<S>>, now: Time) -> bool {
        // A full server may not give a session back, and records need one without holds.
        let kept = if self.shortage.lasts_at(now) { self.min_idle.min(1) } else { self.min_idle };
        let handles = self.handles();
        let idle = handles.iter().filter(|handle| handle.state().is_idle()).count();
        // The pool never hands out a reserved session. If the pool has already handed out this one, the session is busy
        // and `reserve` fails.
        idle > kept && handle.state().reserve(Purpose::Close)
    }
}

/// Reports a session's holds as lost when the session ends, even if its task panics or is dropped with the runtime. In
/// those cases too, the connection closes, and the server grants the locks to others.
pub(crate) struct SessionDropGuard<S: Session> {
    pub(crate) handle: Arc<SessionHandle<S>>,
    pub(crate) registry: Weak<Registry<S>>,
    pub(crate) environment: Environment,
    pub(crate) heartbeat: Duration,
    /// The engine's ids for the locks that the server may keep for this session. Set when the session breaks.
    unsettled: OnceLock<Vec<(Name, AttemptId)>>,
}

impl<S: Session> SessionDropGuard<S> {
    pub(crate) fn new(
        handle: Arc<SessionHandle<S>>,
        registry: Weak<Registry<S>>,
        environment: Environment,
        heartbeat: Duration,
    ) -> Self {
        Self { handle, registry, environment, heartbeat, unsettled: OnceLock::new() }
    }

    /// Stops a broken session from accepting commands, and reports its locks as unsettled: the server's end may outlive
    /// this one. Call it before any caller learns of the failure. Otherwise that caller could retry on another session,
    /// be refused by this one's lock, and take it for a rival's. Returns the engine's ids for those locks.
    pub(crate) fn mark_broken(&self) -> &[(Name, AttemptId)] {
        self.unsettled.get_or_init(|| {
            let Some(registry) = self.registry.upgrade() else { return Vec::new() };
            let own = |sent: &SentAttempt<S>| Arc::ptr_eq(&sent.handle, &self.handle).then(|| sent.name.clone());
            let names: Vec<_> = registry.attempts().values().filter_map(own).collect();
            let events = &self.environment.events;
            let limit = self.heartbeat.saturating_mul(2);
            let unsettled =
                names.iter().filter_map(|name| Some((name.clone(), events.unsettled(name, limit)?))).collect();
            self.handle.state().close();
            unsettled
        })
    }

    pub(crate) fn report_losses(&self) {
        let _held_back = logs::hold_back();
        let lost = self.handle.state().end();
        if let Some(registry) = self.registry.upgrade() {
            registry.forget(&self.handle);
        }
        if !lost.is_empty() {
            logs::debug!(lock.count = lost.len(), "a session with holds has ended");
        }
        for id in lost {
            self.environment.events.lost(id, LossReason::SessionEnded);
        }
    }
}

impl<S: Session> Drop for SessionDropGuard<S> {
    fn drop(&mut self) {
        self.report_losses();
    }
}
