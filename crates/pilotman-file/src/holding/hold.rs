//! A hold with its own open file description, for primitives with several holders.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use pilotman_core::LossReason;
use pilotman_core::backend::AttemptId;
use pilotman_core::unstable::lock;

use crate::disk::file::LockFile;
use crate::disk::lock_path::LockPath;
use crate::shared::Shared;
use crate::wakeup::events::Subscription;

/// A read lock or a semaphore permit. Dropping it without a release closes its file, which unlocks it.
#[derive(Debug)]
pub(crate) struct OpenFileHold {
    pub(crate) file: Arc<LockFile>,
    pub(crate) lock_path: Arc<LockPath>,
    /// The index of the permit's file. 0 for a read lock.
    pub(crate) index: u32,
    /// The indexes of the permits that this process holds, including this one. `None` for a read lock.
    own_permits: Option<Arc<Mutex<HashSet<u32>>>>,
    released: AtomicBool,
    loss_subscription: Mutex<Option<Subscription>>,
}

impl OpenFileHold {
    pub(crate) fn new(file: Arc<LockFile>, lock_path: Arc<LockPath>) -> Self {
        Self::with_permits(file, lock_path, 0, None)
    }

    pub(crate) fn permit(
        file: Arc<LockFile>,
        lock_path: LockPath,
        index: u32,
        own_permits: &Arc<Mutex<HashSet<u32>>>,
    ) -> Self {
        lock(own_permits).insert(index);
        Self::with_permits(file, Arc::new(lock_path), index, Some(own_permits.clone()))
    }

    fn with_permits(
        file: Arc<LockFile>,
        lock_path: Arc<LockPath>,
        index: u32,
        own_permits: Option<Arc<Mutex<HashSet<u32>>>>,
    ) -> Self {
        Self {
            file,
            lock_path,
            index,
            own_permits,
            released: AtomicBool::new(false),
            loss_subscription: Mutex::default(),
        }
    }

    /// Marks the hold as ended. Returns whether it was still held.
    pub(crate) fn end(&self) -> bool {
        *lock(&self.loss_subscription) = None;
        let was_held = !self.released.swap(true, Ordering::AcqRel);
        if let Some(own_permits) = self.own_permits.as_ref().filter(|_| was_held) {
            lock(own_permits).remove(&self.index);
        }
        was_held
    }

    fn is_held(&self) -> bool {
        !self.released.load(Ordering::Acquire)
    }

    /// Returns why the hold is lost, or `None` if it is intact or has been released.
    pub(crate) fn verify(&self) -> Option<LossReason> {
        if self.is_held() { self.file.loss(&self.lock_path.raw) } else { None }
    }

    /// Starts watching the lock file, and reports the hold as lost when the file is no longer at its path.
    pub(crate) fn observe(&self, shared: &Shared, id: AttemptId) {
        if !self.is_held() {
            return;
        }
        let subscription = shared.observe(id, &self.file, &self.lock_path);
        let mut loss_subscription = lock(&self.loss_subscription);
        if self.is_held() {
            *loss_subscription = subscription;
        }
    }

    #[cfg(unix)]
    pub(crate) fn descriptor(&self) -> Option<Arc<std::os::fd::OwnedFd>> {
        self.is_held().then(|| self.file.share_descriptor())
    }
}

impl Drop for OpenFileHold {
    fn drop(&mut self) {
        self.end();
    }
}
