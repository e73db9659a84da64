//! Finds a writer's rivals without joining their queue.
//!
//! A writer's node keeps later readers out until it is deleted, even if the writer won't wait. So a single attempt
//! looks first. Only the node can grant the lock, so overlooking a rival here is safe.

use futures_util::future::try_join3;
use pilotman_core::backend::Budget;
use zookeeper_client::Error as DriverError;

use crate::naming::zk_lock::ZkLock;
use crate::naming::{layout, path, queue};
use crate::session::state::Session;

/// Returns whether the lock is known to have a holder or a waiter.
pub(super) async fn exist(session: &Session, lock: &ZkLock) -> bool {
    // After an error the attempt goes on to create its node, which recovers from the error or explains it.
    find(session, lock).await.unwrap_or(false)
}

async fn find(session: &Session, lock: &ZkLock) -> Result<bool, DriverError> {
    let Some(rival) = last_in_queue(session, lock).await? else { return Ok(false) };
    // This member may lag behind a release. It answers in order, so the reads that follow a write are up to date.
    let stat = async { session.client.check_stat(&rival).await };
    let ((), last, stat) = try_join3(session.ping_leader(), last_in_queue(session, lock), stat).await?;
    // A persistent node is no rival but a mistake, which the attempt reports.
    Ok(last.is_some() && stat.is_none_or(|stat| layout::is_ephemeral(&stat)))
}

/// Returns the path of the queue's last node, or of any if the sequence numbers give no order.
async fn last_in_queue(session: &Session, lock: &ZkLock) -> Result<Option<String>, DriverError> {
    let sent = session.now();
    let children = match session.client.list_children(&lock.queue_path).await {
        Err(DriverError::NoNode) => Vec::new(),
        listed => listed?,
    };
    Budget::current().answered(sent);
    let nodes = queue::sorted(lock.node_options.layout, lock.kind, &children).unwrap_or_else(|unsorted| unsorted);
    Ok(nodes.last().map(|node| path::child(&lock.queue_path, &node.name)))
}
