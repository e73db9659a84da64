//! The attempts and releases that a caller sends to a session itself, without the engine's I/O thread.

use std::sync::Arc;

use pilotman_core::backend::{Attempt, BoxFuture, DirectBackend, Holding, Outcome, Released};
use pilotman_core::{Error, Primitive, Result};

use super::{Sessions, is_session_failure};
use crate::driver::{Attempted, Driver, Request};
use crate::pool::session_handle::InCrowd;
use crate::pool::state::RequestOf;

impl<D: Driver> Sessions<D> {
    /// Returns `None` to leave the attempt to the engine's own task. A caller that waits then joins the lock queue.
    async fn try_directly(&self, attempt: &Attempt, in_crowd: InCrowd) -> Result<Option<Outcome>> {
        let request: &RequestOf<D> = attempt.spec.prepared();
        // Only the engine's task can open another session.
        let Some(handle) = self.0.open_session_for(request, &[]) else { return Ok(None) };
        match self.try_announced(&handle, attempt, request, in_crowd).await {
            Some(Ok(Attempted::Granted(granted))) => Ok(Some(Outcome::Granted(self.grant(&handle, granted)))),
            Some(Ok(Attempted::Contended)) => Ok(Some(Outcome::Contended { retry_after: None })),
            Some(Err(error)) if !is_session_failure(&error, &handle) => Err(error),
            // The session can't take this request, or has ended along with its holds. Let the engine try another one.
            Some(Ok(Attempted::Elsewhere) | Err(_)) | None => Ok(None),
        }
    }
}

impl<D: Driver> DirectBackend for Sessions<D> {
    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Option<Outcome>>> {
        Box::pin(self.try_directly(attempt, InCrowd::Stays))
    }

    fn begin_wait<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Option<Outcome>>> {
        let request: &RequestOf<D> = attempt.spec.prepared();
        let in_crowd = match attempt.spec.target.primitive {
            // The engine makes only one attempt at a time on an exclusive lock.
            primitive if primitive.limit() == Some(1) => InCrowd::Stays,
            // The lock queue would ask for the permits one by one.
            Primitive::Permit(_) if request.can_try_with(request) => InCrowd::Stays,
            _ => InCrowd::JoinsLockQueue,
        };
        Box::pin(self.try_directly(attempt, in_crowd))
    }

    fn release<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<Released>> {
        Box::pin(async move {
            let released = self.release(std::slice::from_ref(hold)).await.pop();
            released.unwrap_or_else(|| Err(Error::unavailable("the session hasn't answered the release")))
        })
    }
}
