//! `DBMS_LOCK` as Oracle documents it: modes, their compatibility, timeouts, deadlocks, handles.
//!
//! The documentation doesn't specify the order of waiters. [`LockTable`] serves them in arrival order, with
//! conversions before new requests.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// A session's number.
pub type Sid = u32;

/// The return codes of `REQUEST`, `CONVERT` and `RELEASE`.
pub mod answer {
    /// Granted, or released.
    pub const SUCCESS: i64 = 0;
    /// Not granted in time.
    pub const TIMEOUT: i64 = 1;
    /// Waiting would have caused a deadlock.
    pub const DEADLOCK: i64 = 2;
    /// A parameter is outside its range.
    pub const PARAMETER: i64 = 3;
    /// For `REQUEST`, the session already owns the lock. For `CONVERT` and `RELEASE`, it doesn't own it.
    pub const OWNERSHIP: i64 = 4;
    /// No such handle was allocated.
    pub const HANDLE: i64 = 5;
}

/// A timeout of at least this many seconds means no limit.
pub const MAXWAIT: i64 = 32_767;
/// The maximum length of a lock name, in bytes.
pub const LONGEST_NAME: usize = 128;
/// The highest lock id that a user may choose. `ALLOCATE_UNIQUE` assigns the ids above it.
const HIGHEST_USER_ID: i64 = 1_073_741_823;
const HIGHEST_ID: i64 = 1_999_999_999;
/// The number of digits of an allocated id.
const ID_DIGITS: usize = 10;

/// The mode of a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Mode {
    /// `NL_MODE`: null.
    Nl = 1,
    /// `SS_MODE`: sub shared.
    Ss,
    /// `SX_MODE`: sub exclusive.
    Sx,
    /// `S_MODE`: shared.
    S,
    /// `SSX_MODE`: shared sub exclusive.
    Ssx,
    /// `X_MODE`: exclusive.
    X,
}

impl Mode {
    /// All modes, weakest first.
    pub const ALL: [Self; 6] = [Self::Nl, Self::Ss, Self::Sx, Self::S, Self::Ssx, Self::X];

    /// Returns the mode with this number.
    #[must_use]
    pub fn from_number(number: i64) -> Option<Self> {
        Self::ALL.into_iter().find(|mode| *mode as i64 == number)
    }

    /// Whether this mode is granted while another session holds `held`.
    #[must_use]
    pub fn is_compatible_with(self, held: Self) -> bool {
        match held {
            Self::Nl => true,
            Self::Ss => self != Self::X,
            Self::Sx => matches!(self, Self::Nl | Self::Ss | Self::Sx),
            Self::S => matches!(self, Self::Nl | Self::Ss | Self::S),
            Self::Ssx => matches!(self, Self::Nl | Self::Ss),
            Self::X => self == Self::Nl,
        }
    }
}

/// Identifies a lock.
#[derive(Clone, Copy, Debug)]
pub enum Lock<'a> {
    /// By a number that the users have agreed on.
    Id(i64),
    /// By the handle that `ALLOCATE_UNIQUE` gave this session for a name.
    Handle(&'a str),
}

/// Why a call failed instead of producing a return code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    /// The call was interrupted by [`LockTable::interrupt`].
    Interrupted,
    /// The session was killed by [`LockTable::kill`].
    Killed,
    /// The session was closed by [`LockTable::close`], or never existed.
    Closed,
}

/// A lock that is held or waited for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The session.
    pub sid: Sid,
    /// The lock's number.
    pub id: i64,
    /// The name that the number was allocated for.
    pub name: Option<String>,
    /// The mode that is held; `None` if the session is waiting and doesn't hold the lock yet.
    pub held: Option<Mode>,
    /// The mode that the session waits for.
    pub wanted: Option<Mode>,
    /// How long the session has held the lock; zero if it is only waiting.
    pub held_for: Duration,
}

/// The locks of a database and its sessions.
#[derive(Default)]
pub struct LockTable {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    last_sid: Sid,
    /// The open sessions. The value is `None` while a session can make calls, and otherwise says why it can't.
    sessions: HashMap<Sid, Option<Ended>>,
    /// The names that have not expired.
    names: HashMap<String, i64>,
    /// The name for which each id was allocated.
    allocated: HashMap<i64, String>,
    locks: BTreeMap<i64, Queue>,
}

#[derive(Default)]
struct Queue {
    owners: Vec<Owner>,
    converting: Vec<(Sid, Mode)>,
    waiting: Vec<(Sid, Mode)>,
}

struct Owner {
    sid: Sid,
    mode: Mode,
    until_commit: bool,
    since: Instant,
}

impl fmt::Debug for LockTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.locks()).finish()
    }
}

impl LockTable {
    /// Opens a session.
    pub fn open(&self) -> Sid {
        let mut state = self.lock_state();
        state.last_sid += 1;
        let sid = state.last_sid;
        state.sessions.insert(sid, None);
        sid
    }

    /// Ends a session and frees its locks.
    pub fn close(&self, sid: Sid) {
        let mut state = self.lock_state();
        state.sessions.remove(&sid);
        state.forget(sid);
        self.changed.notify_all();
    }

    /// Frees a session's locks and rejects its later calls. Returns `false` if there is no such session.
    pub fn kill(&self, sid: Sid) -> bool {
        let mut state = self.lock_state();
        let Some(ended) = state.sessions.get_mut(&sid) else { return false };
        *ended = Some(Ended::Killed);
        state.forget(sid);
        self.changed.notify_all();
        true
    }

    /// Frees a session's locks, but lets it continue.
    pub(crate) fn release_all(&self, sid: Sid) {
        for queue in self.lock_state().locks.values_mut() {
            queue.owners.retain(|owner| owner.sid != sid);
        }
        self.changed.notify_all();
    }

    /// Interrupts a session's current wait, and fails its later calls until [`LockTable::resume`].
    pub fn interrupt(&self, sid: Sid) {
        if let Some(ended @ None) = self.lock_state().sessions.get_mut(&sid) {
            *ended = Some(Ended::Interrupted);
        }
        self.changed.notify_all();
    }

    /// Lets an interrupted session make calls again.
    pub fn resume(&self, sid: Sid) {
        if let Some(ended @ Some(Ended::Interrupted)) = self.lock_state().sessions.get_mut(&sid) {
            *ended = None;
        }
    }

    /// Checks that the session can make calls.
    ///
    /// # Errors
    /// Fails if the session was interrupted, killed or closed.
    pub fn check(&self, sid: Sid) -> Result<(), Ended> {
        self.lock_state().check(sid)
    }

    /// Implements `ALLOCATE_UNIQUE`. Returns a session's handle for a name, or `None` if it is empty or too long.
    pub fn allocate_unique(&self, sid: Sid, name: &str) -> Option<String> {
        if name.is_empty() || name.len() > LONGEST_NAME {
            return None;
        }
        let mut state = self.lock_state();
        let next = HIGHEST_USER_ID + 1 + i64::try_from(state.allocated.len()).ok()?;
        let id = *state.names.entry(name.into()).or_insert(next);
        state.allocated.insert(id, name.into());
        Some(handle(sid, id))
    }

    /// Forgets a name, as the database may do after ten days. Its lock remains, but the name then gets another.
    pub fn expire(&self, name: &str) {
        self.lock_state().names.remove(name);
    }

    /// Returns the allocated names with their ids.
    pub(crate) fn names(&self) -> HashMap<String, i64> {
        self.lock_state().names.clone()
    }

    /// Implements `REQUEST`. Blocks the calling thread while it waits.
    ///
    /// # Errors
    /// Fails if the session is interrupted, killed or closed, before or during the wait.
    pub fn request(&self, sid: Sid, lock: Lock<'_>, mode: i64, timeout: i64, until_commit: bool) -> Result<i64, Ended> {
        let mut state = self.lock_state();
        state.check(sid)?;
        let (id, mode) = match state.parameters(sid, lock, mode, timeout) {
            Ok(parameters) => parameters,
            Err(answer) => return Ok(answer),
        };
        let queue = state.locks.entry(id).or_default();
        if queue.owners.iter().any(|owner| owner.sid == sid) {
            return Ok(answer::OWNERSHIP);
        }
        queue.waiting.push((sid, mode));
        let wait_result = self.wait(state, sid, id, timeout);
        self.finish_wait(sid, id, wait_result, |queue| {
            queue.owners.push(Owner { sid, mode, until_commit, since: Instant::now() })
        })
    }

    /// Implements `CONVERT`. Blocks the calling thread while it waits, and keeps the old mode on failure.
    ///
    /// # Errors
    /// Fails if the session is interrupted, killed or closed, before or during the wait.
    pub fn convert(&self, sid: Sid, lock: Lock<'_>, mode: i64, timeout: i64) -> Result<i64, Ended> {
        let mut state = self.lock_state();
        state.check(sid)?;
        let (id, mode) = match state.parameters(sid, lock, mode, timeout) {
            Ok(parameters) => parameters,
            Err(answer) => return Ok(answer),
        };
        let queue = state.locks.entry(id).or_default();
        if !queue.owners.iter().any(|owner| owner.sid == sid) {
            return Ok(answer::OWNERSHIP);
        }
        queue.converting.push((sid, mode));
        let wait_result = self.wait(state, sid, id, timeout);
        self.finish_wait(sid, id, wait_result, |queue| {
            queue.owners.iter_mut().filter(|owner| owner.sid == sid).for_each(|owner| owner.mode = mode);
        })
    }

    /// Implements `RELEASE`.
    ///
    /// # Errors
    /// Fails if the session was interrupted, killed or closed.
    pub fn release(&self, sid: Sid, lock: Lock<'_>) -> Result<i64, Ended> {
        let mut state = self.lock_state();
        state.check(sid)?;
        let id = match state.id(sid, lock) {
            Ok(id) => id,
            Err(answer) => return Ok(answer),
        };
        let owners = state.locks.get_mut(&id).map(|queue| &mut queue.owners);
        let Some((owners, index)) = owners.and_then(|owners| {
            let index = owners.iter().position(|owner| owner.sid == sid)?;
            Some((owners, index))
        }) else {
            return Ok(answer::OWNERSHIP);
        };
        owners.remove(index);
        self.changed.notify_all();
        Ok(answer::SUCCESS)
    }

    /// Ends a transaction, which frees the locks that were requested with `release_on_commit`.
    pub fn end_transaction(&self, sid: Sid) {
        let mut state = self.lock_state();
        for queue in state.locks.values_mut() {
            queue.owners.retain(|owner| owner.sid != sid || !owner.until_commit);
        }
        self.changed.notify_all();
    }

    /// Returns all holds and waits, sorted by lock id, with waiters in queue order.
    #[must_use]
    pub fn locks(&self) -> Vec<Entry> {
        let state = self.lock_state();
        let mut entries = Vec::new();
        for (id, queue) in &state.locks {
            let name = state.allocated.get(id);
            let entry =
                |sid, held, wanted, held_for| Entry { sid, id: *id, name: name.cloned(), held, wanted, held_for };
            for owner in &queue.owners {
                let wanted = queue.converting.iter().find(|(sid, _)| *sid == owner.sid).map(|(_, mode)| *mode);
                entries.push(entry(owner.sid, Some(owner.mode), wanted, owner.since.elapsed()));
            }
            entries.extend(queue.waiting.iter().map(|(sid, mode)| entry(*sid, None, Some(*mode), Duration::ZERO)));
        }
        entries
    }

    fn lock_state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until the request that `sid` has put into the queue can be granted. Also returns the guard of the table's
    /// mutex, so that [`LockTable::finish_wait`] can record the grant atomically.
    fn wait<'a>(&'a self, mut state: MutexGuard<'a, State>, sid: Sid, id: i64, timeout: i64) -> WaitResult<'a> {
        let deadline = (timeout < MAXWAIT).then(|| Instant::now() + Duration::from_secs(timeout.unsigned_abs()));
        let mut is_first_pass = true;
        loop {
            if let Err(ended) = state.check(sid) {
                return (state, Err(ended));
            }
            if state.blockers(sid, id).is_empty() {
                return (state, Ok(answer::SUCCESS));
            }
            let time_left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            if time_left == Some(Duration::ZERO) {
                return (state, Ok(answer::TIMEOUT));
            }
            if std::mem::take(&mut is_first_pass) && state.is_deadlock(sid) {
                return (state, Ok(answer::DEADLOCK));
            }
            state = match time_left {
                Some(time_left) => {
                    self.changed.wait_timeout(state, time_left).unwrap_or_else(PoisonError::into_inner).0
                }
                None => self.changed.wait(state).unwrap_or_else(PoisonError::into_inner),
            };
        }
    }

    /// Dequeues the request, and records the hold if it was granted.
    fn finish_wait(
        &self,
        sid: Sid,
        id: i64,
        (mut state, result): WaitResult<'_>,
        grant: impl FnOnce(&mut Queue),
    ) -> Result<i64, Ended> {
        let queue = state.locks.entry(id).or_default();
        queue.waiting.retain(|(waiter, _)| *waiter != sid);
        queue.converting.retain(|(waiter, _)| *waiter != sid);
        if result == Ok(answer::SUCCESS) {
            grant(queue);
        }
        self.changed.notify_all();
        result
    }
}

type WaitResult<'a> = (MutexGuard<'a, State>, Result<i64, Ended>);

impl State {
    fn check(&self, sid: Sid) -> Result<(), Ended> {
        match self.sessions.get(&sid) {
            None => Err(Ended::Closed),
            Some(None) => Ok(()),
            Some(Some(ended)) => Err(*ended),
        }
    }

    /// Validates the parameters of a call. Returns the lock id and the mode, or the return code of the failure.
    fn parameters(&self, sid: Sid, lock: Lock<'_>, mode: i64, timeout: i64) -> Result<(i64, Mode), i64> {
        let id = self.id(sid, lock)?;
        let mode = Mode::from_number(mode).ok_or(answer::PARAMETER)?;
        if timeout < 0 { Err(answer::PARAMETER) } else { Ok((id, mode)) }
    }

    fn id(&self, sid: Sid, lock: Lock<'_>) -> Result<i64, i64> {
        match lock {
            Lock::Id(id) if (0..=HIGHEST_USER_ID).contains(&id) => Ok(id),
            Lock::Id(_) => Err(answer::PARAMETER),
            Lock::Handle(text) => {
                let id = text.get(..ID_DIGITS).and_then(|digits| digits.parse().ok());
                id.filter(|id| self.allocated.contains_key(id) && handle(sid, *id) == text).ok_or(answer::HANDLE)
            }
        }
    }

    /// Returns the sessions that block a queued request.
    fn blockers(&self, sid: Sid, id: i64) -> Vec<Sid> {
        let Some(queue) = self.locks.get(&id) else { return Vec::new() };
        let mut blockers = Vec::new();
        let is_sid = |(waiter, _): &(Sid, Mode)| *waiter == sid;
        let mode = if let Some((_, mode)) = queue.converting.iter().find(|converting| is_sid(converting)) {
            *mode
        } else if let Some(position) = queue.waiting.iter().position(is_sid) {
            blockers.extend(queue.converting.iter().chain(&queue.waiting[..position]).map(|(ahead, _)| *ahead));
            queue.waiting[position].1
        } else {
            return blockers;
        };
        let others = queue.owners.iter().filter(|owner| owner.sid != sid && !mode.is_compatible_with(owner.mode));
        blockers.extend(others.map(|owner| owner.sid));
        blockers
    }

    /// Returns whether a session transitively waits for itself.
    fn is_deadlock(&self, sid: Sid) -> bool {
        let blockers_of = |sid: Sid| self.locks.keys().flat_map(move |id| self.blockers(sid, *id));
        let mut visited = Vec::new();
        let mut next: Vec<Sid> = blockers_of(sid).collect();
        while let Some(blocker) = next.pop() {
            if blocker == sid {
                return true;
            }
            if !visited.contains(&blocker) {
                visited.push(blocker);
                next.extend(blockers_of(blocker));
            }
        }
        false
    }

    /// Removes a session's holds and waits from all queues.
    fn forget(&mut self, sid: Sid) {
        for queue in self.locks.values_mut() {
            queue.owners.retain(|owner| owner.sid != sid);
            queue.waiting.retain(|(waiter, _)| *waiter != sid);
            queue.converting.retain(|(waiter, _)| *waiter != sid);
        }
    }
}

/// Returns a handle that is valid only in one session, because Oracle's documentation forbids sharing handles.
fn handle(sid: Sid, id: i64) -> String {
    debug_assert!((HIGHEST_USER_ID + 1..=HIGHEST_ID).contains(&id), "the id is outside the range for named locks");
    format!("{id}{sid:013}")
}
