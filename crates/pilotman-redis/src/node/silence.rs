//! Detects connections that stay open but deliver nothing, such as behind a hung proxy. A new connection may work.
//!
//! A request that meets a silence starts a probe. If the probe times out, the request moves to a new connection within
//! its own time limit. [`unanswered`](super::unanswered) handles the acquires that are stuck in the old one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use pilotman_core::clock::Time;
use pilotman_core::unstable::logs;
use redis::RedisResult;
use tokio::sync::watch;

use super::{Live, Node};
use crate::incident::IncidentKind;

/// A connection that has delivered no reply for this long is probed.
const SILENCE_LIMIT: Duration = Duration::from_millis(250);
/// The usual time limit for the probe, on top of the network latency.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_millis(300);

/// Tracks how long a reply has been outstanding on a connection.
#[derive(Default)]
pub(super) struct Silence {
    /// The start of the silence as a [`Time`], or 0 if no reply is pending.
    since: AtomicU64,
    is_probing: AtomicBool,
    has_failed_probe: watch::Sender<bool>,
    round_trip: Duration,
}

impl Silence {
    pub(super) fn new(round_trip: Duration) -> Self {
        Self { round_trip, ..Self::default() }
    }

    /// Records a request. Returns whether the connection has been silent for too long.
    fn record_request(&self, now: Time) -> bool {
        match self.since.load(Ordering::Relaxed) {
            0 => {
                self.since.store(now.as_nanos(), Ordering::Relaxed);
                false
            }
            since => now.since(Time::from_nanos(since)) >= SILENCE_LIMIT,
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
    /// proves nothing, because cancelled requests cause it too. Call this before each request. Returns whether the
    /// connection is in doubt.
    pub(super) fn watch_silence(self: &Arc<Self>, live: &Arc<Live>) -> bool {
        if self.spec.existing().is_some_and(|existing| !existing.is_replaceable) {
            return false;
        }
        // In a cluster, replies from other nodes would mask the silence, so `check_slot` handles that case.
        let is_silent = !self.spec.is_clustered() && live.silence.record_request(self.now());
        if is_silent && live.silence.begin_check() {
            self.start_probe(live);
        }
        is_silent
    }

    /// Probes the connection, however long it has been silent.
    pub(super) fn probe(self: &Arc<Self>, live: &Arc<Live>) {
        live.silence.record_request(self.now());
        if live.silence.begin_check() {
            self.start_probe(live);
        }
    }

    /// Runs a request to a single server, and watches the connection for silence.
    pub(super) async fn watched<T>(
        self: &Arc<Self>,
        live: &Arc<Live>,
        request: impl Future<Output = RedisResult<T>>,
    ) -> RedisResult<T> {
        let reply =
            if self.watch_silence(live) { Box::pin(self.until_replaced(live, request)).await } else { request.await };
        live.silence.record_reply();
        reply
    }

    /// Runs a request on a connection that is in doubt. Fails like a broken connection once a new one has replaced it.
    pub(super) async fn until_replaced<T>(
        self: &Arc<Self>,
        live: &Live,
        request: impl Future<Output = RedisResult<T>>,
    ) -> RedisResult<T> {
        let mut has_failed_probe = live.silence.has_failed_probe.subscribe();
        let is_replaced = async {
            let has_failed = has_failed_probe.wait_for(|has_failed| *has_failed).await.is_ok();
            // A server that is only slow answers the request before it completes a new connection.
            has_failed && self.live().await.is_ok()
        };
        tokio::select! {
            biased;
            reply = request => reply,
            true = is_replaced => Err(std::io::Error::from(std::io::ErrorKind::ConnectionAborted).into()),
        }
    }

    fn start_probe(self: &Arc<Self>, live: &Arc<Live>) {
        let node = self.clone();
        let live = live.clone();
        self.spawn(async move {
            let ping = redis::cmd("PING");
            // A long operation timeout means that the server may be slow. A short one must leave time to reconnect.
            let timeout = node.operation_timeout();
            let limit =
                (timeout / 4).clamp(PROBE_TIMEOUT / 3, PROBE_TIMEOUT).max(timeout / 8) + 2 * live.silence.round_trip;
            let silent_since = live.silence.since.load(Ordering::Relaxed);
            match tokio::time::timeout(limit, live.send(0, &ping)).await {
                // Other replies have arrived, so the probe is only waiting behind our own requests.
                Err(_) if live.silence.since.load(Ordering::Relaxed) != silent_since => {}
                Ok(Ok(_)) => live.silence.record_reply(),
                Ok(Err(error)) if !error.is_timeout() => {
                    logs::debug!(%error, server = live.server, "a silent connection has ended")
                }
                _ => {
                    logs::info!(server = live.server, "replacing a silent connection");
                    node.unanswered.record_left_open(live.generation);
                    if node.invalidate(live.generation) {
                        node.report(&live.server, IncidentKind::Disconnected);
                    }
                    live.silence.has_failed_probe.send_replace(true);
                }
            }
            live.silence.end_check();
        });
    }
}
