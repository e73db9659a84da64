//! Closes an engine: ends the waits, finishes the releases, and then closes the backend.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::calls::budget::{Call, CallKind};
use crate::engine::{Engine, closed_during_wait};
use crate::logs;

impl Engine {
    /// Implements [`Locks::close`](crate::Locks::close).
    pub(crate) async fn close(self: &Arc<Self>) {
        if self.is_forked() {
            return;
        }
        self.close_with(self.operation_timeout()).await;
        self.lines_logged().await;
    }

    /// Implements [`Locks::close_and_report`](crate::Locks::close_and_report).
    pub(crate) async fn close_and_report(self: &Arc<Self>, patience: Duration) -> Vec<String> {
        if self.is_forked() {
            return Vec::new();
        }
        let closed = self.close_with(patience.max(self.operation_timeout()));
        if self.pace.while_cleaning_up(patience, closed).await.is_none() {
            self.give_up();
        }
        self.lines_logged().await;
        self.registry.unconfirmed()
    }

    /// Completes once `close` has been called.
    pub(crate) async fn closed(&self) {
        // Register before the check. In the other order, a `close` in between would notify nobody, and this would wait
        // forever.
        let closing = self.closing.notified();
        if !self.is_closed() {
            closing.await;
        }
    }

    async fn close_with(self: &Arc<Self>, patience: Duration) {
        // The first call ends all waits.
        if !self.closed.swap(true, Ordering::AcqRel) {
            for lock_queue in self.registry.in_use_sorted() {
                lock_queue.fail_all_waiters(&closed_during_wait());
            }
            if let Some(admission) = &self.admission {
                admission.close();
            }
            self.request_deadlines.expire_all();
            self.closing.notify_waiters();
        }

        // Each call waits for the pending releases.
        let engine = self.clone();
        match self.call_backend(async move { Ok(engine.drain(patience).await) }).await {
            Ok(0) => {}
            Ok(pending) => logs::warn!(
                lock.backend = self.kind,
                pending,
                "closed before all locks were released; the rest will end with their leases or sessions"
            ),
            Err(error) => {
                logs::warn!(%error, lock.backend = self.kind, "closed without waiting for pending releases");
            }
        }
    }

    /// Waits for pending work, then closes the backend. If holds remain, the backend is closed when the last of them
    /// ends. Each phase ends after a silence of `patience`. Returns the number of operations that didn't finish.
    async fn drain(&self, patience: Duration) -> usize {
        let idle = self.pace.while_cleaning_up(patience, self.releaser.idle()).await;
        let unfinished = if idle.is_some() { 0 } else { self.releaser.pending() };
        if idle.is_none() {
            self.give_up();
        }
        if !self.has_holds() {
            let close = || async {
                Call::new(&self.pace, CallKind::Cleanup, patience).run(self.backend.close()).await;
                self.give_up();
            };
            self.backend_closed.get_or_init(close).await;
        }
        unfinished
    }

    /// Returns whether any lock has a hold, a reservation, or a release that is not finished.
    fn has_holds(&self) -> bool {
        // Check the releases first: searching the registry after each of many releases would take quadratic time.
        self.releaser.running.load(Ordering::Acquire) > 0
            || self.registry.in_use().iter().any(|lock_queue| lock_queue.queue().hold_count() > 0)
    }

    /// Closes the backend if `close` has been called and no hold remains. Attempts that are being abandoned finish
    /// first, because they need the connection.
    pub(crate) fn close_backend_if_unused(self: &Arc<Self>) {
        if self.is_closed() && !self.backend_closed.initialized() && !self.has_holds() {
            let engine = self.clone();
            // With the runtime gone there are no connections left to close.
            let _ = self.spawn(async move {
                engine.drain(engine.operation_timeout()).await;
            });
        }
    }
}
