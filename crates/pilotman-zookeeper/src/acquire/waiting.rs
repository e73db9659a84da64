//! Acquires locks, with one attempt or by waiting.
//!
//! Curator's semaphore has two queues. A waiter first acquires a mutex, the *gate*. It then creates a permit node,
//! waits until the nodes ahead of it leave a permit free, and releases the gate. The gate only orders waiters; safety
//! comes from each holder counting all older permit nodes. So a non-waiting attempt can skip the gate. If the attempt
//! needed the gate, it would fail whenever another client briefly held it. To stay fair, the attempt leaves one permit
//! for each waiter.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join;
use pilotman_core::backend::{Attempt, BackendError, Effect, Grant, Outcome};
use pilotman_core::clock::Sleep;
use pilotman_core::unstable::logs;
use pilotman_core::{LossReason, Result};
use zookeeper_client::Error as DriverError;

use crate::acquire::grant::{GrantSource, grant, node_deleted, record_grant_time};
use crate::acquire::queue_entry::QueueEntry;
use crate::acquire::rivals;
use crate::failure::{self, to_caller_error};
use crate::holding::session_manager::SessionManager;
use crate::naming::layout::Kind;
use crate::naming::queue::QueuePosition;
use crate::naming::zk_lock::ZkLock;
use crate::nodes::attempt_node::AttemptNode;

/// The pause before a waiter creates another node.
const REQUEUE_PAUSE: Duration = Duration::from_millis(100);
/// A holder that waited at least this long records the time of its grant.
const LONG_WAIT: Duration = Duration::from_secs(1);

fn lock_of(attempt: &Attempt) -> &Arc<ZkLock> {
    attempt.spec.prepared::<Arc<ZkLock>>()
}

/// Makes one attempt.
pub(crate) async fn try_once(sessions: &Arc<SessionManager>, attempt: &Attempt) -> Result<Outcome> {
    if lock_of(attempt).kind == Kind::Write {
        let session = sessions.session().await?;
        if rivals::exist(&session, lock_of(attempt)).await {
            return Ok(Outcome::Contended { retry_after: None });
        }
    }
    let node = sessions.register(attempt.id, lock_of(attempt), attempt.spec.lease).await?;
    let (waiters, created) = join(gate_waiters(&node), node.create()).await;
    let Some(created) = created.map_err(to_caller_error)? else {
        return Ok(Outcome::Contended { retry_after: None });
    };
    let mut entry = QueueEntry::new(&node, created).with_gate_waiters(waiters.map_err(to_caller_error)?);
    match entry.check().await.map_err(to_caller_error)? {
        (QueuePosition::Holder, source) => {
            Ok(Outcome::Granted(grant(&node, attempt, source).await.map_err(to_caller_error)?))
        }
        (QueuePosition::Missing, _) => Err(node_deleted()),
        (position, _) => {
            // If the deletion fails, the engine abandons the attempt, which retries the deletion.
            let (removed, blocker_check) = join(node.remove(), entry.reject_if_persistent(position.blocker())).await;
            removed?;
            sessions.schedule_parent_cleanup(&node.state.lock);
            blocker_check.map(|()| Outcome::Contended { retry_after: None })
        }
    }
}

/// Returns the names of the nodes queued at the gate. Empty if the lock has no gate.
async fn gate_waiters(node: &AttemptNode) -> Result<Vec<String>> {
    let Some(gate) = &node.state.lock.gate else { return Ok(Vec::new()) };
    loop {
        match node.session.client.list_children(&gate.path).await {
            Ok(mut names) => {
                names.retain(|name| gate.node_options.layout.parse(name).is_some());
                return Ok(names);
            }
            Err(DriverError::NoNode) => return Ok(Vec::new()),
            Err(error) => node.session.pause_or_fail(error, &gate.path).await?,
        }
    }
}

/// Waits for the lock. If the session ends or the node is deleted, the waiter rejoins at the back of the queue.
pub(crate) async fn wait(sessions: &Arc<SessionManager>, attempt: &Attempt) -> Result<Grant> {
    let lock = lock_of(attempt);
    loop {
        let node = sessions.register(attempt.id, lock.gate.as_ref().unwrap_or(lock), attempt.spec.lease).await?;
        let waited = match lock.gate {
            Some(_) => wait_behind_gate(&node, attempt).await,
            None => wait_for_grant(&node, attempt).await,
        };
        match waited {
            Ok(Some(granted)) => return Ok(granted),
            Ok(None) => Sleep::new(node.session.clock().clone(), REQUEUE_PAUSE).await,
            Err(error) if failure::is_retry_in_new_session(&error) => {
                sessions.forget(&node.session);
                node.session.end();
                logs::debug!("a wait continues in a new session");
            }
            Err(error) => {
                sessions.schedule_parent_cleanup(lock);
                return Err(error);
            }
        }
    }
}

/// Waits for the gate, and then for a permit. Returns `None` if the wait must start again.
async fn wait_behind_gate(gate: &Arc<AttemptNode>, attempt: &Attempt) -> Result<Option<Grant>> {
    if wait_in_queue(gate).await?.is_none() {
        return Ok(None);
    }
    // The gate's node exists, so the engine must abandon the attempt after an error.
    let node = AttemptNode::register(&gate.session, attempt.id, lock_of(attempt))
        .map_err(|error| error.with_effect(Effect::Unknown))?
        .ok_or_else(failure::retry_in_new_session)?;
    let source = wait_in_queue(&node).await;
    // Release the gate before the grant, so that a slow deletion of the gate's node doesn't use up the lease.
    gate.remove().await?;
    let Some(source) = source? else { return Ok(None) };
    none_if_deleted(&node, grant(&node, attempt, source).await)
}

/// Waits for a lock without a gate. Returns `None` if the wait must start again.
async fn wait_for_grant(node: &Arc<AttemptNode>, attempt: &Attempt) -> Result<Option<Grant>> {
    let start = node.session.now();
    let Some(source) = wait_in_queue(node).await? else { return Ok(None) };
    if node.session.now().since(start) >= LONG_WAIT {
        record_grant_time(node);
    }
    none_if_deleted(node, grant(node, attempt, source).await)
}

/// Creates the node, and waits for its turn. Returns `None` if another client deletes the node, or if the node's name
/// is taken because the server has run out of sequence numbers.
async fn wait_in_queue(node: &Arc<AttemptNode>) -> Result<Option<GrantSource>> {
    node.session.report_asking(node.state.id);
    let Some(created) = node.create().await? else {
        node.session.report_contended(node.state.id);
        return Ok(None);
    };
    none_if_deleted(node, QueueEntry::new(node, created).wait().await)
}

/// Turns an error into `None` if another client has deleted the node.
fn none_if_deleted<T>(node: &AttemptNode, result: Result<T>) -> Result<Option<T>> {
    if result.is_err() && node.loss() == Some(LossReason::Gone) {
        node.session.unregister(&node.state);
        logs::warn!(path = %node.state.lock.path, "another client deleted the node of a waiter, which queues again");
        return Ok(None);
    }
    result.map(Some)
}
