//! Checks a hold by renewing it.

use std::slice;
use std::sync::Arc;

use pilotman_core::backend::{Backend, Holding, Renewal};
use pilotman_core::{Error, LossReason, Result};

/// Fails with `Lost` if the hold is gone. The engine doesn't learn of the longer lease, so its deadline stays safe.
pub(crate) async fn confirm_by_renewal(backend: &impl Backend, hold: &Arc<Holding>) -> Result<()> {
    let renewal = backend.renew(slice::from_ref(hold)).await.pop();
    match renewal.unwrap_or(Ok(Renewal::Gone(LossReason::Gone)))? {
        Renewal::Renewed { .. } => Ok(()),
        Renewal::Gone(reason) => Err(Error::lost(reason)),
    }
}
