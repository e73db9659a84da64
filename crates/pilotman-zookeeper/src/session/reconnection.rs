//! Ends the wait for a watch when the session reconnects, because the watch may be lost.
//!
//! The driver restores its watches before its SASL login is complete. Since ZooKeeper 3.8.4 and 3.9.2, a server drops
//! an event if the client may not read the node. So a change during the login uses up the watch without an event.
//!
//! The workarounds here are for `zookeeper-client` 0.11.3.

use zookeeper_client::{Client, OneshotWatcher, SessionState, StateWatcher, WatchedEvent};

/// The next reconnection of a session. It doesn't keep the session open.
pub(crate) struct Reconnection(StateWatcher);

impl Reconnection {
    /// Call this before setting the watch, so that no reconnection is missed.
    pub(crate) fn of(client: &Client) -> Self {
        Self(client.state_watcher())
    }

    /// Returns the event of the watch, or `None` if the session reconnects first. The caller must then read and watch
    /// again. The driver removes the dropped watch and completes the login before it sends that read.
    pub(crate) async fn or_event(mut self, watcher: OneshotWatcher) -> Option<WatchedEvent> {
        tokio::select! {
            biased;
            event = watcher.changed() => Some(event),
            () = async { while self.0.changed().await != SessionState::SyncConnected {} } => None,
        }
    }
}
