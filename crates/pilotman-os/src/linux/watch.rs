//! Waits until a lock might be free.

use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use pilotman_core::Result;
use pilotman_core::backend::{AttemptId, BoxFuture, Watch};
use pilotman_core::clock::Sleep;
use pilotman_core::unstable::{lock, logs};

use super::latch::RETRY_TIMEOUT;
use super::lock_id::LockId;
use super::process::Process;
use super::shared::Shared;
use super::stalled_owner::stalled_thread;
use super::wait::TableWait;

/// How often a waiter retries even if it isn't notified: the process that should notify it might be suspended.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_JITTER: Duration = Duration::from_millis(150);

/// How soon to try again when another process holds the *latch*, the internal lock on a hash bucket of the table.
pub(super) const BUSY_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Wakes one waiting attempt when it should retry.
pub(crate) struct OsWatch {
    shared: Arc<Shared>,
    lock_id: Arc<LockId>,
    id: AttemptId,
    /// The longest pause between two attempts, if the caller has set one.
    retry: Option<Duration>,
    entry: Option<(Arc<Process>, Arc<TableWait>)>,
}

impl OsWatch {
    pub(crate) fn new(
        shared: &Arc<Shared>,
        lock_id: Arc<LockId>,
        id: AttemptId,
        retry: Option<Duration>,
    ) -> Result<Self> {
        let mut watch = Self { shared: shared.clone(), lock_id, id, retry, entry: None };
        match watch.join_queue() {
            // Another thread holds the latch. `Self::wait` will try to join the queue again.
            Err(error) if stalled_thread(&error).is_some() => {}
            result => drop(result?),
        }
        Ok(watch)
    }

    /// Joins the queue of the current table. Returns whether the waiter was newly added.
    fn join_queue(&mut self) -> Result<bool> {
        // During a reset of the table, the waiter's attempts ask for an early retry.
        let Some(current) = self.shared.try_join_table()? else { return Ok(false) };
        if self.entry.as_ref().is_some_and(|(process, _)| Arc::ptr_eq(process, &current)) {
            return Ok(false);
        }
        self.leave();
        let wait = current.add_waiter(&self.lock_id, self.id)?;
        self.entry = Some((current, wait));
        Ok(true)
    }

    fn leave(&mut self) {
        let Some((process, _)) = self.entry.take() else { return };
        if !process.is_this_process() {
            // In a forked child, the entry belongs to the parent.
            return std::mem::forget(process);
        }
        lock(&process.waits).remove(&self.id);
        if let Err(error) = process.release(&self.lock_id, self.id, false, RETRY_TIMEOUT) {
            logs::debug!(%error, "can't remove a waiter from the lock table yet");
        }
    }

    async fn wait(&mut self) {
        let is_latch_busy = match self.join_queue() {
            // Retry at once: the waiter was not in this table's queue during its last attempt.
            Ok(true) => return,
            Ok(false) => false,
            // The next attempt will fail in the same way, and report the error.
            Err(error) => {
                logs::debug!(%error, "can't watch the lock table at the moment");
                stalled_thread(&error).is_some()
            }
        };
        let pause = RETRY_INTERVAL + Duration::from_nanos(self.shared.random() % RETRY_JITTER.as_nanos() as u64);
        let pause = self.retry.map_or(pause, |retry| pause.min(retry));
        let pause = if is_latch_busy { pause.min(BUSY_RETRY_INTERVAL) } else { pause };
        let mut sleep = Sleep::new(self.shared.clock(), pause);
        let entry = &self.entry;
        let notified = std::future::poll_fn(|cx| {
            if let Some((_, wait)) = entry
                && wait.poll(cx).is_ready()
            {
                return Poll::Ready(true);
            }
            Pin::new(&mut sleep).poll(cx).map(|()| false)
        })
        .await;
        if let Some((process, wait)) = entry
            && !notified
        {
            // Check whether a blocking process has died without the kernel reporting it.
            process.mark_dead(wait.blockers().into_iter());
        }
    }
}

impl Watch for OsWatch {
    fn changed(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(self.wait())
    }
}

impl Drop for OsWatch {
    fn drop(&mut self) {
        self.leave();
    }
}
