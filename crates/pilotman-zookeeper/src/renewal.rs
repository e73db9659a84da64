//! Renews leases. Heartbeats keep the session alive, so a renewal only checks that the nodes still exist.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::{AttemptId, Holding, Renewal};
use pilotman_core::clock::Sleep;
use pilotman_core::{Error, LossReason, Result};
use zookeeper_client::Error as DriverError;

use crate::attempt_node::AttemptNode;
use crate::session_deadline::SessionDeadline;
use crate::{failure, reads};

/// The longest pause between renewals of a lease that is always due.
const LONGEST_PAUSE: Duration = Duration::from_millis(500);

/// Returns one result for each hold.
pub(crate) async fn renew(holds: &[Arc<Holding>]) -> Vec<Result<Renewal>> {
    let nodes: Vec<Option<Arc<AttemptNode>>> =
        holds.iter().map(|hold| hold.state::<Arc<AttemptNode>>().cloned()).collect();
    // A lease that is longer than its session is due again right after a renewal. Pause to avoid a busy loop, but stay
    // well below the engine's operation limit.
    let is_short =
        |node: &&Arc<AttemptNode>| node.state.held_lease().is_some_and(|lease| node.session.timeout() < lease);
    if let Some(node) = nodes.iter().flatten().find(is_short) {
        let pause = SessionDeadline::heartbeat_interval(node.session.timeout()).min(LONGEST_PAUSE);
        Sleep::new(node.session.clock().clone(), pause).await;
    }
    // Watched nodes report their own deletion. Read at least one node, to detect a silent server.
    let mut to_read: Vec<&Arc<AttemptNode>> = nodes.iter().flatten().filter(|node| node.loss().is_none()).collect();
    let watched = to_read.iter().filter(|node| node.state.is_watched()).count();
    if watched < to_read.len() {
        to_read.retain(|node| !node.state.is_watched());
    } else {
        to_read.truncate(1);
    }
    let paths: Vec<String> = to_read.iter().map(|node| node.state.path().unwrap_or_default()).collect();
    let mut failed = None;
    let mut missing: HashSet<AttemptId> = HashSet::new();
    if let Some(first) = to_read.first() {
        match reads::read(&first.session, &paths).await {
            // A node that this client may not read still exists.
            Ok(nodes) => missing.extend(
                to_read
                    .iter()
                    .zip(nodes)
                    .filter(|(_, node)| matches!(node, Err(DriverError::NoNode)))
                    .map(|(node, _)| node.state.id),
            ),
            Err(error) => failed = Some(failure::of_request(error, &first.state.lock.path)),
        }
    }
    let renewed = |node: &Option<Arc<AttemptNode>>| {
        let Some(node) = node else { return Ok(Renewal::Gone(LossReason::Gone)) };
        if missing.contains(&node.state.id) {
            node.state.set_gone();
        }
        if let Some(reason) = node.loss() {
            return Ok(Renewal::Gone(reason));
        }
        if let Some(error) = &failed {
            return Err(error.clone());
        }
        if node.session.is_at_risk() {
            return Err(Error::unavailable("no server of the ensemble answers heartbeats").no_effect(true));
        }
        let Some(lease) = node.state.held_lease() else { return Ok(Renewal::Gone(LossReason::Gone)) };
        let from = node.session.valid_from(lease);
        match node.state.extend(from) {
            true => Ok(Renewal::Renewed { valid_from: Some(from) }),
            false => Ok(Renewal::Gone(LossReason::Expired)),
        }
    };
    nodes.iter().map(renewed).collect()
}
