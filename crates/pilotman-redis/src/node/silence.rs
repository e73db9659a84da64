//! Detects connections that stay open but deliver nothing, such as behind a hung proxy. A new connection may work.
//!
//! The old connection is then closed with `CLIENT KILL`. If that fails, an acquire that was stuck in it may run after
//! the release that was meant to undo it. Nobody gets or renews that hold, so it blocks the lock for one lease at most.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use pilotman_core::clock::Time;

use super::{Live, Node};
use crate::incident::IncidentKind;

/// A connection that has delivered no reply for this long is probed.
const SILENCE_LIMIT: Duration = Duration::from_millis(250);
/// The shortest time limit for the probe, on top of the network latency.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_millis(300);

/// Tracks how long a reply has been outstanding on a connection.
#[derive(Default)]
pub(super) struct Silence {
    /// The start of the silence as a [`Time`], or 0 if no reply is pending.
    since: AtomicU64,
    is_probing: AtomicBool,
    round_trip: Duration,
}

impl Silence {
    pub(super) fn new(round_trip: Duration) -> Self {
        Self { round_trip, ..Self::default() }
    }

    /// Records a request. Returns whether the connection needs a probe.
    fn record_request(&self, now: Time) -> bool {
        match self.since.load(Ordering::Relaxed) {
            0 => {
                self.since.store(now.as_nanos(), Ordering::Relaxed);
                false
            }
            since => now.since(Time::from_nanos(since)) >= SILENCE_LIMIT && self.begin_check(),
        }
    }

    /// Marks a probe as running. Returns `false` if one is running already.
    pub(super) fn begin_check(&self) -> bool {
        !self.is_probing.swap(true, Ordering::AcqRel)
    }

    pub(super) fn end_check(&self) {
        self.is_probing.store(false, Ordering::Release);
    }

    pub(super) fn record_reply(&self) {
        self.since.store(0, Ordering::Relaxed);
    }
}

impl Node {
    /// Checks the connection after a request has timed out.
    pub(crate) fn check_after_timeout(self: &Arc<Self>) {
        if let Some(live) = self.current() {
            self.watch_silence(&live);
        }
    }

    /// Probes the connection if it has been silent for too long, and drops it if the probe times out. Silence alone
    /// proves nothing, because cancelled requests cause it too. Call this before each request.
    pub(super) fn watch_silence(self: &Arc<Self>, live: &Arc<Live>) {
        if self.spec.existing().is_some_and(|existing| !existing.is_replaceable) {
            return;
        }
        // In a cluster, replies from other nodes would mask the silence, so `check_slot` handles that case.
        if self.spec.is_clustered() || !live.silence.record_request(self.now()) {
            return;
        }
        let (node, live) = (self.clone(), live.clone());
        self.spawn(async move {
            let ping = redis::cmd("PING");
            // A long operation timeout means that the server may be slow.
            let limit = PROBE_TIMEOUT.max(node.operation_timeout() / 8) + 2 * live.silence.round_trip;
            match tokio::time::timeout(limit, live.send(0, &ping, None)).await {
                Ok(Ok(_)) => live.silence.record_reply(),
                Ok(Err(error)) if !error.is_timeout() => {
                    tracing::debug!(%error, server = live.server, "a silent connection has ended")
                }
                _ => {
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
