//! Keeps DNS lookups out of the operation timeout, which applies while a pool opens a further connection.

use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::{Budget, within};
use pilotman_core::clock::Clock;
use tokio::sync::watch;

/// How often a pending lookup restarts the timeouts. A quicker lookup changes nothing.
const RESTART_INTERVAL: Duration = Duration::from_millis(100);

tokio::task_local! {
    /// A driver stands between the pool and the resolver, and its interface has no place for this.
    static CURRENT: PoolLookups;
}

/// Counts the pending lookups of a pool's connection attempts.
#[derive(Debug, Clone, Default)]
pub struct PoolLookups(watch::Sender<usize>);

impl PoolLookups {
    /// Runs `connect`, and counts its lookups.
    pub fn count<F: Future>(&self, connect: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self.clone(), connect)
    }

    /// Keeps the current call from timing out while a lookup is pending.
    pub async fn extend_call(&self, clock: &Arc<dyn Clock>) -> ! {
        self.while_pending(clock, || Budget::current().restart()).await
    }

    pub(crate) async fn while_pending(&self, clock: &Arc<dyn Clock>, restart: impl Fn()) -> ! {
        loop {
            self.until(|count| *count > 0).await;
            while within(clock, RESTART_INTERVAL, self.until(|count| *count == 0)).await.is_none() {
                restart();
            }
        }
    }

    async fn until(&self, condition: fn(&usize) -> bool) {
        // `self` has the sender, so the channel stays open.
        let _ = self.0.subscribe().wait_for(condition).await;
    }
}

/// Counts as a pending lookup until it is dropped.
pub(crate) struct PoolLookup(PoolLookups);

impl PoolLookup {
    /// Returns `None` outside [`PoolLookups::count`].
    pub(crate) fn begin() -> Option<Self> {
        let lookups = CURRENT.try_with(PoolLookups::clone).ok()?;
        lookups.0.send_modify(|count| *count += 1);
        Some(Self(lookups))
    }
}

impl Drop for PoolLookup {
    fn drop(&mut self) {
        let Self(lookups) = self;
        lookups.0.send_modify(|count| *count -= 1);
    }
}
