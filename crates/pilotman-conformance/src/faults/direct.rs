//! Lets the requests of a [`Faulty`] run in the caller's own task.

use std::sync::Arc;

use pilotman_core::backend::{Attempt, Backend, BoxFuture, DirectBackend, Holding, Outcome, Released};
use pilotman_core::{Error, Result};

use super::Faulty;

impl DirectBackend for Faulty {
    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Option<Outcome>>> {
        Box::pin(async { Backend::try_acquire(self, attempt).await.map(Some) })
    }

    fn release<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<Released>> {
        Box::pin(async move {
            let released = Backend::release(self, std::slice::from_ref(hold)).await.pop();
            released.unwrap_or_else(|| Err(Error::unavailable("the backend returned no result for the release")))
        })
    }
}
