//! Turns a node into a hold with a lease and a fencing token.
//!
//! A token is a transaction id. For a mutex or a writer, it is that of the last change to the children of the lock's
//! node, which costs no request. Other holds, and local hand-offs, get one by a write to their own node, unless a
//! reader's creation was itself that last change.

use pilotman_core::backend::{Attempt, BackendError, Effect, Grant};
use pilotman_core::{Error, Result};
use zookeeper_client::Error as DriverError;

use crate::naming::layout::{Kind, Layout};
use crate::nodes::attempt_node::AttemptNode;

/// The data that marks a permit's node as held, in the .NET layout. The next waiter watches for this mark.
pub(crate) const ACQUIRED: &[u8] = b"ACQUIRED";

/// Which listing of the lock's children showed that the node holds the lock. In both variants, `changed` is the id of
/// the last transaction that changed the children.
#[derive(Debug, Clone, Copy)]
pub(crate) enum GrantSource {
    /// The listing was pipelined with the create request, whose transaction id is `created`.
    FirstListing { created: i64, changed: i64 },
    /// The listing was requested separately, after the node's creation.
    LaterListing { changed: i64 },
}

/// Turns the node into a hold.
pub(crate) async fn grant(node: &AttemptNode, attempt: &Attempt, source: GrantSource) -> Result<Grant> {
    let token = token(node, source).await?;
    let lease = attempt.spec.lease.unwrap_or(node.session.requested_timeout());
    let from = node.session.confirmed_valid_from(lease).await.map_err(|error| error.with_effect(Effect::Unknown))?;
    node.state.set_held(lease, from);
    Ok(Grant { token: Some(token), valid_from: Some(from), lease: None, state: Some(Box::new(node.downgrade())) })
}

/// Returns the fencing token: the id of the transaction that removed the previous holder, or of a later one. It exceeds
/// all earlier tokens, including those of local hand-offs.
async fn token(node: &AttemptNode, source: GrantSource) -> Result<u64> {
    let zxid = match (node.state.lock.kind, source) {
        // The write gives each permit a unique token. In the .NET layout, it also marks the permit as held.
        (Kind::Permit, _) => write(node, false).await?,
        (
            Kind::Mutex | Kind::Write,
            GrantSource::FirstListing { changed, .. } | GrantSource::LaterListing { changed },
        ) => changed,
        // One change can admit several readers, and each needs a unique token. So a reader can use the last change only
        // if that change is its own creation. Any other reader writes to its node.
        (Kind::Read, GrantSource::FirstListing { created, changed }) if created == changed => created,
        (Kind::Read, _) => write(node, false).await?,
    };
    u64::try_from(zxid)
        .map_err(|_| Error::unavailable("the server returned no transaction number").with_effect(Effect::Unknown))
}

/// Returns a new token for a local hand-off.
pub(crate) async fn next_token(node: &AttemptNode) -> Result<u64> {
    let zxid = write(node, node.may_be_replaced()).await?;
    u64::try_from(zxid)
        .map_err(|_| Error::unavailable("the server returned no transaction number").with_effect(Effect::Unknown))
}

/// Rewrites the node of an exclusive hold, so that `status` shows when the lock was granted, not when the wait began.
pub(crate) fn record_grant_time(node: &AttemptNode) {
    if let (Kind::Mutex | Kind::Write, Some(path)) = (node.state.lock.kind, node.state.path()) {
        // The driver sends the request even though its future is dropped. The time is only for display, so the grant
        // doesn't wait for the reply.
        drop(node.session.client.set_data(&path, &data(node), None));
    }
}

/// Returns the data that a holder writes to its node.
fn data(node: &AttemptNode) -> Vec<u8> {
    let node_options = &node.state.lock.node_options;
    match (node.state.lock.kind, node_options.layout) {
        (Kind::Permit, Layout::DotNet) => ACQUIRED.to_vec(),
        _ => node_options.owner().into(),
    }
}

/// Writes to the node, and returns the transaction id. `must_check` protects a later holder with the same path.
async fn write(node: &AttemptNode, mut must_check: bool) -> Result<i64> {
    let path = node.state.path().ok_or_else(node_deleted)?;
    loop {
        let sent = node.session.now();
        let written = async {
            if must_check {
                node.check_own(&path).await?;
            }
            node.session.client.set_data(&path, &data(node), None).await
        };
        match written.await {
            Ok(stat) if node.state.is_same_node(&stat) => {
                node.state.set_seen(sent);
                return Ok(stat.mzxid);
            }
            Ok(_) | Err(DriverError::NoNode) => {
                node.state.set_gone();
                return Err(node_deleted());
            }
            // A repeated write is harmless: it only yields a later transaction id.
            Err(error) => node.session.pause_or_fail(error, &path).await?,
        }
        must_check = true;
    }
}

/// Returns the error for a node that another client has deleted.
pub(crate) fn node_deleted() -> Error {
    Error::unavailable("another client deleted the node of this attempt")
        .with_advice("try again, and check which client deletes the nodes of locks")
        .with_effect(Effect::Unknown)
}
