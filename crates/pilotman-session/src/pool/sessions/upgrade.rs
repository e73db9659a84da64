//! Turns an upgradeable read into a write, on the session that holds it.

use std::sync::Arc;

use pilotman_core::backend::{BoxFuture, Holding, Upgrade};
use pilotman_core::{Error, LossReason, Primitive, Result};

use super::{Command, Sessions};
use crate::Driver;

impl<D: Driver> Upgrade for Sessions<D> {
    /// Dropping the future ends the wait on the server. If the server grants the upgrade just then, the session keeps the
    /// write lock until the hold is released.
    fn upgrade<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async {
            // A wait stops early only if its caller is gone or the session ends.
            if self.request_upgrade(hold, true).await? { Ok(()) } else { Err(Error::lost(LossReason::SessionEnded)) }
        })
    }

    /// The session completes the attempt even if the future is dropped.
    fn try_upgrade<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<bool>> {
        Box::pin(self.request_upgrade(hold, false))
    }
}

impl<D: Driver> Sessions<D> {
    async fn request_upgrade(&self, hold: &Holding, waits: bool) -> Result<bool> {
        let is_upgraded =
            Self::ask_holder(hold, |reply| Command::Upgrade { id: hold.attempt.id, waits, reply }).await?;
        if is_upgraded && let Some(sent) = self.0.registry.attempts().get_mut(&hold.attempt.id) {
            sent.primitive = Primitive::Write;
        }
        Ok(is_upgraded)
    }
}
