//! Limits the time of a request to one node.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::BackendError;
use pilotman_core::{Error, Result, backend};

use crate::node::Node;

/// Limits the time of an administrative request, including connecting.
pub(crate) fn with_admin_timeout<T>(
    node: &Arc<Node>,
    work: impl Future<Output = Result<T>>,
) -> impl Future<Output = Result<T>> {
    let limit = node.spec.connect_timeout.limit().saturating_add(node.operation_timeout());
    let mut work = Box::pin(work);
    async move { node.resolver()?.within(limit, work.as_mut()).await.unwrap_or_else(|| Err(timed_out(node, limit))) }
}

/// Applies a timeout to one exchange with the server.
///
/// `work` is boxed at once, so that it takes memory only while it runs. An `async fn` would hold two copies of it, and
/// so would a waiter between its requests.
pub(crate) fn within<T>(
    node: &Arc<Node>,
    limit: Duration,
    work: impl Future<Output = Result<T>>,
) -> impl Future<Output = Result<T>> {
    let mut work = Box::pin(work);
    async move {
        backend::within(&node.environment()?.clock, limit, work.as_mut())
            .await
            .unwrap_or_else(|| Err(timed_out(node, limit)))
    }
}

fn timed_out(node: &Arc<Node>, limit: Duration) -> Error {
    node.check_after_timeout();
    no_answer(limit)
}

pub(crate) fn no_answer(limit: Duration) -> Error {
    Error::unanswered(format!("the Redis server gave no answer within {limit:?}"))
}
