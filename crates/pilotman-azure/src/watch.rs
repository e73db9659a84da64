//! Watches the holds that have an infinite lease. They are not renewed, so nothing else would notice their loss.

use std::sync::{Arc, Weak};
use std::time::Duration;

use pilotman_core::LossReason;
use pilotman_core::backend::Holding;
use pilotman_core::clock::Sleep;
use pilotman_core::unstable::logs;

use crate::hold::{self, Lock, lease_id};
use crate::store::Store;

/// How often to check a hold.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Checks a hold until it is lost or released.
pub(crate) async fn watch_hold(store: Arc<Store>, lock: Lock, holding: Weak<Holding>) {
    let Some(environment) = store.environment() else { return };
    while let Some(id) = holding.upgrade().map(|holding| holding.attempt.id) {
        // Renewing an infinite lease changes nothing, and fails if the lease is lost.
        let renewal = async { hold::renew(&store, &lock.blob, &lease_id(id)).await };
        match environment.within(environment.operation_timeout, renewal).await {
            Ok(true) => {}
            Ok(false) => return environment.events.lost(id, LossReason::Gone),
            Err(error) => logs::debug!(%error, "can't check an infinite lease"),
        }
        Sleep::new(environment.clock.clone(), CHECK_INTERVAL).await;
    }
}
