//! Limits a session to the watches that the driver can restore on a new connection. Callers poll if they get no watch.
//!
//! If the driver can't restore the watches, the session loses all its holds. That happens in two cases:
//!
//! - The driver sends the watches before its SASL login is complete, and the server requires that login.
//! - The watches need several requests. The driver gives them all the same id, and then rejects the second reply.
//!
//! The workarounds here are for `zookeeper-client` 0.11.3.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The driver can restore the watches in one request if their paths total at most this many bytes.
const MAX_PATH_BYTES: usize = 128 * 1024;

/// The bytes that are left for watched paths.
pub(crate) struct WatchBudget {
    bytes: Arc<Semaphore>,
    chroot_bytes: usize,
}

impl WatchBudget {
    pub(crate) fn new(chroot: &str, may_require_sasl: bool) -> Self {
        let bytes = if may_require_sasl { 0 } else { MAX_PATH_BYTES };
        Self { bytes: Arc::new(Semaphore::new(bytes)), chroot_bytes: chroot.len() }
    }

    /// Reserves room for a watch on `path` or its parent. Returns `None` if there is no room. Keep the reservation for
    /// as long as the watch is set.
    pub(crate) fn reserve(&self, path: &str) -> Option<OwnedSemaphorePermit> {
        let bytes = u32::try_from(self.chroot_bytes + path.len()).ok()?;
        self.bytes.clone().try_acquire_many_owned(bytes).ok()
    }
}
