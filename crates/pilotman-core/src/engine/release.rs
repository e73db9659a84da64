//! Releases a hold at the backend, in the caller's future if possible and in the background otherwise.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::oneshot;

use super::contention::{Proof, Stray};
use super::queue::Queue;
use super::{Hold, LockQueue};
use crate::backend::Released;
use crate::calls::budget::{Call, CallKind, no_answer};
use crate::engine::route::adapter::Route;
use crate::engine::route::request::Answer;
use crate::{Error, ErrorKind, LossReason, Release, Result, Waiting, logs};
use releaser::{Delay, Work};

pub(super) mod close;
pub(super) mod exit;
pub(super) mod releaser;
pub(super) mod wait_group;

impl LockQueue {
    /// Releases a hold at the backend. `is_queue_updated` means that the queue's hold count has already been lowered.
    pub(super) fn release(
        self: &Arc<Self>,
        hold: &Arc<Hold>,
        is_queue_updated: bool,
        had_holder: bool,
    ) -> ReleaseProgress {
        self.unregister(hold);
        match self.engine.release_if_local(hold.holding()) {
            Some(reply) => ReleaseProgress::Done(self.after_release(hold, reply, is_queue_updated)),
            None => {
                self.note_release(hold, had_holder);
                ReleaseProgress::Pending(DeferredRelease::new(hold.clone()))
            }
        }
    }

    fn note_release(&self, hold: &Hold, had_holder: bool) {
        self.engine.add_stray(&self.name_state, hold.id(), self.release_stray(hold, had_holder));
    }

    /// Returns the stray of a hold whose release begins now.
    pub(super) fn release_stray(&self, hold: &Hold, had_holder: bool) -> Stray {
        let proof = if had_holder { Proof::Until(self.engine.clock.now()) } else { Proof::Nothing };
        Stray { proof, ..Stray::undoing(self.engine.lapse(&hold.holding().attempt)) }
    }

    /// Applies the backend's reply to a release, and returns the result for the caller.
    pub(super) fn after_release(
        self: &Arc<Self>,
        hold: &Hold,
        reply: Result<Released>,
        is_queue_updated: bool,
    ) -> Result<Release> {
        let engine = &self.engine;
        let attempt = &hold.holding().attempt;

        // The hold stays a stray unless the backend has confirmed the release.
        match reply {
            Ok(_) if engine.adapter.releases_inline => {}
            Ok(_) => self.name_state.record(|state| state.settled(attempt.id)),
            Err(_) => {
                if engine.adapter.releases_inline {
                    self.note_release(hold, true);
                }
                self.name_state.lock().undo_failed(attempt.id, engine.lapse(attempt));
            }
        }
        if !engine.adapter.releases_inline {
            engine.releaser.running.fetch_sub(1, Ordering::AcqRel);
        }

        let result = match reply {
            Ok(Released::Free { others_wait }) => {
                // If other processes poll, letting them go first means pausing for up to half a second. So on such a
                // backend, pause only once the limit on consecutive local hand-offs is reached.
                let waiters_poll = self.engine.capabilities.waiting == Waiting::Poll;
                if others_wait && (!waiters_poll || hold.reached_hand_off_limit.load(Ordering::Relaxed)) {
                    self.let_others_go_first(&*self.engine.clock);
                }
                Ok(Release::Released)
            }
            Ok(Released::Gone(reason)) => {
                hold.report_loss_at_release(&reason);
                Ok(Release::AlreadyLost(reason))
            }
            Err(error) => {
                let error = self.add_context(error);
                self.metrics.background_error("release");
                logs::warn!(%error, "a release failed; leaving it to the backend to free the lock");
                Err(error)
            }
        };

        // Let the next waiter proceed.
        if !is_queue_updated {
            self.update(Queue::returned);
        }
        self.engine.close_backend_if_unused();
        result
    }

    /// Wakes the holder of a lost hold, then cleans up and lets the next waiter proceed.
    pub(super) fn on_loss(self: &Arc<Self>, hold: &Arc<Hold>, reason: &LossReason, wake_holder: impl FnOnce()) {
        if self.engine.is_forked() {
            // The hold and the waiters belong to the parent process.
            return wake_holder();
        }
        // Make `close` and the exit wait. Otherwise the woken holder could exit before the release has started.
        let _pending = self.engine.delay(self.engine.delay_exit());
        let had_holder = self.contention().hold_ended(hold, true);
        wake_holder();
        if *reason == LossReason::HoldLimit {
            return drop(self.release(hold, false, had_holder));
        }
        self.unregister(hold);
        // If the deadline has passed, leave the hold for the backend to expire, which gives a slow holder time to stop.
        // After any other loss on a local backend, release what is left of the hold, so that it doesn't block the next
        // waiter.
        if *reason != LossReason::Expired
            && let Some(Err(error)) = self.engine.release_if_local(hold.holding())
        {
            logs::debug!(error = %self.add_context(error), "a lost hold could not be cleaned up");
        }
        self.update(Queue::returned);
        self.engine.close_backend_if_unused();
    }
}

/// How far a release has got after an [`Ownership`](super::Ownership) has ended.
pub(crate) enum ReleaseProgress {
    /// The release has completed.
    Done(Result<Release>),
    /// The release still needs a request. Dropping this value sends it in the background.
    Pending(DeferredRelease),
    /// A background task sends the result, because the hold has had several owners.
    Shared(oneshot::Receiver<Result<Release>>),
}

impl ReleaseProgress {
    /// Waits until the backend has answered.
    pub(crate) async fn answer(self) -> Result<Release> {
        match self {
            Self::Done(answer) => answer,
            Self::Pending(deferred) => Box::pin(deferred.release()).await,
            Self::Shared(answer) => answer.await.unwrap_or_else(|_| Err(runtime_ended())),
        }
    }
}

/// A release whose request has not been sent yet. Dropping it releases the hold in the background.
pub(crate) struct DeferredRelease {
    hold: Option<Arc<Hold>>,
    reply: Option<oneshot::Sender<Result<Release>>>,
    delay: Option<Delay>,
}

impl DeferredRelease {
    fn new(hold: Arc<Hold>) -> Self {
        hold.engine().releaser.running.fetch_add(1, Ordering::AcqRel);
        Self { delay: Some(hold.engine().delay(hold.engine().delay_exit())), hold: Some(hold), reply: None }
    }

    async fn release(mut self) -> Result<Release> {
        let Some(hold) = self.hold.clone() else { return Ok(Release::Released) };
        let engine = hold.engine();
        let (reply, answer) = oneshot::channel();
        self.reply = Some(reply);

        // Send the request from this future if the route allows it. Dropping `self` leaves it to the background.
        let mut is_repeated = false;
        match engine.route() {
            Route::Local(_) | Route::IoThread => drop(self),
            Route::Direct(_) if engine.releaser.is_gathering() => drop(self),
            Route::Direct(direct) => {
                let call = Call::new(&engine.pace, CallKind::Cleanup, hold.lock_queue().spec.operation_timeout());
                match engine.request(hold.id(), &call, self, direct.release(hold.begin_release_request())).await {
                    // Return the error now, and retry in the background.
                    Answer::Received(_, Err(error)) if error.is_retryable() => {
                        return Err(hold.lock_queue().add_context(error));
                    }
                    Answer::Received(mut deferred, released) => {
                        deferred.hold = None;
                        if let Ok(Released::Free { .. }) = released {
                            call.measure();
                        }
                        return hold.lock_queue().after_release(&hold, released, false);
                    }
                    Answer::TimedOut if !engine.is_closed() => {
                        return Err(hold.lock_queue().add_context(no_answer(call.timeout)));
                    }
                    // Dropping `self` has queued a background release, which repeats the request.
                    Answer::TimedOut | Answer::PolledLate => is_repeated = true,
                }
            }
        }

        // Await the background release.
        match answer.await {
            // The repeated request found the hold gone. That is no sign of a loss, because the first request may have
            // released it.
            Ok(Ok(Release::AlreadyLost(LossReason::Gone))) if is_repeated => Ok(Release::Released),
            Ok(answer) => answer,
            Err(_) => Err(runtime_ended()),
        }
    }
}

impl Drop for DeferredRelease {
    fn drop(&mut self) {
        if let Some(hold) = self.hold.take() {
            if hold.engine().is_forked() {
                // The hold belongs to the parent process.
                std::mem::forget(hold);
                return;
            }
            let work = Work::Release { hold: hold.clone(), reply: self.reply.take(), is_retried: false };
            hold.lock_queue().in_background(work, self.delay.take());
        }
    }
}

pub(super) fn runtime_ended() -> Error {
    Error::new(ErrorKind::Closed, "the runtime shut down before the lock was released")
}
