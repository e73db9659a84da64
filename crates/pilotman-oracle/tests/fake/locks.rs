//! Implements the `DBMS_LOCK` lock table, as documented by Oracle.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// `MAXWAIT`: waits forever.
pub(crate) const MAXWAIT: i64 = 32_767;
/// The first id that `ALLOCATE_UNIQUE` assigns. Programs can choose lower ids themselves.
const FIRST_ALLOCATED_ID: i64 = 1_073_741_824;

// The return codes of `DBMS_LOCK`.
pub(crate) const SUCCESS: i64 = 0;
pub(crate) const TIMEOUT: i64 = 1;
pub(crate) const DEADLOCK: i64 = 2;
pub(crate) const PARAMETER_ERROR: i64 = 3;
/// For `REQUEST`, the session already holds the lock. For `CONVERT` and `RELEASE`, it doesn't hold it.
pub(crate) const OWNERSHIP_ERROR: i64 = 4;
pub(crate) const ILLEGAL_HANDLE: i64 = 5;

/// A mode of a lock: 1 `NL`, 2 `SS`, 3 `SX`, 4 `S`, 5 `SSX`, 6 `X`.
pub(crate) type Mode = i64;

/// Bit `n` of `COMPATIBLE[m]` is set if the modes `m` and `n` are compatible.
const COMPATIBLE: [u8; 7] = [0, 0b111_1110, 0b011_1110, 0b000_1110, 0b001_0110, 0b000_0110, 0b000_0010];

pub(crate) fn compatible(held_mode: Mode, requested_mode: Mode) -> bool {
    COMPATIBLE[held_mode as usize] >> requested_mode & 1 == 1
}

/// The session was ended while it waited.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SessionEnded;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LockEntry {
    pub(crate) name: String,
    pub(crate) session: u64,
    /// The held mode, or `None` if the session is only waiting.
    pub(crate) held_mode: Option<Mode>,
    pub(crate) requested_mode: Option<Mode>,
    pub(crate) held_for: Duration,
}

#[derive(Debug)]
struct Hold {
    session: u64,
    mode: Mode,
    since: Instant,
}

#[derive(Debug)]
struct Wait {
    /// A unique id of this wait. It is 0 until `Locks::wait` assigns it.
    ticket: u64,
    session: u64,
    mode: Mode,
}

#[derive(Debug, Default)]
struct Lock {
    holds: Vec<Hold>,
    /// The holders that wait in `CONVERT` for another mode.
    converters: VecDeque<Wait>,
    waiters: VecDeque<Wait>,
}

#[derive(Debug, Default)]
struct State {
    ids: BTreeMap<String, i64>,
    names: HashMap<i64, String>,
    allocated_count: i64,
    locks: HashMap<i64, Lock>,
    last_ticket: u64,
    ended_sessions: Vec<u64>,
}

#[derive(Debug, Default)]
pub(crate) struct Locks {
    state: Mutex<State>,
    changed: Condvar,
}

impl Lock {
    fn mode_of(&self, session: u64) -> Option<Mode> {
        self.holds.iter().find(|hold| hold.session == session).map(|hold| hold.mode)
    }

    fn can_grant(&self, session: u64, mode: Mode) -> bool {
        self.holds.iter().all(|hold| hold.session == session || compatible(hold.mode, mode))
    }

    fn is_queued(&self, ticket: u64) -> bool {
        self.converters.iter().chain(&self.waiters).any(|wait| wait.ticket == ticket)
    }

    fn leave_queue(&mut self, ticket: u64) {
        self.converters.retain(|wait| wait.ticket != ticket);
        self.waiters.retain(|wait| wait.ticket != ticket);
        self.grant_queued();
    }

    /// Grants the lock to the next waiters. Conversions go first, and each queue is served in order of arrival.
    fn grant_queued(&mut self) {
        while let Some(first) = self.converters.front() {
            if !self.can_grant(first.session, first.mode) {
                return;
            }
            let Some(first) = self.converters.pop_front() else { return };
            for hold in self.holds.iter_mut().filter(|hold| hold.session == first.session) {
                (hold.mode, hold.since) = (first.mode, Instant::now());
            }
        }
        while let Some(first) = self.waiters.front() {
            if !self.can_grant(first.session, first.mode) {
                return;
            }
            let Some(first) = self.waiters.pop_front() else { return };
            self.holds.push(Hold { session: first.session, mode: first.mode, since: Instant::now() });
        }
    }

    /// Returns the sessions that block `session`, or `None` if it isn't waiting for this lock.
    fn blockers(&self, session: u64) -> Option<Vec<u64>> {
        let mut ahead = Vec::new();
        for wait in self.converters.iter().chain(&self.waiters) {
            if wait.session == session {
                let holders = self.holds.iter().filter(|hold| !compatible(hold.mode, wait.mode));
                ahead.extend(holders.map(|hold| hold.session).filter(|other| *other != session));
                return Some(ahead);
            }
            ahead.push(wait.session);
        }
        None
    }
}

impl State {
    fn is_deadlocked(&self, session: u64) -> bool {
        let (mut visited, mut todo) = (Vec::new(), vec![session]);
        while let Some(next) = todo.pop() {
            for blocker in self.locks.values().filter_map(|lock| lock.blockers(next)).flatten() {
                if blocker == session {
                    return true;
                }
                if !visited.contains(&blocker) {
                    visited.push(blocker);
                    todo.push(blocker);
                }
            }
        }
        false
    }
}

impl Locks {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the id of a name, and assigns one if necessary.
    pub(crate) fn allocate(&self, name: &str) -> i64 {
        let mut state = self.state();
        if let Some(id) = state.ids.get(name) {
            return *id;
        }
        let id = FIRST_ALLOCATED_ID + state.allocated_count;
        state.allocated_count += 1;
        state.ids.insert(name.to_owned(), id);
        state.names.insert(id, name.to_owned());
        id
    }

    /// Forgets a name, as the database may do after ten days.
    pub(crate) fn forget(&self, name: &str) {
        self.state().ids.remove(name);
    }

    pub(crate) fn request(&self, session: u64, id: i64, mode: Mode, timeout: i64) -> Result<i64, SessionEnded> {
        if !(1..=6).contains(&mode) || timeout < 0 {
            return Ok(PARAMETER_ERROR);
        }
        let mut state = self.state();
        let lock = state.locks.entry(id).or_default();
        if lock.mode_of(session).is_some() {
            return Ok(OWNERSHIP_ERROR);
        }
        if lock.converters.is_empty() && lock.waiters.is_empty() && lock.can_grant(session, mode) {
            lock.holds.push(Hold { session, mode, since: Instant::now() });
            return Ok(SUCCESS);
        }
        self.wait(state, id, Wait { ticket: 0, session, mode }, timeout, false)
    }

    pub(crate) fn convert(&self, session: u64, id: i64, mode: Mode, timeout: i64) -> Result<i64, SessionEnded> {
        if !(1..=6).contains(&mode) || timeout < 0 {
            return Ok(PARAMETER_ERROR);
        }
        let mut state = self.state();
        let lock = state.locks.entry(id).or_default();
        let Some(held_mode) = lock.mode_of(session) else { return Ok(OWNERSHIP_ERROR) };
        // A holder can always convert to a weaker mode.
        let is_weaker = COMPATIBLE[held_mode as usize] & COMPATIBLE[mode as usize] == COMPATIBLE[held_mode as usize];
        if is_weaker || (lock.converters.is_empty() && lock.can_grant(session, mode)) {
            for hold in lock.holds.iter_mut().filter(|hold| hold.session == session) {
                (hold.mode, hold.since) = (mode, Instant::now());
            }
            lock.grant_queued();
            self.changed.notify_all();
            return Ok(SUCCESS);
        }
        self.wait(state, id, Wait { ticket: 0, session, mode }, timeout, true)
    }

    fn wait(
        &self,
        mut state: MutexGuard<'_, State>,
        id: i64,
        mut wait: Wait,
        timeout: i64,
        is_conversion: bool,
    ) -> Result<i64, SessionEnded> {
        if timeout == 0 {
            return Ok(TIMEOUT);
        }
        state.last_ticket += 1;
        let (ticket, session) = (state.last_ticket, wait.session);
        wait.ticket = ticket;
        let lock = state.locks.entry(id).or_default();
        if is_conversion { &mut lock.converters } else { &mut lock.waiters }.push_back(wait);
        let deadline = (timeout < MAXWAIT).then(|| Instant::now() + Duration::from_secs(timeout as u64));
        let answer = if state.is_deadlocked(session) {
            Ok(DEADLOCK)
        } else {
            loop {
                if state.ended_sessions.contains(&session) {
                    break Err(SessionEnded);
                }
                if !state.locks.get(&id).is_some_and(|lock| lock.is_queued(ticket)) {
                    return Ok(SUCCESS);
                }
                let time_left = deadline
                    .map_or(Duration::from_secs(60), |deadline| deadline.saturating_duration_since(Instant::now()));
                if time_left.is_zero() {
                    break Ok(TIMEOUT);
                }
                state = self.changed.wait_timeout(state, time_left).unwrap_or_else(PoisonError::into_inner).0;
            }
        };
        if let Some(lock) = state.locks.get_mut(&id) {
            lock.leave_queue(ticket);
        }
        self.changed.notify_all();
        answer
    }

    pub(crate) fn release(&self, session: u64, id: i64) -> i64 {
        let mut state = self.state();
        let Some(lock) = state.locks.get_mut(&id).filter(|lock| lock.mode_of(session).is_some()) else {
            return OWNERSHIP_ERROR;
        };
        lock.holds.retain(|hold| hold.session != session);
        lock.grant_queued();
        if lock.holds.is_empty() && lock.waiters.is_empty() {
            state.locks.remove(&id);
        }
        self.changed.notify_all();
        SUCCESS
    }

    /// Ends a session and its holds.
    pub(crate) fn end(&self, session: u64) {
        let mut state = self.state();
        state.ended_sessions.push(session);
        for lock in state.locks.values_mut() {
            lock.holds.retain(|hold| hold.session != session);
            lock.converters.retain(|wait| wait.session != session);
            lock.waiters.retain(|wait| wait.session != session);
            lock.grant_queued();
        }
        state.locks.retain(|_, lock| !lock.holds.is_empty() || !lock.waiters.is_empty());
        self.changed.notify_all();
    }

    /// Returns all holds and waits.
    pub(crate) fn entries(&self) -> Vec<LockEntry> {
        let state = self.state();
        state.locks.iter().flat_map(|(id, lock)| state.entries_of(*id, lock)).collect()
    }

    /// Returns the holds and waits of this name.
    pub(crate) fn entries_of(&self, name: &str) -> Vec<LockEntry> {
        let state = self.state();
        let lock = state.ids.get(name).and_then(|id| Some((*id, state.locks.get(id)?)));
        lock.map(|(id, lock)| state.entries_of(id, lock)).unwrap_or_default()
    }

    /// Returns the number of locks with a hold or wait.
    pub(crate) fn in_use(&self) -> usize {
        self.state().locks.values().filter(|lock| !lock.holds.is_empty() || !lock.waiters.is_empty()).count()
    }
}

impl State {
    fn entries_of(&self, id: i64, lock: &Lock) -> Vec<LockEntry> {
        let name_of = |id: &i64| self.names.get(id).cloned().unwrap_or_else(|| id.to_string());
        let (mut entries, name) = (Vec::new(), name_of(&id));
        let find_wait = |session| lock.converters.iter().chain(&lock.waiters).find(|wait| wait.session == session);
        for hold in &lock.holds {
            let requested_mode = find_wait(hold.session).map(|wait| wait.mode);
            let (held_mode, held_for) = (Some(hold.mode), hold.since.elapsed());
            entries.push(LockEntry { name: name.clone(), session: hold.session, held_mode, requested_mode, held_for });
        }
        for wait in &lock.waiters {
            let (requested_mode, held_for) = (Some(wait.mode), Duration::ZERO);
            entries.push(LockEntry {
                name: name.clone(),
                session: wait.session,
                held_mode: None,
                requested_mode,
                held_for,
            });
        }
        entries
    }
}
