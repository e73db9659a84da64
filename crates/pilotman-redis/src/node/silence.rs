//! Connections that live and bring nothing, because a proxy or a tunnel hangs, say: new ones may work.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use pilotman_core::clock::Time;

use super::{Live, Node};
use crate::incident::IncidentKind;

/// A connection that has brought no answer for this long has to prove that it works.
const SILENCE_LIMIT: Duration = Duration::from_millis(250);
/// It has this long for that.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_millis(300);

/// Since when nothing has come over a connection, though something was asked.
#[derive(Default)]
pub(super) struct Silence {
    /// As a [`Time`]; 0: nothing is awaited.
    since: AtomicU64,
    is_checking: AtomicBool,
}

impl Silence {
    /// Something is asked. Returns whether the connection is to be looked at.
    fn asked(&self, now: Time) -> bool {
        match self.since.load(Ordering::Relaxed) {
            0 => {
                self.since.store(now.as_nanos(), Ordering::Relaxed);
                false
            }
            since => now.since(Time::from_nanos(since)) >= SILENCE_LIMIT && self.begin_check(),
        }
    }

    /// Returns `false` if a check is running already.
    pub(super) fn begin_check(&self) -> bool {
        !self.is_checking.swap(true, Ordering::AcqRel)
    }

    pub(super) fn end_check(&self) {
        self.is_checking.store(false, Ordering::Release);
    }

    pub(super) fn answered(&self) {
        self.since.store(0, Ordering::Relaxed);
    }
}

impl Node {
    /// To be called when an answer did not come in time.
    pub(crate) fn doubt(self: &Arc<Self>) {
        if let Some(live) = self.current() {
            self.watch_silence(&live);
        }
    }

    /// To be called before each question. A connection whose answers nobody waited for seems silent too, so it has to prove it.
    pub(super) fn watch_silence(self: &Arc<Self>, live: &Arc<Live>) {
        // In a cluster, answers of other nodes would hide the silence: see `check_slot`.
        if self.spec.is_clustered() || !live.silence.asked(self.now()) {
            return;
        }
        let (node, live) = (self.clone(), live.clone());
        self.spawn(async move {
            let ping = redis::cmd("PING");
            match tokio::time::timeout(PROBE_TIMEOUT, live.send(0, &ping)).await {
                Ok(Ok(_)) => live.silence.answered(),
                Ok(Err(error)) => tracing::debug!(%error, server = live.server, "a silent connection has ended"),
                Err(_) => {
                    tracing::info!(server = live.server, "replacing a silent connection");
                    if node.invalidate(live.generation) {
                        node.report(&live.server, IncidentKind::Disconnected);
                    }
                }
            }
            live.silence.end_check();
        });
    }
}
