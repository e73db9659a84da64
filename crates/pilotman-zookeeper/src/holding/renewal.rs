//! Renews leases. Heartbeats keep the session alive, so a renewal only checks that the nodes still exist.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::{AttemptId, BackendError, Holding, Renewal, before_timeout};
use pilotman_core::clock::Time;
use pilotman_core::{Error, LossReason, Result};
use zookeeper_client::Error as DriverError;

use crate::failure;
use crate::nodes::attempt_node::AttemptNode;
use crate::nodes::reads;

/// Returns one result for each hold.
pub(crate) async fn renew(holds: &[Arc<Holding>]) -> Vec<Result<Renewal>> {
    let nodes: Vec<_> = holds.iter().map(|hold| AttemptNode::of(hold)).collect();
    let start = nodes.iter().flatten().next().map(|node| node.session.now());
    // Skip watched nodes, because the watch reports their deletion. But read at least one node, to detect a server
    // that has stopped responding.
    let mut to_read: Vec<&AttemptNode> = nodes.iter().flatten().filter(|node| node.loss().is_none()).collect();
    let watched_count = to_read.iter().filter(|node| node.state.is_watched()).count();
    if watched_count < to_read.len() {
        to_read.retain(|node| !node.state.is_watched());
    } else {
        to_read.truncate(1);
    }
    let paths: Vec<String> = to_read.iter().map(|node| node.state.path().unwrap_or_default()).collect();
    let mut read_error = None;
    let mut missing: HashSet<AttemptId> = HashSet::new();
    if let Some(first) = to_read.first() {
        match reads::read(&first.session, &paths).await {
            // Only `NoNode` or a replaced node counts as missing. A permission error doesn't.
            Ok(nodes) => missing.extend(
                to_read
                    .iter()
                    .zip(nodes)
                    .filter(|(node, read)| match read {
                        Ok((_, stat)) => !node.state.is_same_node(stat),
                        Err(error) => *error == DriverError::NoNode,
                    })
                    .map(|(node, _)| node.state.id),
            ),
            Err(error) => read_error = Some(failure::map_request_error(error, &first.state.lock.path)),
        }
    }
    if let Some((start, hold)) = start.zip(holds.first()).filter(|_| read_error.is_none() && missing.is_empty()) {
        let spec = &hold.attempt.spec;
        let timeout = spec.operation_timeout().min(spec.lease.unwrap_or(Duration::MAX) / 6);
        wait_until_extendable(&nodes, start.after(before_timeout(timeout))).await;
    }
    let renew_node = |node: Result<AttemptNode, LossReason>| {
        let node = match node {
            Ok(node) => node,
            Err(reason) => return Ok(Renewal::Gone(reason)),
        };
        if missing.contains(&node.state.id) {
            node.state.set_gone();
        }
        if let Some(reason) = node.loss() {
            return Ok(Renewal::Gone(reason));
        }
        if let Some(error) = &read_error {
            return Err(error.clone());
        }
        if node.session.is_at_risk() {
            return Err(Error::unsent("no server of the ensemble answers heartbeats"));
        }
        let Some(lease) = node.state.held_lease() else { return Ok(Renewal::Gone(LossReason::Gone)) };
        let from = node.session.valid_from(lease);
        if node.state.extend(from) {
            Ok(Renewal::Renewed { valid_from: Some(from) })
        } else {
            Ok(Renewal::Gone(LossReason::Expired))
        }
    };
    nodes.into_iter().map(renew_node).collect()
}

/// Waits for the next heartbeat if no lease can be extended yet: a lease can't outlast the session, and only a
/// heartbeat extends the session. The engine would otherwise retry the renewal at once, in a busy loop. The wait ends
/// at `end`, before the engine gives up on the renewal.
async fn wait_until_extendable(nodes: &[Result<AttemptNode, LossReason>], end: Time) {
    let is_stalled = |node: &AttemptNode| {
        let is_fully_extended = |(lease, until)| node.session.valid_from(lease).after(lease) <= until;
        node.loss().is_none() && node.state.lease_and_expiry().is_some_and(is_fully_extended)
    };
    if let Some(node) = nodes.iter().flatten().next()
        && nodes.iter().flatten().all(is_stalled)
    {
        node.session.wait_for_heartbeat(end.since(node.session.now())).await;
    }
}
