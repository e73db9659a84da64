//! The read side of a reader-writer lock.

use std::sync::{Arc, Mutex};

use pilotman_core::backend::{BackendError, Effect, Released};
use pilotman_core::unstable::lock;
use pilotman_core::{Error, LossReason, Result};

use crate::disk::directory::MAX_RACES;
use crate::disk::failure::failed;
use crate::disk::file::{LockFile, LockMode};
use crate::disk::lock_path::LockPath;
use crate::disk::open::{self, Access};
use crate::holding::hold::OpenFileHold;
use crate::order::gate::Gate;
use crate::shared::Shared;
use crate::wakeup::waiters::Waiters;

/// The maximum number of open files cached for later reads of the same lock.
const MAX_SPARE_FILES: usize = 4;

/// Acquires and releases the read holds of one lock.
#[derive(Debug)]
pub(crate) struct Readers {
    pub(crate) lock_path: Arc<LockPath>,
    /// The lock's key in the waiter table.
    pub(crate) key: u64,
    /// The content for a new lock file: the lock's kind and name.
    note: Option<String>,
    /// The file that a waiting writer locks to keep new readers out.
    gate: Gate,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Open files that are not locked.
    spare: Vec<Arc<LockFile>>,
    waiters: Option<Arc<Waiters>>,
}

impl Readers {
    pub(crate) fn new(lock_path: LockPath, gate: LockPath, note: Option<String>) -> Self {
        let key = lock_path.key();
        Self { lock_path: Arc::new(lock_path), key, note, gate: Gate::new(gate), state: Mutex::default() }
    }

    /// Makes one attempt. `no_retry` means that the caller won't try again.
    pub(crate) fn acquire(&self, shared: &Shared, no_retry: bool) -> Result<Option<OpenFileHold>> {
        Ok(self.gate.pass(shared, || self.lock_file(shared, no_retry))?.flatten())
    }

    fn lock_file(&self, shared: &Shared, no_retry: bool) -> Result<Option<OpenFileHold>> {
        let fail = |errno| failed("can't lock", &self.lock_path.path, errno);
        for _ in 0..MAX_RACES {
            let file = self.take_spare(shared)?;
            let locked = if no_retry {
                file.try_lock_despite_probes(LockMode::Shared, true)
            } else {
                file.try_lock(LockMode::Shared)
            }
            .map_err(fail)?;
            // A waiter always checks the path: the writer may have released the lock because its file was moved.
            if !file.is_in_place(&self.lock_path.raw, shared.now(), !locked || !no_retry).map_err(fail)? {
                lock(&self.state).spare.clear();
                continue;
            }
            if locked {
                return Ok(Some(OpenFileHold::new(file, self.lock_path.clone())));
            }
            self.keep_spare(file);
            return Ok(None);
        }
        Err(Error::rejected(format!("{} keeps being replaced", self.lock_path.path.display())))
    }

    fn take_spare(&self, shared: &Shared) -> Result<Arc<LockFile>> {
        if let Some(file) = lock(&self.state).spare.pop() {
            return Ok(file);
        }
        Ok(Arc::new(open::open_or_create(&self.lock_path, shared.trust, Access::Lock, self.note.as_deref())?))
    }

    fn keep_spare(&self, file: Arc<LockFile>) {
        let mut state = lock(&self.state);
        if state.spare.len() < MAX_SPARE_FILES && file.is_private() {
            state.spare.push(file);
        }
    }

    fn waiters(&self, shared: &Shared) -> Arc<Waiters> {
        let mut state = lock(&self.state);
        match &state.waiters {
            Some(waiters) if waiters.is_current(shared.now()) => waiters.clone(),
            _ => state.waiters.insert(shared.waiters(&self.lock_path.directory)).clone(),
        }
    }

    /// Ends a hold without waking waiters.
    pub(crate) fn undo(&self, hold: &OpenFileHold) -> Result<()> {
        if hold.end() {
            hold.file
                .unlock()
                .map_err(|errno| failed("can't unlock", &self.lock_path.path, errno).with_effect(Effect::Unknown))?;
            self.keep_spare(hold.file.clone());
        }
        Ok(())
    }

    pub(crate) fn release(&self, shared: &Shared, hold: &OpenFileHold) -> Result<Released> {
        let lost = if hold.file.is_path_check_due(shared.now()) { hold.verify() } else { None };
        if !hold.end() {
            return Ok(Released::Gone(LossReason::Gone));
        }
        hold.file
            .unlock()
            .map_err(|errno| failed("can't unlock", &self.lock_path.path, errno).with_effect(Effect::Unknown))?;
        let others_wait = shared.wake_waiters(&hold.file, &self.waiters(shared), self.key);
        self.keep_spare(hold.file.clone());
        Ok(lost.map_or(Released::Free { others_wait }, Released::Gone))
    }

    /// Returns an open lock file for a waiter to watch, and the waiter table of its directory.
    pub(crate) fn watch_target(&self, shared: &Shared) -> Result<(Arc<LockFile>, Arc<Waiters>)> {
        let file = self.take_spare(shared)?;
        self.keep_spare(file.clone());
        Ok((file, self.waiters(shared)))
    }
}
