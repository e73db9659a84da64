//! The release of a hold at the backend: in the caller's own future where the backend allows that, in the background otherwise.

use std::sync::Arc;

use tokio::sync::oneshot;

use super::Hold;
use super::attempt::no_answer;
use super::request::Answer;
use super::under_way::Pending;
use crate::backend::operation_limit;
use crate::primitives::Release;
use crate::{Error, ErrorKind, LossReason, Result};

/// How a ownership ended.
pub(crate) enum Ended {
    /// It is known already.
    Now(Result<Release>),
    /// The backend is still to be told; dropping this does it in the background.
    Pending(Unreleased),
}

impl Ended {
    /// Waits until the backend has answered.
    pub(crate) async fn answer(self) -> Result<Release> {
        match self {
            Self::Now(answer) => answer,
            Self::Pending(unreleased) => Box::pin(unreleased.release()).await,
        }
    }
}

/// A hold that is no longer needed. Dropping it has it released in the background.
pub(crate) struct Unreleased {
    hold: Option<Arc<Hold>>,
    reply: Option<oneshot::Sender<Result<Release>>>,
    /// `close` waits for it.
    _pending: Pending,
}

impl Unreleased {
    pub(super) fn new(hold: Arc<Hold>) -> Self {
        let _pending = hold.engine().releaser.begin();
        Self { hold: Some(hold), reply: None, _pending }
    }

    async fn release(mut self) -> Result<Release> {
        let Some(hold) = self.hold.clone() else { return Ok(Release::Released) };
        let engine = hold.engine();
        let (reply, answer) = oneshot::channel();
        self.reply = Some(reply);
        let mut is_repeated = false;
        match engine.backend.direct() {
            None => drop(self),
            Some(direct) => {
                let limit = operation_limit(hold.lock_queue().spec.lease);
                let until = engine.clock.now().after(limit);
                match engine.request(hold.id(), until, self, direct.release(hold.holding())).await {
                    // The caller is told now; giving back goes on behind it.
                    Answer::Received(_, Err(error)) if error.is_retryable() => {
                        return Err(hold.lock_queue().about(error));
                    }
                    Answer::Received(mut unreleased, released) => {
                        unreleased.hold = None;
                        return hold.finish(released, false);
                    }
                    Answer::None if !engine.is_closed() => return Err(hold.lock_queue().about(no_answer(limit))),
                    // It is made once more, in the background.
                    Answer::None | Answer::Missed => is_repeated = true,
                }
            }
        }
        match answer.await {
            // The first request may be what took it away.
            Ok(Ok(Release::AlreadyLost(LossReason::Gone))) if is_repeated => Ok(Release::Released),
            Ok(answer) => answer,
            Err(_) => Err(Error::new(ErrorKind::Closed, "the runtime that should have released the lock has ended")),
        }
    }
}

impl Drop for Unreleased {
    fn drop(&mut self) {
        if let Some(hold) = self.hold.take() {
            if hold.engine().is_forked() {
                // It is the parent's, as in `Ownership`.
                std::mem::forget(hold);
                return;
            }
            hold.engine().releaser.release(hold.clone(), self.reply.take());
        }
    }
}
