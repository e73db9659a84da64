//! A granted attempt, and the watch that reports the deletion of its key at once.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use pilotman_core::backend::Holding;
use pilotman_core::clock::Sleep;
use pilotman_core::unstable::logs;
use pilotman_core::{LossReason, Result};
use tokio::runtime::Handle;
use tokio::task::AbortHandle;

use crate::contender::Contender;
use crate::messages::{CreateWatch, Keys};

/// The pause before a failed watch is created again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

pub(crate) struct Hold {
    pub(crate) contender: Arc<Contender>,
    /// The engine's runtime. A watch can be requested from any thread.
    runtime: Handle,
    observer: OnceLock<AbortHandle>,
}

impl Hold {
    pub(crate) fn new(contender: Contender) -> Self {
        Self { contender: Arc::new(contender), runtime: Handle::current(), observer: OnceLock::new() }
    }

    pub(crate) fn of(holding: &Holding) -> &Self {
        holding.state().expect("the hold was granted by a different backend")
    }

    pub(crate) fn observe(&self) {
        self.observer.get_or_init(|| self.runtime.spawn(report_deletion(self.contender.clone())).abort_handle());
    }

    pub(crate) fn stop_observing(&self) {
        if let Some(observer) = self.observer.get() {
            observer.abort();
        }
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.stop_observing();
    }
}

async fn report_deletion(contender: Arc<Contender>) {
    let environment = contender.cluster.environment();
    while let Err(error) = deleted(&contender).await {
        logs::debug!(%error, "can't watch the key of a hold; its renewals still check it");
        Sleep::new(environment.clock.clone(), RETRY_PAUSE).await;
    }
    environment.events.lost(contender.attempt.id, LossReason::Gone);
}

async fn deleted(contender: &Contender) -> Result<()> {
    loop {
        let mut watch = contender.client().watch(&Keys::one(&*contender.key), &[CreateWatch::NO_PUTS]).await?;
        if contender.confirm().await?.is_none() || watch.changes().await.is_some_and(|deleted| !deleted.is_empty()) {
            return Ok(());
        }
    }
}
