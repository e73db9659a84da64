//! The session pool of a [`Locks`](pilotman_core::Locks), and what its parts share.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use pilotman_connect::unstable::PoolLookups;
use pilotman_core::backend::{AttemptId, Budget, Record, RecordKey, next_pause};
use pilotman_core::clock::{Sleep, Time};
use pilotman_core::{Error, ErrorKind, Primitive, Result};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::SessionOptions;
use crate::driver::{Driver, Request, Session};
use crate::environment::EnvironmentCell;
use crate::pool::connect_gate::ConnectGate;
use crate::pool::limits::{MAX_BROKEN_SESSIONS, MAX_BUSY_LOCKS, RETRY_INTERVAL};
use crate::pool::lookups::Lookups;
use crate::pool::places::Places;
use crate::pool::registry::Registry;
use crate::pool::session_handle::{Command, Key, SessionHandle};
use crate::pool::turn_logins::TurnLogins;
use crate::pool::visit_turns::VisitTurns;

pub(crate) type RequestOf<D> = <<D as Driver>::Session as Session>::Request;
pub(crate) type CookieOf<D> = <<D as Driver>::Session as Session>::Cookie;
pub(crate) type HandleOf<D> = Arc<SessionHandle<<D as Driver>::Session>>;

/// The sessions of one backend.
pub(crate) struct Pool<D: Driver> {
    pub(crate) driver: D,
    pub(crate) options: SessionOptions,
    pub(crate) environment: EnvironmentCell,
    pub(crate) registry: Arc<Registry<D::Session>>,
    places: Mutex<Places>,
    /// When the next displaced wait may leave the server's queue. Locked while one does, because cancelling a wait can
    /// take an extra connection.
    pub(crate) next_displacement: tokio::sync::Mutex<Time>,
    turn_logins: Mutex<TurnLogins>,
    /// The locks that a rival took when their grants were moved, oldest first.
    busy_locks: Mutex<VecDeque<Key<D::Session>>>,
    /// Each caller that waits for a lock has a clone.
    pub(crate) waiters: Arc<()>,
    pub(crate) visit_turns: VisitTurns,
    pub(crate) election_reads: Lookups<RecordKey, Result<Option<Record>>>,
    pub(crate) connect_gate: ConnectGate,
    pub(crate) lookups: PoolLookups,
    /// How long the server took to answer the latest attempt, in nanoseconds.
    pub(crate) round_trip: AtomicU64,
    /// The [`Time`] of the latest grant.
    pub(crate) last_grant: AtomicU64,
    pub(crate) closed: AtomicBool,
    /// Runs the sessions' tasks. Callers may use other runtimes, or none.
    runtime: OnceLock<Handle>,
}

impl<D: Driver> Pool<D> {
    pub(crate) fn new(driver: D, options: SessionOptions) -> Self {
        Self {
            places: Mutex::default(),
            next_displacement: tokio::sync::Mutex::default(),
            turn_logins: Mutex::default(),
            busy_locks: Mutex::default(),
            waiters: Arc::new(()),
            visit_turns: VisitTurns::new(),
            election_reads: Lookups::default(),
            registry: Arc::new(Registry::new(options.warm)),
            driver,
            options,
            environment: EnvironmentCell::default(),
            last_grant: AtomicU64::new(0),
            connect_gate: ConnectGate::default(),
            lookups: PoolLookups::default(),
            round_trip: AtomicU64::new(0),
            closed: AtomicBool::new(false),
            runtime: OnceLock::new(),
        }
    }

    /// Spawns a background task. The first call comes from the engine's thread, and determines the runtime.
    pub(crate) fn spawn<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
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

    pub(crate) fn places(&self) -> MutexGuard<'_, Places> {
        self.places.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn turn_logins(&self) -> MutexGuard<'_, TurnLogins> {
        self.turn_logins.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn is_busy(&self, request: &RequestOf<D>) -> bool {
        self.busy_locks.lock().unwrap_or_else(PoisonError::into_inner).contains(request.key())
    }

    pub(crate) fn note_busy(&self, request: &RequestOf<D>) {
        let mut busy_locks = self.busy_locks.lock().unwrap_or_else(PoisonError::into_inner);
        if busy_locks.len() == MAX_BUSY_LOCKS {
            busy_locks.pop_front();
        }
        busy_locks.push_back(request.key().clone());
    }

    pub(crate) fn closed_error(&self) -> Error {
        Error::new(ErrorKind::Closed, "the locks are closed")
    }

    /// Returns a timer for the pause before a waiter tries again.
    pub(crate) fn pause(&self) -> Result<Sleep> {
        self.environment.sleep(next_pause(
            self.environment.random(),
            RETRY_INTERVAL,
            RETRY_INTERVAL,
            2 * RETRY_INTERVAL,
        ))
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

    pub(crate) fn last_grant(&self) -> Time {
        Time::from_nanos(self.last_grant.load(Ordering::Relaxed))
    }

    /// Records the server's answer to an attempt that went out at `sent`.
    pub(crate) fn note_round_trip(&self, sent: Time) {
        self.round_trip.store(self.environment.now().as_nanos().saturating_sub(sent.as_nanos()), Ordering::Relaxed);
        Budget::current().answered(sent);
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
