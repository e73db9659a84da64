//! The pauses between the requests of a waiter.

use std::time::Duration;

use pilotman_core::backend::next_pause;

use crate::node::Node;
use crate::process;

/// The delay from the end of the holder's lease to the first waiter's retry. Each later waiter adds [`WAITER_STAGGER`].
pub(crate) const EXPIRY_DELAY: Duration = Duration::from_millis(2);
pub(crate) const WAITER_STAGGER: Duration = Duration::from_millis(20);
/// The longest interval between a waiter's requests, in case a notification is lost.
pub(crate) const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The first polling interval while the holder is a program that sends no notifications.
pub(crate) const POLL_FIRST: Duration = Duration::from_millis(10);
pub(crate) const POLL_LONGEST: Duration = Duration::from_millis(250);
/// The first pause after a failed request. It doubles with each failure.
pub(crate) const RETRY_FIRST: Duration = Duration::from_millis(25);
pub(crate) const RETRY_LONGEST: Duration = Duration::from_millis(500);
/// How long waiters leave a free lock to programs that don't use our queue, once such a program has been seen.
pub(crate) const FOREIGN_HEAD_START: Duration = Duration::from_millis(15);

/// Paces a waiter that keeps its place in the queue but gets no notifications.
#[derive(Default)]
pub(crate) struct QueuePoll {
    pause: Duration,
    position: u64,
}

impl QueuePoll {
    /// Returns the pause before the next request, or [`Duration::MAX`] if this process gets notifications. The pause
    /// grows only while the queue stands still, because a reserved lock stays unused until the next request.
    pub(crate) fn next(&mut self, node: &Node, position: u64, longest: Duration) -> Duration {
        if !process::polls(node.process()) {
            return Duration::MAX;
        }
        let has_moved = position < std::mem::replace(&mut self.position, position);
        self.pause = next_pause(node.random(), if has_moved { POLL_FIRST } else { self.pause }, POLL_FIRST, longest);
        self.pause
    }
}
