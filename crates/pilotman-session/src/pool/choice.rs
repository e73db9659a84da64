//! Decides which session serves a request. The decision depends only on a [`Snapshot`] of the pool.

#[cfg(test)]
mod tests;

use pilotman_core::clock::Time;

use crate::pool::limits::{EXTRA_SESSIONS_FOR_HOLDS, SESSIONS_PER_LOCK, SMALL_POOL};

/// What a caller needs a session for.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Need {
    /// An attempt that doesn't wait.
    Attempt,
    /// A wait on the server, which blocks its session. `leaves_spare` asks for another session to remain for others.
    Wait { leaves_spare: bool },
    /// A backend's own query, such as a record or a listing. A patient one waits for a busy session to become idle.
    Visit { is_patient: bool },
}

/// The result of [`choose`]. A number is an index into [`Snapshot::sessions`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Choice {
    /// Use this session, beside other callers.
    Share(usize),
    /// Set this idle session aside for the caller.
    Reserve(usize),
    /// Open another session, and choose again.
    Open,
    /// A session is about to become free. Choose again then.
    Later,
    /// No session suits, and none can be opened.
    Full,
}

/// The pool at one moment.
#[derive(Debug, Default)]
pub(crate) struct Snapshot {
    pub(crate) sessions: Vec<SessionSnapshot>,
    pub(crate) max_sessions: usize,
    pub(crate) max_waiting: usize,
    /// Whether one session can carry several holds.
    pub(crate) shares_sessions: bool,
    /// Whether the server has just refused a login, so that it is too early for another.
    pub(crate) are_logins_paused: bool,
    /// How many sessions the server allows this pool, while it is known to be full.
    pub(crate) server_limit: Option<usize>,
    /// Whether visits have been so slow that they must stay off sessions with holds.
    pub(crate) protects_holds: bool,
}

/// One open session at one moment.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct SessionSnapshot {
    pub(crate) activity: Activity,
    pub(crate) has_holds: bool,
    /// When a wait was granted, if the session has had holds ever since.
    pub(crate) won_at: Option<Time>,
    pub(crate) may_be_hung: bool,
    pub(crate) unfinished_commands: usize,
    /// How well the session suits the caller's attempt, if at all.
    pub(crate) placement: Option<Placement>,
    /// Whether the caller's attempt has already failed on this session.
    pub(crate) is_tried: bool,
}

/// What a session is being used for.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Activity {
    /// It has no holds and no commands.
    #[default]
    Idle,
    /// It has holds or commands, and takes those of other callers too.
    Shared,
    Waiting,
    Visited,
    /// It is closing, or has a hold that needs a session of its own.
    Unavailable,
}

/// How well a session suits an attempt; lower is better, because waits need the empty sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Placement {
    /// The session has other holds.
    Shared,
    /// The session has no holds.
    Empty,
    /// The session already holds this lock, and can share it.
    Joined,
}

/// Chooses a session for any request of the pool.
pub(crate) fn choose(need: Need, pool: &Snapshot) -> Choice {
    match need {
        Need::Attempt => for_attempt(pool),
        Need::Wait { leaves_spare } => for_wait(pool, leaves_spare),
        Need::Visit { is_patient } => for_visit(pool, is_patient),
    }
}

fn for_attempt(pool: &Snapshot) -> Choice {
    let suitable = pool.indexed().filter(|(_, session)| session.placement.is_some() && !session.is_tried);
    let joined = pool.count(|session| session.placement == Some(Placement::Joined));
    let order = |session: &SessionSnapshot| {
        let spreads_too_far = session.placement == Some(Placement::Empty) && joined >= SESSIONS_PER_LOCK;
        // Waits need the sessions without holds. If polls spread over those, none of them would ever be idle.
        let load = if session.has_holds { session.unfinished_commands } else { 0 };
        // One that has won a lock just now will probably be free for the next wait soon, unless it gets more holds.
        (session.may_be_hung, spreads_too_far, session.placement, !session.has_holds, session.won_at, load)
    };
    let best = suitable.min_by_key(|(_, session)| order(session));
    match best {
        Some((index, session)) if !session.may_be_hung => Choice::Share(index),
        _ if pool.can_open() => Choice::Open,
        Some((index, _)) => Choice::Share(index),
        // A visit ends within a heartbeat.
        None if pool.count(|session| session.activity == Activity::Visited && !session.is_tried) > 0 => Choice::Later,
        None => Choice::Full,
    }
}

fn for_wait(pool: &Snapshot, leaves_spare: bool) -> Choice {
    // The caller has a place, but its predecessor may not have left the server's queue yet.
    if pool.waiting_count() >= pool.max_waiting {
        return Choice::Later;
    }

    // If waits took every session and the server then refused a login, no other lock could even be polled.
    let serving_others = pool.count(|session| session.can_be_shared() || session.activity == Activity::Visited);
    let lacks_spare = leaves_spare && pool.has_room() && serving_others < 2;
    match pool.idle_session() {
        Some(index) if !lacks_spare => Choice::Reserve(index),
        // The places fit into a full server's limit, so a session will be free. Only probes ask for more.
        _ if pool.can_open() && pool.sessions.len() < pool.session_limit() => Choice::Open,
        _ => Choice::Full,
    }
}

fn for_visit(pool: &Snapshot, is_patient: bool) -> Choice {
    if let Some(index) = pool.idle_session() {
        return Choice::Reserve(index);
    }
    if pool.can_open() {
        return Choice::Open;
    }
    if pool.count(|session| session.activity == Activity::Visited) > 0 {
        return Choice::Later;
    }

    // A session with holds is the last resort, because a slow query would cost its locks.
    let shared = pool.indexed().filter(|(_, session)| pool.shares_sessions && session.can_be_shared());
    match shared.min_by_key(|(_, session)| session.has_holds) {
        Some((_, session)) if session.has_holds && pool.protects_holds => Choice::Full,
        Some((_, session)) if !session.has_holds && is_patient => Choice::Later,
        Some((index, _)) => Choice::Share(index),
        None => Choice::Full,
    }
}

impl Snapshot {
    /// Returns how many of `waiters` can wait on the server at once.
    pub(crate) fn place_count(&self, waiters: usize) -> usize {
        let holding = self.count(|session| session.has_holds);
        let free = self.session_limit().saturating_sub(holding);
        // Polls and other calls need one session, unless the user has made the pool too small to spare it.
        let is_small = self.server_limit.is_none() && self.max_sessions <= SMALL_POOL;
        let may_take_all = is_small && (waiters <= free || self.max_sessions == 1);
        let spare = usize::from(holding == 0 && !may_take_all);
        free.saturating_sub(spare).min(self.max_waiting)
    }

    /// Returns whether the lock that one of `waiters` has just won should move to a session with other holds.
    pub(crate) fn should_move_grant(&self, waiters: usize) -> bool {
        let needed = self.count(|session| session.has_holds) + waiters.min(self.max_waiting);
        let allowed = self.max_waiting.saturating_add(EXTRA_SESSIONS_FOR_HOLDS).min(self.session_limit());
        let saves_session = |session: SessionSnapshot| session.has_holds && !session.may_be_hung;
        needed > allowed && matches!(for_attempt(self), Choice::Share(index) if saves_session(self.sessions[index]))
    }

    pub(crate) fn waiting_count(&self) -> usize {
        self.count(|session| session.activity == Activity::Waiting)
    }

    fn session_limit(&self) -> usize {
        self.server_limit.unwrap_or(self.max_sessions)
    }

    fn indexed(&self) -> impl Iterator<Item = (usize, &SessionSnapshot)> {
        self.sessions.iter().enumerate()
    }

    fn count(&self, is_counted: impl Fn(&SessionSnapshot) -> bool) -> usize {
        self.sessions.iter().filter(|session| is_counted(session)).count()
    }

    fn idle_session(&self) -> Option<usize> {
        self.sessions.iter().position(|session| session.activity == Activity::Idle)
    }

    fn has_room(&self) -> bool {
        self.sessions.len() < self.max_sessions
    }

    fn can_open(&self) -> bool {
        self.has_room() && !self.are_logins_paused
    }
}

impl SessionSnapshot {
    pub(crate) fn can_be_shared(&self) -> bool {
        matches!(self.activity, Activity::Idle | Activity::Shared)
    }
}
