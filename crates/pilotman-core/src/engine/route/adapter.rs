//! Routes each call to the backend's local, direct or I/O-thread interface.

use std::sync::Arc;
use std::time::Duration;

use crate::backend::{Attempt, Backend, DirectBackend, Holding, LocalBackend, Outcome, Released, Spec};
use crate::calls::admission::AttemptSlot;
use crate::calls::budget::{Call, CallKind, Queueing};
use crate::clock::Time;
use crate::engine::Engine;
use crate::{Error, ErrorKind, Result};

/// Where a caller's attempts and releases run.
pub(crate) enum Route<'a> {
    /// As system calls on the caller's thread.
    Local(&'a dyn LocalBackend),
    /// In the caller's future.
    Direct(&'a dyn DirectBackend),
    /// On the I/O thread.
    IoThread,
}

/// What follows from a backend being local or remote. The rest of the engine asks only these questions.
pub(crate) struct Adapter {
    /// Whether the backend can be out of reach for a while. Repeating a failed request can then help, and a time limit
    /// can end without any answer.
    pub(crate) has_outages: bool,
    /// Whether a release completes before the call returns, so that the lock queue can count it in the same step.
    pub(crate) releases_inline: bool,
    /// Whether every waiter has made an attempt of its own before it joins the lock queue.
    pub(crate) waiters_have_tried: bool,
    /// Whether the backend sends events for every hold, not just those passed to [`Backend::observe`].
    pub(crate) always_sends_events: bool,
    /// Whether administrative calls run on the caller's thread.
    calls_inline: bool,
}

impl Adapter {
    pub(crate) fn new(backend: &dyn Backend) -> Self {
        let is_local = backend.local().is_some();
        Self {
            has_outages: !is_local,
            releases_inline: is_local,
            waiters_have_tried: is_local,
            always_sends_events: !is_local || backend.capabilities().lease.is_some(),
            calls_inline: is_local,
        }
    }
}

impl Engine {
    /// Returns the route for the next call. The route can change between calls, because some backends offer the direct
    /// route only while connected.
    pub(crate) fn route(&self) -> Route<'_> {
        match self.backend.local() {
            Some(local) => Route::Local(local),
            None => self.backend.direct().map_or(Route::IoThread, Route::Direct),
        }
    }

    /// Makes one attempt. The caller is a task on the I/O thread.
    pub(crate) async fn try_acquire(
        &self,
        attempt: &Attempt,
        slot: Option<AttemptSlot>,
        patience: Duration,
    ) -> Result<Outcome> {
        match self.backend.local() {
            Some(local) => catch_panic(|| local.try_acquire(attempt)),
            None => {
                let timeout = attempt.spec.operation_timeout();
                let queueing = Queueing::in_order(patience);
                let ends = slot.as_ref().filter(|_| patience.is_zero()).map_or(Time::NEVER, AttemptSlot::ends_briefly);
                let call = Call::with(&self.pace, CallKind::Limited, timeout, queueing, ends);
                let _slot = call.occupy(slot);
                let outcome = call.answer(self.backend.try_acquire(attempt)).await;
                call.free_slot(outcome.is_ok());
                // A backend may know of contention without asking its server.
                if let Ok(Outcome::Granted(_)) = outcome {
                    call.measure();
                }
                outcome
            }
        }
    }

    /// Releases a hold on this thread. Returns `None` if the backend isn't local.
    pub(crate) fn release_if_local(&self, holding: &Holding) -> Option<Result<Released>> {
        self.backend.local().map(|local| catch_panic(|| local.release(holding)))
    }

    /// Creates the next fencing token of a hold and passes it to `callback`, on this thread if possible.
    pub(crate) fn next_token(
        self: &Arc<Self>,
        holding: &Arc<Holding>,
        callback: impl FnOnce(Result<u64>) + Send + 'static,
    ) -> Result<()> {
        if let Some(local) = self.backend.local() {
            callback(catch_panic(|| local.mint(holding)));
            return Ok(());
        }
        let engine = self.clone();
        let holding = holding.clone();
        self.spawn(
            async move { callback(engine.with_timeout(&holding.attempt.spec, engine.backend.mint(&holding)).await) },
        )
    }

    /// Runs an administrative call: inline for a local backend, and on the I/O thread otherwise.
    pub(crate) async fn call_backend<T: Send + 'static>(
        &self,
        call: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let queueing = Queueing::in_order(self.patience(None));
        let budget = Call::queueing(&self.pace, CallKind::Unlimited, self.operation_timeout(), queueing);
        // Box the call, because each wrapper would double the size of the future.
        let call = Box::pin(call);
        let call = async move { budget.scope(call).await };
        let answer = if self.adapter.calls_inline { call.await } else { self.on_io(call).await };
        answer.map_err(|error| error.with_backend(self.kind))
    }

    /// Runs a request with the operation timeout. It continues a hold or a wait, so it goes before new attempts.
    pub(crate) async fn with_timeout<T>(
        &self,
        spec: &Spec,
        request: impl Future<Output = Result<T>> + Send,
    ) -> Result<T> {
        let queueing = Queueing::urgent(self.patience(spec.lease));
        Call::queueing(&self.pace, CallKind::Limited, spec.operation_timeout(), queueing).answer(request).await
    }
}

/// Converts a backend panic into an error, so that the lock queue stays consistent.
pub(crate) fn catch_panic<T>(call: impl FnOnce() -> Result<T>) -> Result<T> {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(call))
        .unwrap_or_else(|_| Err(Error::new(ErrorKind::Internal, "the backend panicked")))
}
