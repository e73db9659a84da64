//! One attempt at the backend, until it is known what became of it.

use std::sync::Arc;
use std::time::Duration;

use super::LockQueue;
use super::queue::Queue;
use super::releaser::Stray;
use super::select::within;
use super::under_way::Pending;
use crate::backend::{Attempt, Outcome, operation_limit};
use crate::clock::Time;
use crate::{Error, ErrorKind, Result};

/// An attempt whose outcome is open. If it is dropped as such, whatever was granted is released in the background.
pub(super) struct AttemptGuard {
    lock_queue: Arc<LockQueue>,
    attempt: Option<Attempt>,
    /// When the last request was sent.
    sent: Time,
    /// Its place in the queue, if no other attempt of this process may be made meanwhile.
    reserved: Option<u64>,
    /// As long as it may be in the way of others of this process.
    in_the_way: Option<Pending>,
    _pending: Pending,
}

impl AttemptGuard {
    pub(super) fn new(lock_queue: &Arc<LockQueue>, waits: bool) -> Self {
        Self::of(lock_queue, lock_queue.engine.attempt(lock_queue, waits), None)
    }

    /// An attempt of a caller whom nobody of this process stands before, if that is so.
    pub(super) fn reserve(lock_queue: &Arc<LockQueue>) -> Option<Self> {
        let reserved = lock_queue.queue().reserve()?;
        Some(Self::of(lock_queue, lock_queue.engine.attempt(lock_queue, false), Some(reserved)))
    }

    pub(super) fn of(lock_queue: &Arc<LockQueue>, attempt: Attempt, reserved: Option<u64>) -> Self {
        Self {
            attempt: Some(attempt),
            sent: lock_queue.engine.clock.now(),
            reserved,
            in_the_way: Some(lock_queue.begin_attempt()),
            _pending: lock_queue.engine.releaser.begin(),
            lock_queue: lock_queue.clone(),
        }
    }

    pub(super) fn lock_queue(&self) -> &Arc<LockQueue> {
        &self.lock_queue
    }

    pub(super) fn get(&self) -> &Attempt {
        match &self.attempt {
            Some(attempt) => attempt,
            None => unreachable!("an open attempt is there until it is taken"),
        }
    }

    pub(super) fn sent(&self) -> Time {
        self.sent
    }

    /// Its place in the queue, if it has one.
    pub(super) fn place(&self) -> Option<u64> {
        self.reserved
    }

    /// It led to a hold, which accounts for itself.
    pub(super) fn granted(mut self) -> Result<Attempt> {
        self.reserved = None;
        self.attempt.take().ok_or_else(|| Error::new(ErrorKind::Internal, "the attempt is gone"))
    }

    /// It certainly led to nothing. Returns its place in the queue, if it had one.
    pub(super) fn settled(mut self) -> Option<u64> {
        self.attempt = None;
        self.reserved
    }

    /// The backend has answered: what comes now is a new operation.
    pub(super) fn answered(&mut self) {
        self.sent = self.lock_queue.engine.clock.now();
    }

    /// Asks for the lock within the time that one operation has. Returns the answer, and when the request was sent.
    pub(super) async fn ask(&mut self) -> Result<(Outcome, Time)> {
        let lock_queue = self.lock_queue.clone();
        let engine = &lock_queue.engine;
        if let Some(ready) = engine.backend.ready() {
            ready.await.map_err(|error| lock_queue.about(error))?;
        }
        self.sent = engine.clock.now();
        let outcome = engine.try_acquire(self.get()).await;
        if let Ok(Outcome::Contended { .. }) = outcome {
            lock_queue.note_contended();
        }
        outcome.map(|outcome| (outcome, self.sent)).map_err(|error| lock_queue.about(error))
    }

    /// Releases what a failed attempt may have been granted, before its maker hears of the failure: who then ends the
    /// process leaves nothing behind. It takes no longer than the rest of the time that the operation had. What is not
    /// done by then goes on in the background.
    pub(super) async fn abandon(mut self, error: &Error) {
        if error.has_no_effect() {
            self.attempt = None;
            return;
        }
        let engine = &self.lock_queue.engine;
        let rest = operation_limit(self.lock_queue.spec.lease).saturating_sub(engine.clock.now().since(self.sent));
        if rest > Duration::ZERO {
            let attempts = std::slice::from_ref(self.get());
            let abandoned = within(&engine.clock, rest, engine.backend.abandon(attempts)).await;
            if abandoned.is_some_and(|answers| answers.first().is_some_and(Result::is_ok)) {
                self.attempt = None;
            }
        }
    }

    /// As [`Self::abandon`], from wherever the caller's future is polled.
    pub(super) async fn abandon_from_caller(self, error: &Error) {
        if error.has_no_effect() {
            self.settled();
            return;
        }
        let (engine, error) = (self.lock_queue.engine.clone(), error.clone());
        let abandoned = engine.on_io(async move {
            self.abandon(&error).await;
            Ok(())
        });
        if let Err(error) = abandoned.await {
            tracing::debug!(%error, "an attempt is abandoned in the background");
        }
    }
}

impl Drop for AttemptGuard {
    fn drop(&mut self) {
        if self.lock_queue.engine.is_forked() {
            // It is the parent's, and so is whatever stands behind its memory.
            std::mem::forget((self.lock_queue.clone(), self.attempt.take(), self.in_the_way.take()));
            return;
        }
        if let (Some(attempt), Some(in_the_way)) = (self.attempt.take(), self.in_the_way.take()) {
            let releaser = &self.lock_queue.engine.releaser;
            releaser.abandon(Stray {
                attempt,
                _lock_queue: (self.lock_queue.clone(), in_the_way),
                _pending: releaser.begin(),
            });
        }
        if self.reserved.is_some() {
            self.lock_queue.update(Queue::unreserve);
        }
    }
}
