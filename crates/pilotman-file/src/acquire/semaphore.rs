//! A semaphore: a directory with a lock file for each permit.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};

use pilotman_core::backend::{BackendError, Effect, Released};
use pilotman_core::unstable::lock;
use pilotman_core::{ErrorKind, LossReason, Result};

use crate::acquire::sizes::HeldPermitCounter;
use crate::disk::failure::failed;
use crate::disk::file::{LockFile, LockMode};
use crate::disk::lock_path::LockPath;
use crate::disk::open::{self, Access};
use crate::disk::{directory, sys};
use crate::holding::hold::OpenFileHold;
use crate::shared::Shared;
use crate::wakeup::waiters::Waiters;

/// The maximum number of permit files kept open. Closing a file wakes waiters. A semaphore up to this size can be
/// searched without closing one.
pub(crate) const MAX_SPARE_FILES: usize = 64;
/// The initial size of the *window*. If a semaphore has more than [`MAX_SPARE_FILES`] permits, an attempt first tries
/// random permits from a growing range of indexes, the window. A mostly free semaphore thus needs few files.
const FIRST_WINDOW: u32 = 16;
const TRIES_PER_WINDOW: u32 = 4;

#[derive(Debug)]
pub(crate) struct Permits {
    /// The directory of the lock files.
    pub(crate) lock_path: LockPath,
    /// The lock's key in the waiter table.
    pub(crate) key: u64,
    count: u32,
    /// The content for a new lock file: the lock's kind and name.
    note: Option<String>,
    /// The permits that this process holds through this `Permits`. Trying them is pointless.
    own_permits: Arc<Mutex<HashSet<u32>>>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Open files that this process has not locked.
    spare: Vec<(u32, Arc<LockFile>)>,
    /// Counts the held permits, in case other callers opened the semaphore with more permits.
    counter: HeldPermitCounter,
    /// Whether the last full search skipped a file that this process can't open.
    has_inaccessible_permits: bool,
    waiters: Option<Arc<Waiters>>,
}

impl Permits {
    pub(crate) fn new(lock_path: LockPath, count: u32, note: Option<String>) -> Self {
        Self { key: lock_path.key(), lock_path, count, note, own_permits: Arc::default(), state: Mutex::default() }
    }

    /// Returns whether the files of all permits stay open, so that a search closes none.
    pub(crate) fn is_small(&self) -> bool {
        self.count as usize <= MAX_SPARE_FILES
    }

    /// Returns whether this process can't use some of the permits.
    pub(crate) fn has_inaccessible_permits(&self) -> bool {
        lock(&self.state).has_inaccessible_permits
    }

    /// Makes one attempt. `no_retry` means that the caller won't try again.
    pub(crate) fn acquire(&self, shared: &Shared, no_retry: bool) -> Result<Option<OpenFileHold>> {
        let state = &mut *lock(&self.state);
        let Some(hold) = self.find_permit(state, shared, no_retry)? else { return Ok(None) };
        if !state.counter.is_full(&self.lock_path, shared.trust, self.count, hold.index, &lock(&self.own_permits))? {
            return Ok(Some(hold));
        }
        self.unlock_without_waking(state, &hold)?;
        Ok(None)
    }

    /// Ends a hold without waking waiters.
    pub(crate) fn undo(&self, hold: &OpenFileHold) -> Result<()> {
        self.unlock_without_waking(&mut lock(&self.state), hold)
    }

    fn unlock_without_waking(&self, state: &mut State, hold: &OpenFileHold) -> Result<()> {
        if hold.end() {
            hold.file
                .unlock()
                .map_err(|errno| failed("can't unlock", &hold.lock_path.path, errno).with_effect(Effect::Unknown))?;
            // Keep the file open: closing it would wake waiters, which can't get the permit either.
            if state.spare.len() < MAX_SPARE_FILES {
                state.spare.push((hold.index, hold.file.clone()));
            }
        }
        Ok(())
    }

    fn find_permit(&self, state: &mut State, shared: &Shared, no_retry: bool) -> Result<Option<OpenFileHold>> {
        // Close the spare files after an error, because one of them might be broken for good (a stale NFS handle).
        if let Some(hold) = self.try_spare(state, shared, no_retry).inspect_err(|_| state.spare.clear())? {
            return Ok(Some(hold));
        }
        if !self.is_small() {
            let mut window = FIRST_WINDOW.min(self.count);
            loop {
                for _ in 0..TRIES_PER_WINDOW {
                    let index = (shared.random() % u64::from(window)) as u32;
                    if let Ok(Some(hold)) = self.try_index(state, shared, index, no_retry) {
                        return Ok(Some(hold));
                    }
                }
                if window == self.count {
                    break;
                }
                window = window.saturating_mul(4).min(self.count);
            }
        }
        // Try every permit, because only a complete search can show that the semaphore is full.
        let start = (shared.random() % u64::from(self.count)) as u32;
        let mut unusable_files = 0;
        for index in (start..self.count).chain(0..start) {
            match self.try_index(state, shared, index, no_retry) {
                Ok(None) => {}
                Err(error) if error.kind() == ErrorKind::Misconfigured => {
                    // Another user might have denied access to this file. Try the other permits, but give up after
                    // `MAX_SPARE_FILES` such errors.
                    unusable_files += 1;
                    if unusable_files == self.count.min(MAX_SPARE_FILES as u32) {
                        return Err(error);
                    }
                }
                granted => return granted,
            }
        }
        state.has_inaccessible_permits = unusable_files > 0;
        Ok(None)
    }

    fn try_spare(&self, state: &mut State, shared: &Shared, no_retry: bool) -> Result<Option<OpenFileHold>> {
        let mut position = 0;
        while position < state.spare.len() {
            let (index, file) = state.spare[position].clone();
            if self.try_lock(&file, no_retry)? {
                state.spare.swap_remove(position);
                let lock_path = self.permit_path(index)?;
                // A waiter always checks the path: the holder may have released the permit because its file was moved.
                let in_place = file.is_in_place(&lock_path.raw, shared.now(), !no_retry);
                if in_place.map_err(|errno| failed("can't check", &lock_path.path, errno))? {
                    return Ok(Some(OpenFileHold::permit(file, lock_path, index, &self.own_permits)));
                }
                continue;
            }
            // Someone else holds this permit, unless its file was removed and replaced.
            let in_place = file.is_in_place(&self.permit_path(index)?.raw, shared.now(), false);
            if in_place.map_err(|errno| failed("can't check", &self.lock_path.path, errno))? {
                position += 1;
            } else {
                state.spare.swap_remove(position);
            }
        }
        // Start the next attempt at a random spare file, so that processes don't compete for the same permits.
        if !state.spare.is_empty() {
            let offset = shared.random() as usize % state.spare.len();
            state.spare.rotate_left(offset);
        }
        Ok(None)
    }

    fn try_index(
        &self,
        state: &mut State,
        shared: &Shared,
        index: u32,
        no_retry: bool,
    ) -> Result<Option<OpenFileHold>> {
        if lock(&self.own_permits).contains(&index) || state.spare.iter().any(|(kept, _)| *kept == index) {
            return Ok(None);
        }
        for _ in 0..directory::MAX_RACES {
            let lock_path = self.permit_path(index)?;
            // The parent directory must pass the ownership and permission checks too.
            directory::open_or_create(&self.lock_path.directory, shared.trust)?;
            let file = Arc::new(open::open_or_create(&lock_path, shared.trust, Access::Lock, self.note.as_deref())?);
            let locked = self.try_lock(&file, no_retry)?;
            if !file
                .is_in_place(&lock_path.raw, shared.now(), true)
                .map_err(|errno| failed("can't check", &lock_path.path, errno))?
            {
                continue;
            }
            if locked {
                return Ok(Some(OpenFileHold::permit(file, lock_path, index, &self.own_permits)));
            }
            if state.spare.len() < MAX_SPARE_FILES {
                state.spare.push((index, file));
            }
            break;
        }
        Ok(None)
    }

    fn try_lock(&self, file: &LockFile, no_retry: bool) -> Result<bool> {
        let locked = if no_retry {
            file.try_lock_despite_probes(LockMode::Exclusive, false)
        } else {
            file.try_lock(LockMode::Exclusive)
        };
        locked.map_err(|errno| failed("can't lock a permit in", &self.lock_path.path, errno))
    }

    /// Returns the path of a permit's lock file.
    pub(crate) fn permit_path(&self, index: u32) -> Result<LockPath> {
        LockPath::new(&self.lock_path.path, index.to_string().into())
    }

    pub(crate) fn release(&self, shared: &Shared, hold: &OpenFileHold) -> Result<Released> {
        let lost = if hold.file.is_path_check_due(shared.now()) { hold.verify() } else { None };
        if !hold.end() {
            return Ok(Released::Gone(LossReason::Gone));
        }
        let state = &mut *lock(&self.state);
        hold.file
            .unlock()
            .map_err(|errno| failed("can't unlock", &hold.lock_path.path, errno).with_effect(Effect::Unknown))?;
        let waiters = match &state.waiters {
            Some(waiters) if waiters.is_current(shared.now()) => waiters.clone(),
            _ => state.waiters.insert(shared.waiters(&self.lock_path.directory)).clone(),
        };
        let others_wait = shared.wake_waiters(&hold.file, &waiters, self.key);
        if state.spare.len() < MAX_SPARE_FILES && hold.file.is_private() && lost.is_none() {
            state.spare.push((hold.index, hold.file.clone()));
        }
        Ok(lost.map_or(Released::Free { others_wait }, Released::Gone))
    }

    /// Returns the directory to watch, and the waiter table.
    pub(crate) fn watch_target(&self, shared: &Shared) -> Result<(sys::Handle, Arc<Waiters>)> {
        directory::open_or_create(&self.lock_path.directory, shared.trust)?;
        let directory = directory::open_or_create(&self.lock_path.path, shared.trust)?;
        let waiters = shared.waiters(&self.lock_path.directory);
        lock(&self.state).waiters = Some(waiters.clone());
        Ok((directory, waiters))
    }
}
