//! Counts how often a client waits for its servers.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::lock;

/// Counts the longest chain of request, reply, request over all connections of one or more proxies; see
/// [`Proxy::count_round_trips`](super::Proxy::count_round_trips).
///
/// The proxies hold all replies back until the traffic has paused, and then deliver them together. So pipelined and
/// concurrent requests share a round trip, even if they are written a moment apart. TCP's handshake doesn't count, nor
/// does a reply to a client that has left. A greeting from the server does.
///
/// The count is never too low. It can be too high if a server or a proxy stalls for longer than the pause.
#[derive(Debug, Clone)]
pub struct RoundTrips(Arc<Mutex<Round>>);

#[derive(Debug)]
struct Round {
    pause: Duration,
    client: Option<u32>,
    count: usize,
    /// Whether a request has arrived since the last delivery. Without one, a reply is only late.
    has_requests: bool,
    last_activity: Instant,
    last_delivery: Instant,
}

impl RoundTrips {
    /// Creates a counter that ends a round trip after `pause` without traffic.
    pub fn new(pause: Duration) -> Self {
        let now = Instant::now();
        let round =
            Round { pause, client: None, count: 0, has_requests: false, last_activity: now, last_delivery: now };
        Self(Arc::new(Mutex::new(round)))
    }

    /// Also holds replies back while this process or a descendant runs or waits for a processor. Works only on Linux.
    pub fn wait_for_process(&self, id: u32) {
        lock(&self.0).client = Some(id);
    }

    /// Returns the number of round trips so far.
    pub fn count(&self) -> usize {
        lock(&self.0).count
    }

    pub(super) fn note_traffic(&self, is_request: bool) {
        let mut round = lock(&self.0);
        round.has_requests |= is_request;
        round.last_activity = Instant::now();
    }

    /// Returns whether the reply that was read at `read_at` may be delivered. Ends the round trip if it is due.
    pub(super) fn may_deliver(&self, read_at: Instant) -> bool {
        let mut round = lock(&self.0);
        if read_at > round.last_delivery && round.last_activity.elapsed() >= round.pause {
            if !round.client.is_some_and(is_busy) {
                round.count += usize::from(std::mem::take(&mut round.has_requests));
                round.last_delivery = Instant::now();
            }
            round.last_activity = Instant::now();
        }
        read_at <= round.last_delivery
    }
}

#[cfg(unix)]
use crate::tree::is_busy;

#[cfg(not(unix))]
fn is_busy(_: u32) -> bool {
    false
}
