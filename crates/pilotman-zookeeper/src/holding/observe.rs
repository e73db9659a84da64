//! Watches the node of a hold, to report its deletion at once.

use pilotman_core::unstable::logs;
use tokio::sync::OwnedSemaphorePermit;
use zookeeper_client::{Error as DriverError, EventType};

use crate::failure;
use crate::holding::session_manager::SessionManager;
use crate::nodes::attempt_node::{AttemptNode, HeldNode};
use crate::session::reconnection::Reconnection;

/// Starts watching the node, unless it is already watched. If the session has reached its watch limit, renewals check
/// the node instead.
pub(crate) fn observe(sessions: &SessionManager, node: &AttemptNode) {
    let (Some(runtime), Some(path)) = (sessions.runtime(), node.state.path()) else { return };
    if let Some(reservation) = node.session.watches.reserve(&path)
        && node.state.begin_watch()
    {
        runtime.spawn(watch(node.downgrade(), path, reservation));
    }
}

/// Runs until the node is deleted or the session ends. In the latter case, the session itself reports the loss.
async fn watch(observed: HeldNode, path: String, _reservation: OwnedSemaphorePermit) {
    loop {
        // `node` is a strong reference that keeps the session open, so drop it before waiting for a change.
        let Ok(node) = observed.upgrade() else { return };
        if node.session.has_ended() {
            return;
        }
        let reconnection = Reconnection::of(&node.session.client);
        match node.session.client.get_and_watch_data(&path).await {
            Ok((_, stat, watcher)) if node.state.is_same_node(&stat) => {
                drop(node);
                if reconnection.or_event(watcher).await.is_some_and(|event| event.event_type == EventType::NodeDeleted)
                {
                    if let Ok(node) = observed.upgrade() {
                        node.session.report_gone(&node.state);
                    }
                    return;
                }
            }
            Ok(_) | Err(DriverError::NoNode) => return node.session.report_gone(&node.state),
            Err(error) if failure::is_uncertain(&error) => node.session.pause().await,
            Err(error) => {
                logs::warn!(%error, "can't watch the node of a hold; renewals check it instead");
                return node.state.end_watch();
            }
        }
    }
}
