//! A lock file with one holder at a time: a mutex, or the write side of a reader-writer lock.

use std::sync::{Arc, Mutex};

use pilotman_core::backend::{AttemptId, BackendError, Effect, Released};
use pilotman_core::unstable::lock;
use pilotman_core::{Error, LossReason, Result};

use crate::disk::directory::MAX_RACES;
use crate::disk::failure::failed;
use crate::disk::file::{LockFile, LockMode};
use crate::disk::lock_path::LockPath;
use crate::disk::open::{self, Access};
use crate::disk::sys::{self, Errno};
use crate::order::turns::FreeTurnMarker;
use crate::shared::Shared;
use crate::wakeup::events::Subscription;
use crate::wakeup::waiters::{OtherWaiters, Waiters};

/// An exclusive lock file. All attempts and all holds share one open file description.
#[derive(Debug)]
pub(crate) struct ExclusiveFile {
    pub(crate) lock_path: LockPath,
    /// The lock's key in the waiter table.
    pub(crate) key: u64,
    /// The content for a new lock file: the lock's kind and name.
    note: Option<String>,
    is_rw_lock: bool,
    /// Tracks the *free turns*: intervals in which a mutex is left free for programs that poll. `None` for a
    /// reader-writer lock.
    pub(crate) free_turn_marker: Option<FreeTurnMarker>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    open: Option<OpenFile>,
    holder: Option<AttemptId>,
    /// Whether the next attempt must check that the file is still at its path, even if the last check is recent.
    must_check_path: bool,
    loss_subscription: Option<Subscription>,
}

#[derive(Debug)]
struct OpenFile {
    file: Arc<LockFile>,
    waiters: Arc<Waiters>,
}

impl ExclusiveFile {
    pub(crate) fn new(lock_path: LockPath, note: Option<String>, free_turn_marker: Option<FreeTurnMarker>) -> Self {
        let state = State { open: None, holder: None, must_check_path: false, loss_subscription: None };
        // Only a mutex has free turns.
        let is_rw_lock = free_turn_marker.is_none();
        Self { key: lock_path.key(), lock_path, note, is_rw_lock, free_turn_marker, state: Mutex::new(state) }
    }

    /// Makes one attempt. `no_retry` means that the caller won't retry. `caller_will_wait` means that the caller is
    /// willing to wait, and so must not get the lock during a free turn.
    pub(crate) fn acquire(
        &self,
        shared: &Shared,
        id: AttemptId,
        no_retry: bool,
        caller_will_wait: bool,
    ) -> Result<bool> {
        let fail = |errno: Errno| failed("can't lock", &self.lock_path.path, errno);
        let state = &mut *lock(&self.state);
        if state.holder.is_some() {
            return Ok(false);
        }
        for _ in 0..MAX_RACES {
            let open = match &state.open {
                Some(open) => open,
                None => {
                    let file = open::open_or_create(&self.lock_path, shared.trust, Access::Lock, self.note.as_deref())?;
                    let waiters = shared.waiters(&self.lock_path.directory);
                    state.open.insert(OpenFile { file: Arc::new(file), waiters })
                }
            };
            let file = &*open.file;
            let try_lock = || {
                if no_retry {
                    file.try_lock_despite_probes(LockMode::Exclusive, self.is_rw_lock)
                } else {
                    file.try_lock(LockMode::Exclusive)
                }
            };
            let locked = if caller_will_wait { try_lock() } else { sys::outlast_brief_opens(file.fd(), try_lock) };
            let locked = match locked {
                Ok(locked) => locked,
                Err(errno) => {
                    // Close the file, because it may never work again, as with a stale NFS handle.
                    state.open = None;
                    return Err(fail(errno));
                }
            };
            let now = shared.now();
            let must_check_path = !locked || std::mem::take(&mut state.must_check_path);
            // Checking for a free turn costs a system call, so do it only when the path is checked too.
            let should_check_free_turn = caller_will_wait && locked && (must_check_path || file.is_path_check_due(now));
            match file.is_in_place(&self.lock_path.raw, now, must_check_path) {
                Ok(true) => {
                    // If a free turn is in progress, unlock the file again.
                    if should_check_free_turn && self.free_turn_marker.as_ref().is_some_and(FreeTurnMarker::refresh) {
                        state.must_check_path = true;
                        return match file.unlock() {
                            Ok(()) => Ok(false),
                            Err(errno) => {
                                // Closing the file unlocks it.
                                state.open = None;
                                Err(fail(errno))
                            }
                        };
                    }
                    state.holder = locked.then_some(id);
                    if let Some(marker) = self.free_turn_marker.as_ref().filter(|_| locked) {
                        marker.record_acquire();
                    }
                    return Ok(locked);
                }
                Ok(false) => state.open = None,
                Err(errno) => {
                    // Closing the file unlocks it.
                    state.open = None;
                    return Err(fail(errno));
                }
            }
        }
        Err(Error::rejected(format!("{} keeps being replaced", self.lock_path.path.display())))
    }

    /// Ends the hold of this attempt.
    pub(crate) fn release(&self, shared: &Shared, id: AttemptId) -> Result<Released> {
        let state = &mut *lock(&self.state);
        if state.holder != Some(id) {
            return Ok(Released::Gone(LossReason::Gone));
        }
        state.holder = None;
        state.loss_subscription = None;
        let Some(open) = &state.open else { return Ok(Released::Gone(LossReason::Gone)) };
        let file = &*open.file;
        let now = shared.now();
        let loss = if file.is_path_check_due(now) { file.loss(&self.lock_path.raw) } else { None };
        if let Some(marker) = &self.free_turn_marker {
            marker.begin_if_due(shared, || open.waiters.peek(self.key) != OtherWaiters::Nobody);
        }
        if let Err(errno) = file.unlock() {
            // Closing the file also unlocks it, unless another process has the descriptor.
            state.open = None;
            return Err(failed("can't unlock", &self.lock_path.path, errno).with_effect(Effect::Unknown));
        }
        let others_wait = shared.wake_waiters(file, &open.waiters, self.key);
        // The next holder may start a free turn, so this process must check for one on its next attempt.
        state.must_check_path |= others_wait;
        if !file.is_private() {
            // A child may have inherited this file description. That child must not share the next hold.
            state.open = None;
        } else if !open.waiters.is_current(now) {
            let file = open.file.clone();
            let waiters = shared.waiters(&self.lock_path.directory);
            state.open = Some(OpenFile { file, waiters });
        }
        Ok(loss.map_or(Released::Free { others_wait }, Released::Gone))
    }

    /// Ends the hold of this attempt without waking waiters.
    pub(crate) fn undo(&self, id: AttemptId) -> Result<()> {
        let state = &mut *lock(&self.state);
        if state.holder != Some(id) {
            return Ok(());
        }
        state.holder = None;
        let unlocked = state.open.as_ref().map_or(Ok(()), |open| open.file.unlock());
        unlocked.map_err(|errno| {
            state.open = None;
            failed("can't unlock", &self.lock_path.path, errno).with_effect(Effect::Unknown)
        })
    }

    /// Returns why the hold of this attempt was lost, if it was.
    pub(crate) fn verify(&self, id: AttemptId) -> Option<LossReason> {
        let (held, file) = {
            let state = lock(&self.state);
            (state.holder == Some(id), state.open.as_ref()?.file.clone())
        };
        if held { file.loss(&self.lock_path.raw) } else { None }
    }

    /// Returns whether the lock is left free now, or will be when the current hold is released.
    pub(crate) fn is_left_free(&self) -> bool {
        let Some(marker) = &self.free_turn_marker else { return false };
        let is_held = lock(&self.state).holder.is_some();
        // Only the first waiter in the queue makes attempts, so only that waiter notices a free turn by itself. The
        // others must call `refresh`, which reads the file that marks the turn.
        marker.remaining().is_some() || if is_held { marker.schedule_if_due() } else { marker.refresh() }
    }

    /// Starts watching the lock file, so that the hold is reported as lost if the file is no longer at its path.
    pub(crate) fn observe(&self, shared: &Shared, id: AttemptId) {
        let Some(file) = self.held_file(id) else { return };
        let loss_subscription = shared.observe(id, &file, &self.lock_path);
        let mut state = lock(&self.state);
        if state.holder == Some(id) {
            state.loss_subscription = loss_subscription;
        }
    }

    #[cfg(unix)]
    pub(crate) fn descriptor(&self, id: AttemptId) -> Option<Arc<std::os::fd::OwnedFd>> {
        self.held_file(id).map(|file| file.share_descriptor())
    }

    fn held_file(&self, id: AttemptId) -> Option<Arc<LockFile>> {
        let state = lock(&self.state);
        state.open.as_ref().filter(|_| state.holder == Some(id)).map(|open| open.file.clone())
    }

    /// Returns the file that attempts use, and its waiter table.
    pub(crate) fn watch_target(&self, shared: &Shared) -> Result<(Arc<LockFile>, Arc<Waiters>)> {
        let state = &mut *lock(&self.state);
        let file = match &state.open {
            Some(open) => open.file.clone(),
            None => Arc::new(open::open_or_create(&self.lock_path, shared.trust, Access::Lock, self.note.as_deref())?),
        };
        let waiters = shared.waiters(&self.lock_path.directory);
        state.open = Some(OpenFile { file: file.clone(), waiters: waiters.clone() });
        state.must_check_path = true;
        Ok((file, waiters))
    }

    /// Makes the next attempt check the path.
    pub(crate) fn recheck(&self) {
        lock(&self.state).must_check_path = true;
    }

    /// Wakes waiters after a writer has unlocked the *gate*, the file with which it kept new readers out.
    pub(crate) fn wake(&self, shared: &Shared) {
        if let Some(open) = &lock(&self.state).open {
            shared.wake_waiters(&open.file, &open.waiters, self.key);
        }
    }
}
