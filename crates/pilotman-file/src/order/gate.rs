//! The *gate*, a second lock file that gives writers preference. A waiting writer *closes* it with an exclusive lock. A
//! reader *passes* the gate by holding a shared lock on it while trying to acquire the read lock.
//!
//! The gate is itself a lock, so it opens when the writer's process dies.

use std::sync::Mutex;
use std::time::Duration;

use pilotman_core::backend::AttemptId;
use pilotman_core::unstable::{lock, logs};
use pilotman_core::{ErrorKind, Result};

use crate::disk::directory::MAX_RACES;
use crate::disk::failure::failed;
use crate::disk::file::{LockFile, LockMode};
use crate::disk::lock_path::LockPath;
use crate::disk::open::{self, Access};
use crate::disk::sys;
use crate::shared::{Shared, unix_millis};

/// A waiting writer records each attempt in the gate's file. After this time without an attempt, the writer counts as
/// stopped, and readers may pass until it resumes.
const WRITER_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a writer records an attempt on a file server, where each one costs a flush.
const REMOTE_RECORD_INTERVAL: Duration = Duration::from_millis(500);
/// The length of the writer's timestamp: twenty digits and a newline.
const RECORD_LENGTH: usize = 21;
/// How many times a writer tries to close the gate. Each passing reader locks the gate briefly, so one try may fail.
const MAX_CLOSE_ATTEMPTS: usize = 8;

#[derive(Debug)]
pub(crate) struct Gate {
    lock_path: LockPath,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    file: Option<LockFile>,
    /// The waiting writer that closed the gate.
    writer: Option<AttemptId>,
}

impl Gate {
    pub(crate) fn new(lock_path: LockPath) -> Self {
        Self { lock_path, state: Mutex::default() }
    }

    /// Closes the gate to new readers. If another writer has already closed it, keeps that writer from looking stopped.
    pub(crate) fn close(&self, shared: &Shared, writer: AttemptId) -> Result<()> {
        let mut state = lock(&self.state);
        if state.writer.is_none() {
            let mut tries = 1;
            while !self.try_lock(&mut state, shared, LockMode::Exclusive)? {
                if tries == MAX_CLOSE_ATTEMPTS {
                    // Replace only an old timestamp. A writer that is running, or that writes none, would not expect
                    // a timestamp to be left behind.
                    if let Some(file) = state.file.as_ref().filter(|file| is_idle_for(file, WRITER_TIMEOUT / 2)) {
                        record_attempt(file);
                    }
                    return Ok(());
                }
                tries += 1;
                std::thread::yield_now();
            }
        }
        state.writer = Some(writer);
        if let Some(file) = &state.file
            && GateRecord::of(file) != GateRecord::Foreign
        {
            record_attempt(file);
        }
        Ok(())
    }

    /// Reopens the gate if this writer closed it. Returns whether the gate was reopened.
    pub(crate) fn open(&self, writer: AttemptId) -> bool {
        let mut state = lock(&self.state);
        if state.writer != Some(writer) {
            return false;
        }
        state.writer = None;
        if let Some(file) = &state.file
            && matches!(GateRecord::of(file), GateRecord::LastAttempt(_))
        {
            // A writer that may only read this file, as on a read-only mount, can't replace a leftover timestamp. It
            // would look stopped, and readers would pass it for ever.
            let _ = sys::set_len(file.fd(), 0);
        }
        self.unlock(&mut state);
        true
    }

    /// Runs `attempt` if readers may pass the gate. Returns `None` if a writer keeps it closed.
    pub(crate) fn pass<T>(&self, shared: &Shared, attempt: impl FnOnce() -> Result<T>) -> Result<Option<T>> {
        let mut state = lock(&self.state);
        if !self.try_lock(&mut state, shared, LockMode::Shared)? {
            let passes = state.file.as_ref().is_some_and(is_writer_stopped);
            return if passes { attempt().map(Some) } else { Ok(None) };
        }
        let result = attempt();
        self.unlock(&mut state);
        result.map(Some)
    }

    fn is_missing(&self, shared: &Shared) -> bool {
        matches!(open::open_existing(&self.lock_path, shared.trust, Access::Lock), Ok(None))
    }

    /// Returns whether the caller may go on. A gate that this process may not create needs no lock.
    fn try_lock(&self, state: &mut State, shared: &Shared, mode: LockMode) -> Result<bool> {
        let fail = |errno| failed("can't lock", &self.lock_path.path, errno);
        for _ in 0..MAX_RACES {
            // Take the file out of `state`. An early return then drops the file, which unlocks it.
            let file = match state.file.take() {
                Some(file) => file,
                None => match open::open_or_create(&self.lock_path, shared.trust, Access::Lock, None) {
                    Ok(file) => file,
                    // The gate only orders waiters, so the lock works without it, as on a read-only mount.
                    Err(error) if error.kind() == ErrorKind::Misconfigured && self.is_missing(shared) => {
                        return Ok(true);
                    }
                    Err(error) => return Err(error),
                },
            };
            let locked = file.try_lock(mode).map_err(fail)?;
            if file.is_in_place(&self.lock_path.raw, shared.now(), !locked).map_err(fail)? {
                state.file = Some(file);
                return Ok(locked);
            }
        }
        Ok(false)
    }

    fn unlock(&self, state: &mut State) {
        if let Some(file) = &state.file
            && let Err(errno) = file.unlock()
        {
            logs::debug!(%errno, path = %self.lock_path.path.display(), "can't unlock the gate; closing its file instead");
            state.file = None;
        }
    }
}

/// Returns whether a writer keeps the gate closed and hasn't stopped.
pub(crate) fn is_closed(gate: &LockPath, shared: &Shared) -> bool {
    let file = open::open_existing(gate, shared.trust, Access::Lock).ok().flatten();
    file.is_some_and(|file| matches!(file.try_lock(LockMode::Shared), Ok(false)) && !is_writer_stopped(&file))
}

fn record_attempt(gate: &LockFile) {
    if gate.is_remote && GateRecord::of(gate) != GateRecord::Empty && !is_idle_for(gate, REMOTE_RECORD_INTERVAL) {
        return;
    }
    // A full disk has no block for the timestamp. Changing the file's size needs none, and sets its modification time.
    let record_without_space = |_| {
        sys::check_file_size_limit(RECORD_LENGTH as u64)?;
        sys::set_len(gate.fd(), 0)?;
        sys::set_len(gate.fd(), RECORD_LENGTH as u64)
    };
    let timestamp = format!("{:020}\n", unix_millis());
    let written = sys::write_at(gate.fd(), timestamp.as_bytes(), 0).or_else(record_without_space);
    // Other machines see the timestamp only once it has left this one's cache.
    let published = written.and_then(|()| if gate.is_remote { sys::flush(gate.fd()) } else { Ok(()) });
    if let Err(errno) = published {
        logs::debug!(%errno, "can't record the attempt of a waiting writer; readers wait as long as it does");
    }
}

fn is_writer_stopped(gate: &LockFile) -> bool {
    if gate.is_remote {
        sys::refresh(gate.fd());
    }
    is_idle_for(gate, WRITER_TIMEOUT)
}

/// Returns whether the last recorded attempt is older than `time`.
fn is_idle_for(gate: &LockFile, time: Duration) -> bool {
    matches!(GateRecord::of(gate), GateRecord::LastAttempt(millis)
        if unix_millis().abs_diff(millis) > time.as_millis() as u64)
}

/// The content of the gate's file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum GateRecord {
    Empty,
    /// The time of the writer's last attempt. If the timestamp consists of NULs, this is the file's modification time.
    LastAttempt(u64),
    /// Unknown content. With `names=exact`, the file may belong to another program, so it is locked but never written.
    Foreign,
}

impl GateRecord {
    fn of(gate: &LockFile) -> Self {
        let mut content = [0; RECORD_LENGTH + 1];
        let Ok(length) = sys::read_at(gate.fd(), &mut content, 0) else { return Self::Foreign };
        if content.get(..length) == Some(&[0; RECORD_LENGTH]) {
            return sys::info(gate.fd()).map_or(Self::Foreign, |info| Self::LastAttempt(info.modified_millis));
        }
        let timestamp = content.get(..length).and_then(|content| content.strip_suffix(b"\n"));
        let timestamp = timestamp
            .filter(|_| length == RECORD_LENGTH)
            .and_then(|timestamp| std::str::from_utf8(timestamp).ok()?.parse().ok());
        match timestamp {
            Some(millis) => Self::LastAttempt(millis),
            None if length == 0 => Self::Empty,
            None => Self::Foreign,
        }
    }
}
