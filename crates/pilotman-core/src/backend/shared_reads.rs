//! What the engine needs from a backend, so that the readers of one process can share a hold.

use std::sync::Arc;

use super::{Backend, BoxFuture, Holding, Renewal};
use crate::{Error, LossReason, Result};

/// The requests for a read hold that several guards share. Without them, each reader gets a hold of its own.
pub trait SharedReads: Sync {
    /// Asks the server whether the hold still exists. It must find each loss that a release would find.
    ///
    /// # Errors
    ///
    /// `Lost` if the hold is gone, and any other error if that isn't known.
    fn confirm<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<()>>;

    /// Returns whether [`Self::mint_several`] works. If it doesn't, only readers without tokens share a hold.
    fn can_mint_several(&self) -> bool {
        false
    }

    /// Creates up to `count` fencing tokens, in about the time of one. Each must be greater than the token of the grant.
    /// The engine sorts them, and drops any repeats. No guard has the hold yet.
    fn mint_several<'a>(&'a self, hold: &'a Holding, count: usize) -> BoxFuture<'a, Result<Vec<u64>>> {
        let _ = (hold, count);
        Box::pin(async { Err(Error::unsupported("this backend creates its fencing tokens one by one")) })
    }
}

/// Implements [`SharedReads::confirm`] for a backend whose renewal finds each loss. The engine doesn't learn of the
/// longer lease, so its deadline stays safe.
///
/// # Errors
///
/// `Lost` if the hold is gone, or the error of the renewal.
pub async fn confirm_by_renewal(backend: &dyn Backend, hold: &Arc<Holding>) -> Result<()> {
    let renewal = backend.renew(std::slice::from_ref(hold)).await.pop();
    match renewal.unwrap_or(Ok(Renewal::Gone(LossReason::Gone)))? {
        Renewal::Renewed { .. } => Ok(()),
        Renewal::Gone(reason) => Err(Error::lost(reason)),
    }
}
