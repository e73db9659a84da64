//! The shared state of one session: its holds, whether it can be used, and its command queue.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use pilotman_core::Result;
use pilotman_core::backend::{AttemptId, BoxFuture, Released};
use pilotman_core::clock::Time;
use pilotman_core::unstable::SHORT_LINE;
use tokio::sync::{mpsc, oneshot};

use crate::callers::Callers;
use crate::driver::{Attempted, Granted, Request, Session};
use crate::pool::choice::{Activity, Placement, SessionSnapshot};
use crate::pool::limits::HANG_THRESHOLD;

/// The handle through which callers talk to a session's task.
pub(crate) struct SessionHandle<S: Session> {
    commands: mpsc::UnboundedSender<Command<S>>,
    state: Mutex<State<S>>,
    pub(crate) callers: Arc<Callers>,
}

/// A hold of the session.
pub(crate) struct Held<S: Session> {
    pub(crate) request: S::Request,
    /// Identifies the hold to the driver on release.
    pub(crate) cookie: S::Cookie,
}

/// An attempt that the session has yet to answer.
struct Pending<S: Session> {
    id: AttemptId,
    request: S::Request,
    in_crowd: InCrowd,
    /// Whether its caller is to join the lock queue instead, unless the statement is already under way.
    is_turned_away: bool,
}

/// What becomes of an attempt if a session has more than [`SHORT_LINE`] attempts on its lock.
///
/// Most drivers need a round trip for each of those. In the engine's lock queue, readers share a grant instead, and
/// permits are handed off.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum InCrowd {
    Stays,
    JoinsLockQueue,
}

pub(crate) type Key<S> = <<S as Session>::Request as Request>::Key;

/// The state that a session's task shares with its callers.
pub(crate) struct State<S: Session> {
    /// The session has ended.
    is_over: bool,
    /// What the session is set aside for. It stays set aside while the wait or visit runs.
    reserved: Option<Purpose>,
    /// When a wait was granted, if the session has had holds ever since.
    pub(crate) won_at: Option<Time>,
    /// The number of commands that were sent and haven't finished.
    pub(crate) unfinished_commands: usize,
    /// Ordered, so that losses are reported in a repeatable order.
    holds: BTreeMap<AttemptId, Held<S>>,
    /// The ids in `holds`, grouped by lock.
    keys: HashMap<Key<S>, Vec<AttemptId>>,
    /// Attempts that were sent but not answered. Each may become a hold.
    pending: Vec<Pending<S>>,
    /// When the current batch began.
    batch_started_at: Option<Time>,
}

/// What a session without holds can be reserved for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Wait,
    Visit,
    Close,
}

/// A command for the session's task. If the session ends first, the task drops the reply channel.
pub(crate) enum Command<S: Session> {
    Try { id: AttemptId, request: S::Request, reply: oneshot::Sender<Result<Attempted<S::Cookie>>> },
    Wait { id: AttemptId, request: S::Request, reply: oneshot::Sender<Result<Waited<S::Cookie>>> },
    Displace { id: AttemptId, declined: oneshot::Sender<()> },
    Release { ids: Vec<AttemptId>, reply: oneshot::Sender<Vec<Result<Released>>> },
    Abandon { id: AttemptId, reply: oneshot::Sender<()> },
    Mint { id: AttemptId, reply: oneshot::Sender<Result<u64>> },
    MintSeveral { id: AttemptId, count: usize, reply: oneshot::Sender<Result<Vec<u64>>> },
    Confirm { reply: oneshot::Sender<Result<()>> },
    Upgrade { id: AttemptId, waits: bool, reply: oneshot::Sender<Result<bool>> },
    Visit(Visit<S>),
    End { reply: oneshot::Sender<()> },
}

/// The end of a wait on the server.
pub(crate) enum Waited<C> {
    Granted(Granted<C>),
    /// The statement that completes the grant got no answer, so the session has ended.
    TimedOut,
    /// The wait has left the queue, and holds nothing.
    Stopped,
}

/// A function that runs a backend's own query on the session, for example to list a lock's holders.
pub(crate) type Visit<S> = Box<dyn for<'a> FnOnce(&'a mut S) -> BoxFuture<'a, VisitReply> + Send>;

/// Sends the result of a [`Visit`] to its caller.
pub(crate) type VisitReply = Box<dyn FnOnce() + Send>;

impl<S: Session> SessionHandle<S> {
    pub(crate) fn new(commands: mpsc::UnboundedSender<Command<S>>) -> Self {
        let state = State {
            is_over: false,
            reserved: None,
            won_at: None,
            unfinished_commands: 0,
            holds: BTreeMap::new(),
            keys: HashMap::new(),
            pending: Vec::new(),
            batch_started_at: None,
        };
        Self { commands, state: Mutex::new(state), callers: Arc::default() }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State<S>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether the session has ended.
    pub(crate) fn is_over(&self) -> bool {
        self.state().is_over
    }

    /// Sends a command other than an attempt. Returns `false` if the session has ended.
    pub(crate) fn send(&self, command: Command<S>) -> bool {
        self.send_if(|_| true, command)
    }

    /// Sends a command other than an attempt if the session's state suits it. Returns whether it did.
    pub(crate) fn send_if(&self, is_suitable: impl FnOnce(&State<S>) -> bool, command: Command<S>) -> bool {
        let mut state = self.state();
        is_suitable(&state) && self.send_locked(&mut state, command)
    }

    /// Sends an attempt if the session is still suitable. Other attempts may have made the session unsuitable since it
    /// was chosen. Otherwise drops `reply`.
    pub(crate) fn offer(
        &self,
        (id, request): (AttemptId, &S::Request),
        shares_sessions: bool,
        in_crowd: InCrowd,
        reply: oneshot::Sender<Result<Attempted<S::Cookie>>>,
    ) {
        let mut state = self.state();
        if in_crowd == InCrowd::JoinsLockQueue && state.pending_on(request.key()).count() >= SHORT_LINE {
            // The earlier attempts go too. Otherwise the request of the lock queue would wait behind them.
            return state.turn_away(request.key());
        }
        let is_suitable = state.placement(request, shares_sessions).is_some();
        if is_suitable && self.send_locked(&mut state, Command::Try { id, request: request.clone(), reply }) {
            state.pending.push(Pending { id, request: request.clone(), in_crowd, is_turned_away: false });
        }
    }

    fn send_locked(&self, state: &mut State<S>, command: Command<S>) -> bool {
        let sent = !state.is_over && self.commands.send(command).is_ok();
        if sent {
            state.unfinished_commands += 1;
        }
        sent
    }
}

impl<S: Session> State<S> {
    /// Describes the session, and how it suits an attempt with `request`. Returns `None` if the session has ended.
    pub(crate) fn snapshot(
        &self,
        request: Option<&S::Request>,
        shares_sessions: bool,
        now: Time,
    ) -> Option<SessionSnapshot> {
        if self.is_over {
            return None;
        }

        let activity = match self.reserved {
            Some(Purpose::Wait) => Activity::Waiting,
            Some(Purpose::Visit) => Activity::Visited,
            Some(Purpose::Close) => Activity::Unavailable,
            // It may be waiting for an upgrade, which any other command would end.
            None if self.needs_own_session() => Activity::Unavailable,
            None if self.is_idle() => Activity::Idle,
            None => Activity::Shared,
        };

        Some(SessionSnapshot {
            activity,
            has_holds: self.has_holds(),
            won_at: self.won_at,
            may_be_hung: self.may_be_hung(now),
            unfinished_commands: self.unfinished_commands,
            placement: request.and_then(|request| self.placement(request, shares_sessions)),
            is_tried: false,
        })
    }

    /// Returns how well the session suits an attempt that doesn't wait, or `None` if the session is unsuitable.
    fn placement(&self, request: &S::Request, shares_sessions: bool) -> Option<Placement> {
        if self.is_over || self.reserved.is_some() {
            return None;
        }
        let is_empty = self.holds.is_empty() && self.pending.is_empty();
        if is_empty {
            return (self.unfinished_commands == 0 || shares_sessions).then_some(Placement::Empty);
        }
        if !shares_sessions || request.is_alone() || self.needs_own_session() {
            return None;
        }
        let pending = || self.pending_on(request.key()).map(|other| &other.request);
        if self.keys.contains_key(request.key()) || pending().next().is_some() {
            (self.can_join(request) && pending().all(|other| request.can_join(other))).then_some(Placement::Joined)
        } else {
            Some(Placement::Shared)
        }
    }

    /// Returns the ids of the session's holds and pending attempts on this lock.
    pub(crate) fn attempts_on(&self, key: &Key<S>) -> Vec<AttemptId> {
        let pending = self.pending_on(key).map(|pending| &pending.id);
        self.keys.get(key).into_iter().flatten().chain(pending).copied().collect()
    }

    fn pending_on(&self, key: &Key<S>) -> impl Iterator<Item = &Pending<S>> {
        self.pending.iter().filter(move |pending| pending.request.key() == key)
    }

    fn turn_away(&mut self, key: &Key<S>) {
        for pending in self.pending.iter_mut().filter(|pending| pending.request.key() == key) {
            pending.is_turned_away = pending.in_crowd == InCrowd::JoinsLockQueue;
        }
    }

    pub(crate) fn is_turned_away(&self, id: AttemptId) -> bool {
        self.pending.iter().any(|pending| pending.is_turned_away && pending.id == id)
    }

    /// Returns whether the session's hold or pending attempt needs a session of its own.
    pub(crate) fn needs_own_session(&self) -> bool {
        let mut requests =
            self.holds.values().map(|held| &held.request).chain(self.pending.iter().map(|pending| &pending.request));
        // Such a hold or attempt is the only one in its session, so checking the first is enough.
        requests.next().is_some_and(Request::is_alone)
    }

    /// Returns whether this request can join all of the session's holds of the same lock.
    pub(crate) fn can_join(&self, request: &S::Request) -> bool {
        self.holds_on(request.key()).all(|held| request.can_join(&held.request))
    }

    fn holds_on(&self, key: &Key<S>) -> impl Iterator<Item = &Held<S>> {
        self.keys.get(key).into_iter().flatten().filter_map(|id| self.holds.get(id))
    }

    /// Removes an attempt that was answered.
    pub(crate) fn remove_pending(&mut self, id: AttemptId) {
        self.pending.retain(|pending| pending.id != id);
    }

    /// Records the start of a batch. From then on, its commands count as one.
    pub(crate) fn start_batch(&mut self, command_count: usize, now: Time) {
        self.batch_started_at = Some(now);
        self.unfinished_commands -= command_count - 1;
    }

    pub(crate) fn finish_batch(&mut self) {
        self.batch_started_at = None;
        self.unfinished_commands -= 1;
    }

    /// Reserves the session if it is idle. Returns whether it did.
    pub(crate) fn reserve(&mut self, purpose: Purpose) -> bool {
        let free = self.is_idle();
        if free {
            self.reserved = Some(purpose);
        }
        free
    }

    pub(crate) fn unreserve(&mut self) {
        self.reserved = None;
    }

    /// Returns whether the session has no holds, no commands and no reservation.
    pub(crate) fn is_idle(&self) -> bool {
        !self.is_over && self.reserved.is_none() && self.unfinished_commands == 0 && self.holds.is_empty()
    }

    pub(crate) fn has_holds(&self) -> bool {
        !self.holds.is_empty()
    }

    pub(crate) fn may_be_hung(&self, now: Time) -> bool {
        self.batch_started_at.is_some_and(|started_at| now >= started_at.after(HANG_THRESHOLD))
    }

    /// Returns whether the session holds this lock, and has no other hold or attempt.
    pub(crate) fn holds_only(&self, key: &Key<S>) -> bool {
        self.holds.len() == 1 && self.keys.contains_key(key) && self.pending.is_empty() && !self.needs_own_session()
    }

    pub(crate) fn held(&self, id: AttemptId) -> Option<&Held<S>> {
        self.holds.get(&id)
    }

    /// Returns the cookies of the session's holds on this key.
    pub(crate) fn cookies(&self, key: &Key<S>) -> Vec<S::Cookie> {
        self.holds_on(key).map(|held| held.cookie.clone()).collect()
    }

    pub(crate) fn add_hold(&mut self, id: AttemptId, request: S::Request, cookie: S::Cookie) {
        self.keys.entry(request.key().clone()).or_default().push(id);
        self.holds.insert(id, Held { request, cookie });
    }

    pub(crate) fn remove_hold(&mut self, id: AttemptId) -> Option<Held<S>> {
        let held = self.holds.remove(&id)?;
        if !self.has_holds() {
            self.won_at = None;
        }
        if let Some(ids) = self.keys.get_mut(held.request.key()) {
            ids.retain(|other| *other != id);
            if ids.is_empty() {
                self.keys.remove(held.request.key());
            }
        }
        Some(held)
    }

    /// Stops the session from accepting commands.
    pub(crate) fn close(&mut self) {
        self.is_over = true;
    }

    /// Marks the session as ended, and returns the attempts whose holds are lost.
    pub(crate) fn end(&mut self) -> Vec<AttemptId> {
        self.is_over = true;
        self.keys.clear();
        std::mem::take(&mut self.holds).into_keys().collect()
    }
}
