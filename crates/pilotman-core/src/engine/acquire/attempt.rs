//! Tracks an attempt until its outcome is known.

use std::num::NonZeroU64;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use crate::backend::{Attempt, AttemptId, BackendError, Effect, Outcome, Purpose};
use crate::calls::admission::AttemptSlot;
use crate::calls::budget::{Call, CallKind, Queueing};
use crate::clock::Time;
use crate::engine::lock_queue::Waiter;
use crate::engine::queue::Queue;
use crate::engine::release::wait_group::Pending;
use crate::engine::{LockQueue, Wait};
use crate::select::{Either, either};
use crate::{Error, Result, logs};

/// An attempt whose outcome is not known yet. Dropping this value abandons the attempt in the background.
pub(crate) struct AttemptGuard {
    lock_queue: Arc<LockQueue>,
    attempt: Attempt,
    /// Whether the attempt may have left something at the backend.
    is_armed: bool,
    /// Whether that may be a hold. The exit doesn't wait for a mere queue entry, which does no lasting harm.
    may_be_granted: bool,
    /// When the operation timeout started: at the last request, or at the last call of [`Self::restart_timeout`].
    sent: Time,
    /// Set if the attempt has a *reservation*: the lock queue has set room aside for its hold. The value is the ticket
    /// that keeps the caller's position in that queue. Tickets start at 1, which keeps acquire futures small.
    reserved_ticket: Option<NonZeroU64>,
    /// Makes `close` wait for the attempt.
    _pending: Pending,
}

impl AttemptGuard {
    /// Starts an attempt without a reservation. `waits` is whether the caller will wait if the lock is held.
    pub(crate) fn new(lock_queue: &Arc<LockQueue>, waits: bool) -> Self {
        Self::from_attempt(lock_queue, lock_queue.engine.new_attempt(lock_queue, waits), None)
    }

    /// Starts an attempt with a reservation. Returns `None` if another task is ahead.
    pub(crate) fn reserve(lock_queue: &Arc<LockQueue>) -> Option<Self> {
        let reserved_ticket = lock_queue.queue().reserve()?;
        Some(Self::from_attempt(lock_queue, lock_queue.engine.new_attempt(lock_queue, false), Some(reserved_ticket)))
    }

    pub(crate) fn from_attempt(lock_queue: &Arc<LockQueue>, attempt: Attempt, reserved_ticket: Option<u64>) -> Self {
        Self {
            attempt,
            is_armed: true,
            may_be_granted: true,
            sent: lock_queue.engine.clock.now(),
            reserved_ticket: reserved_ticket.and_then(NonZeroU64::new),
            _pending: lock_queue.engine.releaser.begin(),
            lock_queue: lock_queue.clone(),
        }
    }

    pub(crate) fn get(&self) -> &Attempt {
        &self.attempt
    }

    pub(crate) fn id(&self) -> AttemptId {
        self.attempt.id
    }

    /// Returns when the operation timeout started.
    pub(crate) fn sent(&self) -> Time {
        self.sent
    }

    /// Returns the queue ticket, if any.
    pub(crate) fn reserved_ticket(&self) -> Option<u64> {
        self.reserved_ticket.map(NonZeroU64::get)
    }

    /// Disarms the guard after a grant. The new hold takes over the reservation.
    pub(crate) fn granted(mut self) -> Attempt {
        self.reserved_ticket = None;
        self.is_armed = false;
        self.attempt.clone()
    }

    /// Records a refusal. Only an attempt that waits may have left something at the backend.
    pub(crate) fn refused(&mut self) {
        self.is_armed = self.attempt.waits;
        self.lock_queue.name_state.record(|state| state.refused(self.id()));
    }

    /// Disarms the guard of a failed attempt that is known to have left nothing. Returns its queue ticket, if any.
    pub(crate) fn disarm(mut self) -> Option<u64> {
        self.is_armed = false;
        self.lock_queue.name_state.record(|state| state.failed(self.id()));
        self.reserved_ticket()
    }

    /// Gives up the reservation, if any, so that the waiters can ask the backend.
    pub(crate) fn unreserve(&mut self) {
        if self.reserved_ticket.take().is_some() {
            self.lock_queue.update(Queue::unreserve);
        }
    }

    /// Records that a request is being sent, which may take the lock even if no reply arrives.
    pub(crate) fn begin_request(&self, is_for_wait: bool) {
        self.lock_queue.name_state.record(|state| state.sent(self.id(), is_for_wait, self.sent));
    }

    /// Restarts the operation timeout after a reply from the backend.
    pub(crate) fn restart_timeout(&mut self) {
        self.sent = self.lock_queue.engine.clock.now();
    }

    /// Tries to acquire the lock within the operation timeout, for `caller` or else for the queue's waiters.
    ///
    /// Returns `None` as soon as they have left, so that the attempt is abandoned without waiting for its reply: a
    /// program may exit before that arrives. Connecting is never interrupted, because later callers need the
    /// connection.
    pub(crate) async fn try_once(
        &mut self,
        mut caller: Option<&mut Waiter>,
        slot: Option<AttemptSlot>,
    ) -> Result<Option<Outcome>> {
        let lock_queue = self.lock_queue.clone();
        let engine = &lock_queue.engine;
        let is_brief = caller.as_ref().is_some_and(|caller| caller.is_brief);

        // Get a slot and a connection.
        let now = engine.clock.now();
        let mut slot = if slot.is_some() { slot } else { lock_queue.admission().try_admit(now, now) };
        if slot.is_none() && engine.admission.is_some() {
            let since = caller.as_ref().map_or(now, |caller| caller.since);
            let admitted = Box::pin(lock_queue.admission().admit(since, Wait::No, is_brief));
            if let Either::First(admitted) = either(pin!(admitted), pin!(lock_queue.left(caller.as_deref_mut()))).await
            {
                slot = admitted.map_err(|error| error.with_effect(Effect::None))?;
            }
        }
        lock_queue.await_ready().await?;

        // That may have taken so long that nobody wants the lock any more.
        if caller.as_ref().map_or_else(|| lock_queue.queue().len() == 0, |caller| caller.answer.is_closed()) {
            // Only an attempt that waits can have sent an earlier request.
            self.is_armed = self.attempt.waits;
            return Ok(None);
        }

        // Ask.
        self.sent = engine.clock.now();
        self.begin_request(caller.is_none());
        let patience = if is_brief { Duration::ZERO } else { lock_queue.patience() };
        let asked = engine.try_acquire(self.get(), slot, patience);
        let Either::First(outcome) = either(pin!(asked), pin!(lock_queue.left(caller))).await else {
            return Ok(None);
        };
        if let Ok(Outcome::Contended { .. }) = outcome {
            self.refused();
        }
        outcome.map(Some).map_err(|error| lock_queue.add_context(error))
    }

    /// Releases anything that a failed attempt may have acquired. This runs before the caller sees the error, so a
    /// program that exits on the error leaves nothing behind. Once the operation timeout has elapsed, the cleanup moves
    /// to the background.
    pub(crate) async fn abandon(self, error: &Error) {
        if error.has_no_effect() {
            self.disarm();
            return;
        }
        let engine = &self.lock_queue.engine;
        let time_left = self.lock_queue.spec.operation_timeout().saturating_sub(engine.clock.now().since(self.sent));
        if time_left > Duration::ZERO {
            let _exit_delay = engine.delay_exit_for_cleanup();
            let attempts = std::slice::from_ref(self.get());
            let call = Call::queueing(&engine.pace, CallKind::Cleanup, time_left, Queueing::urgent(Duration::ZERO));
            let abandoned = call.run(engine.backend.abandon(attempts)).await;
            if abandoned.is_some_and(|answers| answers.first().is_some_and(Result::is_ok)) {
                self.disarm();
            }
        }
    }

    /// Runs [`Self::abandon`] on the I/O thread, so that any executor can await it.
    pub(crate) async fn abandon_from_caller(self, error: &Error) {
        if error.has_no_effect() {
            self.disarm();
            return;
        }
        let engine = self.lock_queue.engine.clone();
        let error = error.clone();
        let abandoned = engine.on_io(async move {
            self.abandon(&error).await;
            Ok(())
        });
        if let Err(error) = abandoned.await {
            logs::debug!(%error, "can't abandon the attempt now; retrying in the background");
        }
    }

    /// Abandons a failed attempt without waiting.
    pub(crate) fn abandon_in_background(mut self, error: &Error) {
        self.may_be_granted = !error.has_no_effect();
        if !self.may_be_granted {
            self.lock_queue.name_state.record(|state| state.failed(self.id()));
        }
    }
}

impl LockQueue {
    /// Waits for the backend's setup before an attempt, such as connecting.
    pub(super) async fn await_ready(&self) -> Result<()> {
        let Some(ready) = self.engine.backend.ready(Purpose::Hold) else { return Ok(()) };
        ready.await.map_err(|error| {
            self.admission().report_silence(&error);
            self.add_context(error).with_effect(Effect::None)
        })
    }
}

impl Drop for AttemptGuard {
    fn drop(&mut self) {
        if self.lock_queue.engine.is_forked() {
            // The attempt and its resources belong to the parent process.
            return std::mem::forget(self.lock_queue.clone());
        }
        if self.is_armed {
            self.lock_queue.abandon(self.attempt.clone(), self.may_be_granted);
        } else {
            self.lock_queue.name_state.record(|state| state.settled(self.id()));
        }
        self.unreserve();
    }
}
