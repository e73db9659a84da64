//! Keeps in touch with the server while this process has holds, so that it notices a reset within a second.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use pilotman_core::backend::Holding;
use pilotman_core::unstable::logs;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use super::{CHECK_INTERVAL, Node};

/// How often a holder tries to reach its server. It must be well below the pause of other processes' acquires.
pub(super) const RECONNECT_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the slot of a hold, or `None` if the hold needs no watcher in a cluster.
pub(crate) type SlotOf = fn(&Holding) -> Option<u16>;

const STOPPED: u8 = 0;
const RUNNING: u8 = 1;
/// The task runs, and a reply has arrived since its last round. That may be a grant that isn't a hold yet.
const WANTED: u8 = 2;

/// The state of a node's background task.
#[derive(Default)]
pub(super) struct Watcher {
    state: AtomicU8,
    /// Notified at a break.
    pub(super) wake: Arc<Notify>,
    pub(super) slot_of: OnceLock<SlotOf>,
}

impl Node {
    /// Starts the watcher unless it runs. It ends a second or two after the last hold.
    pub(super) fn keep_watching(self: &Arc<Self>) {
        let state = &self.watcher.state;
        if state.load(Ordering::Acquire) == WANTED || state.swap(WANTED, Ordering::AcqRel) != STOPPED {
            return;
        }
        let mut closed = self.closed.subscribe();
        let rounds = watch(Arc::downgrade(self), self.watcher.wake.clone());
        self.spawn(async move {
            tokio::select! {
                () = rounds => {}
                _ = closed.wait_for(|is_closed| *is_closed) => {}
            }
        });
    }

    /// Returns a slot of each shard on which this process has holds.
    pub(super) fn held_shards(&self) -> BTreeSet<u16> {
        let (Ok(environment), Some(slot_of)) = (self.environment(), self.watcher.slot_of.get()) else {
            return BTreeSet::new();
        };
        if !self.spec.is_clustered() {
            return environment.events.holds(1).iter().map(|_| 0).collect();
        }
        let live = self.current();
        let slots = environment.events.holds(usize::MAX).into_iter().filter_map(|hold| slot_of(&hold));
        slots.map(|slot| live.as_ref().map_or(0, |live| live.shard(slot))).collect()
    }

    /// Reconnects if necessary, and checks these shards. Returns whether another try is due soon.
    async fn look_after(self: &Arc<Self>, shards: BTreeSet<u16>) -> bool {
        let live = match self.live().await {
            Ok(live) => live,
            Err(error) => {
                logs::debug!(%error, "a holder can't reconnect");
                return error.is_retryable();
            }
        };
        if !self.spec.is_clustered() && !live.is_check_due(self.now()) {
            return false;
        }
        join_all(shards.into_iter().map(|shard| self.glance(&live, shard))).await.iter().any(Result::is_err)
    }
}

async fn watch(node: Weak<Node>, wake: Arc<Notify>) {
    let mut next_round = Instant::now() + CHECK_INTERVAL;
    let mut earliest_wake = Instant::now();
    loop {
        // A server that ends each connection at once must not cause a busy loop.
        let woken = async {
            wake.notified().await;
            sleep_until(earliest_wake).await;
        };
        let is_woken = tokio::select! {
            () = sleep_until(next_round) => false,
            () = woken => true,
        };
        let Some(node) = node.upgrade() else { return };
        let started = Instant::now();
        let state = &node.watcher.state;
        let is_wanted = is_woken || state.swap(RUNNING, Ordering::AcqRel) == WANTED;
        let shards = node.held_shards();
        if shards.is_empty() {
            if !is_wanted && state.compare_exchange(RUNNING, STOPPED, Ordering::AcqRel, Ordering::Acquire).is_ok() {
                return;
            }
            next_round = started + CHECK_INTERVAL;
            continue;
        }

        let has_failed = node.look_after(shards).await;
        next_round = started + if has_failed { RECONNECT_INTERVAL } else { CHECK_INTERVAL };
        if is_woken || has_failed {
            earliest_wake = started + RECONNECT_INTERVAL;
        }
    }
}
