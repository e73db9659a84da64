//! The requests for a read hold that several guards share.

use std::sync::Arc;

use pilotman_core::Result;
use pilotman_core::backend::{BoxFuture, Holding, SharedReads};

use super::Sessions;
use crate::driver::Driver;
use crate::pool::session_handle::Command;

impl<D: Driver> SharedReads for Sessions<D> {
    fn confirm<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<()>> {
        Box::pin(Self::ask_holder(hold, |reply| Command::Confirm { reply }))
    }

    fn can_mint_several(&self) -> bool {
        self.0.driver.can_mint_several()
    }

    fn mint_several<'a>(&'a self, hold: &'a Holding, count: usize) -> BoxFuture<'a, Result<Vec<u64>>> {
        Box::pin(Self::ask_holder(hold, move |reply| Command::MintSeveral { id: hold.attempt.id, count, reply }))
    }
}
